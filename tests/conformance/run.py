#!/usr/bin/env python3
"""Tests a client library against real clusters with real faults. README.md says how to write its driver.

tests/conformance/run.py -- target/debug/examples/conformance-driver
tests/conformance/run.py --only 3,7 -- python3 my_driver.py
tests/conformance/run.py --seeds 100..120 --jobs 4 -- python3 my_driver.py
"""

import argparse
import json
import os
import re
import shutil
import threading
import time
import traceback
from collections import Counter
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import batch_scenarios  # noqa: F401, because it adds to SCENARIOS
import call_scenarios  # noqa: F401, because it adds to SCENARIOS
import identity_scenarios  # noqa: F401, because it adds to SCENARIOS
import input_scenarios  # noqa: F401, because it adds to SCENARIOS
import kit_scenarios  # noqa: F401, because it adds to SCENARIOS
import report_scenarios  # noqa: F401, because it adds to SCENARIOS
import runtime_scenarios  # noqa: F401, because it adds to SCENARIOS
import shard_scenarios
import stalls
import store_scenarios  # noqa: F401, because it adds to SCENARIOS
import testkit
import upgrade_scenarios  # noqa: F401, because it adds to SCENARIOS
import waiter_scenarios  # noqa: F401, because it adds to SCENARIOS
from driver import clear_environment, expect
from scenarios import SCENARIOS
from sequence import sequence
from testbed import Testbed, in_background
from testkit import Failure

# A tmpfs, where an fsync takes no time.
MEMORY = Path("/dev/shm")
# The generated sequences that run with the scenarios.
SEEDS = range(1, 4)
# This many scenarios keep two cores busy. More would save little time, and a driver that waits for the CPU loses its leases.
JOBS = 8
# The scenarios that detect the planted bugs that give two holders or a late write. The gate runs them for every change.
SAFETY = (1, 7, 8, 9, 10, 13, 14, 17, 18, 19, 20, 21, 26, 27, 28, 32, 40, 41, 47, 55, 65, 67, 70, 71, 73, 78, 81, 85, 91)
# The words of the failures that no stall can explain.
UNSAFE = ("TWO HOLDERS", "STILL VALID", "LATE WRITE", "COUNTED TWICE")


class Outcome(NamedTuple):
    """`report` is empty if the scenario has passed. A failure is void if a stall of the machine can explain it."""

    figures: Counter
    report: str
    is_void: bool


def failures_of(step):
    """Calls `step`. Returns an empty list, or its failure with the line of the scenario that it comes from."""
    try:
        step()
    except Failure as failure:
        frames = [it for it in traceback.extract_tb(failure.__traceback__) if it.filename.endswith("scenarios.py")]
        return [f"{Path(frames[0].filename).name}:{frames[0].lineno}: {failure}" if frames else str(failure)]
    except Exception:
        return [traceback.format_exc()]
    return []


def run_and_check(scenario, testbed, figures):
    """Runs the scenario and then the oracles, and adds to the figures. Returns the failure messages, after the logs that led to them."""
    problems = failures_of(lambda: figures.update(scenario.run(testbed) or {"scenarios": 1})) + failures_of(testbed.rival.verify)
    for group in testbed.groups:
        problems += failures_of(group.verify)
    if not problems:
        has_oracle = testbed.rival.attempts or testbed.groups or figures["input_rows"] or figures["kits"]
        problems = failures_of(testbed.end_drivers) if has_oracle else ["the rival has never tried to take a lease"]
    if problems:
        processes = [it.process for it in testbed.cluster.nodes + testbed.drivers]
        return [f"{process.name}:{process.last_lines(8)}" for process in processes if process.output()] + problems
    return problems


def run(scenario, directory, options, places):
    with places, stalls.StallMeter() as meter, ExitStack() as stack:
        home = directory / str(scenario.number).replace(" ", "-")
        testbed = Testbed(stack, home, options.leasehold, options.driver, options.has_shards, options.rows, **scenario.cluster)
        began, figures = time.monotonic(), Counter()
        problems = run_and_check(scenario, testbed, figures)
    is_unsafe = any(words in problem for problem in problems for words in UNSAFE)
    is_void = bool(problems) and meter.has_stalled and not is_unsafe
    verdict = "void  " if is_void else "FAILED" if problems else "passed"
    name = scenario.run.__name__.replace("_", " ")
    stall = f", with a stall of {meter.longest:.1f} s" if meter.has_stalled else ""
    line = f"{scenario.number:2} {verdict} {time.monotonic() - began:3.0f} s  {name}{stall}"
    print(line + "\n", end="", flush=True)
    report = "\n".join([line, *problems]).replace("\n", "\n     ") if problems else ""
    return Outcome(figures + Counter(leases=len(testbed.leases), rival_attempts=testbed.rival.attempts), report, is_void)


def run_all(scenarios, directory, options):
    """Returns the outcomes by number. A scenario whose failure is void runs again, alone."""
    places, outcomes = threading.Semaphore(max(options.jobs, 1)), {}
    for group in [[it for it in scenarios if not it.runs_alone], *([it] for it in scenarios if it.runs_alone)]:
        # The last scenarios start first, because they take longest.
        runs = {scenario.number: in_background(run, scenario, directory, options, places) for scenario in reversed(group)}
        outcomes |= {number: future.result() for number, future in runs.items()}
    for number in range(2, stalls.RUNS_MAX + 1):
        again = directory / f"run-{number}"
        again.mkdir()
        for scenario in [it for it in scenarios if outcomes[it.number].is_void]:
            print(outcomes[scenario.number].report, flush=True)
            outcomes[scenario.number] = in_background(run, scenario, again, options, places).result()
    return outcomes


def parse_options():
    def chosen(text):
        known = {str(scenario.number): scenario for scenario in SCENARIOS}
        if not set(text.split(",")) <= set(known):
            raise argparse.ArgumentTypeError(f"got {text!r}; use numbers from 1 to {len(known)}, such as 3,7")
        return [scenario for number, scenario in known.items() if number in text.split(",")]

    def seeds(text):
        if not re.fullmatch(r"\d+(\.\.\d+)?(,\d+(\.\.\d+)?)*", text):
            raise argparse.ArgumentTypeError(f"got {text!r}; use seeds or ranges without their end, such as 3,7 or 100..120")
        ranges = [[int(number) for number in part.split("..")] for part in text.split(",")]
        if not (found := {seed for first, *end in ranges for seed in range(first, end[0] if end else first + 1)}):
            raise argparse.ArgumentTypeError(f"got {text!r}, which has no seed; a range does not include its end")
        return sorted(found)

    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("driver", nargs="+", metavar="DRIVER", help="the driver's command, after --")
    parser.add_argument("--leasehold", default=testkit.LEASEHOLD, metavar="BINARY", help="by default $LEASEHOLD_BINARY, or the release build")
    parser.add_argument("--only", type=chosen, default=[], metavar="N,...", help="run only these scenarios")
    safety = [scenario for scenario in SCENARIOS if scenario.number in SAFETY]
    parser.add_argument("--scenarios", dest="only", action="store_const", const=SCENARIOS, help="run all scenarios, but no sequence")
    parser.add_argument("--safety", dest="only", action="store_const", const=safety, help="run only the scenarios that guard safety")
    parser.add_argument("--seeds", type=seeds, default=[], metavar="N,A..B", help="run only the generated sequences with these seeds")
    parser.add_argument("--rows", default="", metavar="REGEX", help="in scenario 87, run only the rows of inputs.py with such a name")
    parser.add_argument("--without-shards", dest="has_shards", action="store_false", help="for a library that has no shards")
    parser.add_argument("--without-load", action="store_true", help="leave out scenario 25, which a slow or busy machine can fail")
    parser.add_argument("--jobs", type=int, default=JOBS, metavar="N", help=f"run this many scenarios at a time; by default {JOBS}")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    if not (options.only or options.seeds):
        options.only, options.seeds = SCENARIOS, SEEDS
    if options.without_load:
        options.only = [scenario for scenario in options.only if not scenario.runs_alone]
        if not (options.only or options.seeds):
            parser.error("--without-load leaves none of the chosen scenarios; remove it")
    for program in (options.leasehold, options.driver[0]):
        if not shutil.which(program):
            parser.error(f"{program} is no program; build it first, as tests/conformance/README.md shows")
    return options


def main():
    options, began = parse_options(), time.monotonic()
    clear_environment()
    skipped = [it for it in options.only if not options.has_shards and it.run.__module__ == shard_scenarios.__name__]
    if skipped:
        print(f"skipped, because they need shards: {','.join(str(it.number) for it in skipped)}", flush=True)
    # The sequences start last, because the first scenarios need much CPU time for their TLS handshakes.
    chosen = [sequence(seed) for seed in options.seeds] + [it for it in options.only if it not in skipped]
    with testkit.temporary_directory(MEMORY if os.access(MEMORY, os.W_OK) else None) as directory:
        outcomes = run_all(chosen, directory, options)
    # The reports come last, because CI shows only the end of the output.
    for outcome in outcomes.values():
        if outcome.report:
            print(f"\n{outcome.report}")
    passed = [outcome.figures for outcome in outcomes.values() if not outcome.report]
    if options.json:
        options.json.write_text(json.dumps(sum(passed, Counter())))
    print(f"{len(passed)} of {len(outcomes)} scenarios and sequences passed in {time.monotonic() - began:.0f} s", flush=True)
    failed = {
        "--only": [it.number for it in options.only if it in chosen and outcomes[it.number].report],
        "--seeds": [seed for seed in options.seeds if outcomes[sequence(seed).number].report],
    }
    repeat = " ".join(f"{option} {','.join(map(str, numbers))}" for option, numbers in failed.items() if numbers)
    expect(not repeat, f"to repeat what has failed, use {repeat}")


if __name__ == "__main__":
    testkit.run_script(main)
