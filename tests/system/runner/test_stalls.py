"""A failure is repeated only if the machine has stalled, and never if it shows two holders."""

import signal
import sys
import time
from argparse import Namespace
from pathlib import Path

import pytest

import execution
import stalls
from suites import Gate, Suite
from testkit import LEASEHOLD, ROOT, Failure, Process, wait_for


@pytest.fixture
def stall_in_runs(monkeypatch):
    """Returns a function that says which of the next runs have a stall, so that real stalls cannot change a test."""

    def script(*has_stalls):
        class ScriptedMeter(stalls.StallMeter):
            def __exit__(self, *error):
                super().__exit__(*error)
                self.longest = 2 * stalls.TOLERATED * next(remaining)

        remaining = iter(has_stalls)
        monkeypatch.setattr(stalls, "StallMeter", ScriptedMeter)

    return script


def test_the_meter_notices_a_stall_that_ends_just_before_its_block_does(directory):
    program = (
        "import os, signal, stalls\nwith stalls.StallMeter() as meter:\n  os.kill(os.getpid(), signal.SIGSTOP)\nprint(meter.has_stalled, end='')"
    )
    process = Process(directory, "meter", [sys.executable, "-c", program])
    wait_for(lambda: ") T " in Path(f"/proc/{process.pid}/stat").read_text(), "the process to stop", process)
    time.sleep(1.5 * stalls.TOLERATED)
    process.send_signal(signal.SIGCONT)
    assert process.finish() == "True"


@pytest.mark.parametrize(
    ("gate", "has_stalls", "failures", "runs", "passes"),
    [
        (Gate.CORE, [False], 1, 1, False),
        (Gate.CORE, [True], 0, 1, True),
        (Gate.CORE, [True, False], 1, 2, True),
        (Gate.CORE, [True, False], 2, 2, False),
        (Gate.CORE, [True] * stalls.RUNS_MAX, 99, stalls.RUNS_MAX, False),
        (Gate.NEVER, [True], 1, 1, False),
    ],
)
def test_a_suite_of_the_gate_runs_again_only_after_a_failure_with_a_stall(
    directory, monkeypatch, stall_in_runs, gate, has_stalls, failures, runs, passes
):
    monkeypatch.setattr(execution, "LOGS", directory)
    stall_in_runs(*has_stalls)
    command = f"echo >>{directory}/runs; test $(wc -l <{directory}/runs) -gt {failures}"
    result = execution.run(execution.Job(Suite("example", command, gate=gate), "waiting", command, "debug"))
    assert (len((directory / "runs").read_text()), not result.failure) == (runs, passes)


@pytest.mark.parametrize(
    ("has_stalls", "message", "runs", "passes"),
    [([False], "'a' is lost", 1, False), ([True, False], "'a' is lost", 2, True), ([True], "TWO HOLDERS of 'a'", 1, False)],
)
def test_a_scenario_runs_again_only_after_a_stall_and_never_after_two_holders(
    directory, monkeypatch, stall_in_runs, has_stalls, message, runs, passes
):
    monkeypatch.syspath_prepend(ROOT / "tests/conformance")
    from conformance import run as runner
    from scenarios import Scenario

    def fails_once(testbed):
        testbeds.append(testbed)
        if len(testbeds) == 1:
            raise Failure(message)
        return {"kits": 1}

    testbeds = []
    stall_in_runs(*has_stalls)
    options = Namespace(jobs=1, leasehold=LEASEHOLD, driver=[], has_shards=False, rows="")
    outcomes = runner.run_all([Scenario(1, fails_once, False, {})], directory, options)
    assert (len(testbeds), not outcomes[1].report) == (runs, passes)
