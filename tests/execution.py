"""Installs, builds and runs the suites that tests/run.py has chosen."""

import functools
import json
import os
import shlex
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from typing import IO, NamedTuple

import stalls
from selection import ROOT
from suites import BUILDS, Gate, Suite

LOGS = ROOT / "target" / "suites"
LINES_AFTER_FAILURE = 80
# The groups of a stage run beside each other, and the suites of a group one after another.
STAGES = [["measuring"], ["waiting", "cpu-bound"], ["timed"]]


class Job(NamedTuple):
    """A suite with its chosen command. `profile` is the directory of its binaries in target: debug or release."""

    suite: Suite
    group: str
    command: str
    profile: str


class Result(NamedTuple):
    """`failure` is empty if the suite has passed."""

    summary: str
    failure: str


def execute(command: str, profile: str = "debug", output: IO[bytes] | None = None) -> tuple[int, str]:
    """Runs a shell command. Returns its exit status, and a text with its duration and CPU time."""
    environment = os.environ | {
        "PATH": f"{ROOT}/target/python/bin:{ROOT}/target/go/bin:{os.environ['PATH']}",
        "BINARIES": f"target/{profile}",
        "LEASEHOLD_BINARY": os.path.abspath(os.environ.get("LEASEHOLD_BINARY") or ROOT / "target" / profile / "leasehold"),
        "WHEEL_PROFILE": "dev" if profile == "debug" else "release",
    }
    started = time.monotonic()
    shell = ["bash", "-o", "pipefail", "-c", command]
    child = subprocess.Popen(shell, cwd=ROOT, env=environment, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    return child.returncode, f"{time.monotonic() - started:.0f} s, {usage.ru_utime + usage.ru_stime:.0f} CPU-s"


@functools.cache
def require(command: str, profile: str = "debug") -> None:
    """Runs a command that installs or builds, unless it has run before."""
    status, times = execute(command, profile)
    if status != 0:
        sys.exit(f"tests/run.py: this has failed: {command}")
    print(f"done in {times}: {command}", flush=True)


def install(jobs: list[Job]) -> None:
    LOGS.mkdir(parents=True, exist_ok=True)
    tools = {"python"}.union(*(job.suite.tools.split() for job in jobs))
    require(f"tests/install {' '.join(sorted(tools))}")


def start_docker() -> None:
    """If this script starts the Docker daemon, the daemon exits with it."""
    if subprocess.run(["docker", "info"], capture_output=True, check=False).returncode != 0:
        with (LOGS / "dockerd.log").open("wb") as log:
            subprocess.Popen(["setpriv", "--pdeathsig", "TERM", "dockerd"], stdout=log, stderr=log)
        require("timeout 120 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done' || { tail target/suites/dockerd.log; false; }")


def build(jobs: list[Job]) -> None:
    if any("docker" in job.suite.tools.split() for job in jobs):
        start_docker()
    for profile, cargo in BUILDS.items():
        suites = [job.suite for job in jobs if job.profile == profile]
        binaries = {name for suite in suites for name in suite.binaries.split()}
        if os.environ.get("LEASEHOLD_BINARY"):
            binaries.discard("leasehold")
        if binaries:
            require(cargo + "".join(f" --bin={name}" for name in sorted(binaries)))
        for command in sorted({command for suite in suites for command in suite.needs}):
            require(command, profile)


def run_once(job: Job) -> Result:
    suite, command = job.suite, job.command
    log, counters = LOGS / f"{suite.name}.log", LOGS / f"{suite.name}.json"
    counters.unlink(missing_ok=True)
    print(f"{suite.name}: {command}", flush=True)
    if suite.minimums:
        option = f" --json {shlex.quote(str(counters))}"
        command = command.replace(" JSON", option) if " JSON" in command else command + option
    with log.open("wb") as output:
        status, times = execute(command, job.profile, output)
    found = json.loads(counters.read_text()) if counters.exists() else {}
    failure = "\n".join(
        f"{suite.name}: {what} is {found.get(what, 0)}, but must be at least {least}"
        for what, least in suite.minimums.items()
        if found.get(what, 0) < least
    )
    if status != 0:
        tail = log.read_text(errors="replace").splitlines()[-LINES_AFTER_FAILURE:]
        failure = "\n    ".join([f"{suite.name} has failed with status {status}; {log} ends with:", *tail])
    summary = f"{suite.name}: {'FAILED' if failure else 'passed'} in {times}"
    print(summary + "".join(f", {what} {found.get(what, 0):,}" for what in suite.minimums), flush=True)
    # Print a failure immediately, because a time limit can end the run before its summary.
    if failure:
        print(failure, flush=True)
    return Result(summary, failure)


def run(job: Job) -> Result:
    """Runs one suite. For a suite of the gate in real time, a run that fails with a stall is void."""
    if job.suite.gate is Gate.NEVER or job.group == "cpu-bound" or job.suite.handles_stalls:
        return run_once(job)
    results = []

    def passes() -> bool:
        results.append(run_once(job))
        return not results[-1].failure

    stalls.run_until_valid(job.suite.name, passes)
    *void, last = results
    return last._replace(summary=f"{last.summary}, after {len(void)} void runs") if void else last


def run_all(jobs: list[Job]) -> list[Result]:
    install(jobs)
    build(jobs)
    results = []
    for stage in STAGES:
        lanes = {group: ThreadPoolExecutor(1) for group in stage}
        runs = [lanes[job.group].submit(run, job) for job in jobs if job.group in lanes]
        try:
            results += [it.result() for it in runs]
        finally:
            # After Ctrl-C, no further suite starts.
            for lane in lanes.values():
                lane.shutdown(wait=False, cancel_futures=True)
    return results
