#!/usr/bin/env python3
"""Builds and runs the slow suites, which tests/suites.py defines.

    tests/run.py store                 what a change to the store needs; tests/README.md explains the subjects:
                                       core, raft, store, port, cli, clients, deploy and docs
    tests/run.py --list store          lists these suites with their purposes, and runs nothing
    tests/run.py                       the suites of the gate, with debug builds
    tests/run.py --full                more suites, with release builds
    tests/run.py --long                with new seeds and longer runs, for an unattended machine
    tests/run.py simulation model      only these suites; one that is not in the gate implies --full, as a subject does
    tests/run.py --full timed          only one group: cpu-bound, measuring, timed or waiting

It installs the tools of the chosen suites with tests/install. LEASEHOLD_BINARY selects another binary to test.

Each suite is a command with an exit status. Most also write counters, and this script fails if these are
too small, because a run in which nothing happened is always clean. The logs are in target/suites.
"""

import argparse
import concurrent.futures
import json
import os
import pathlib
import random
import shlex
import signal
import subprocess
import sys
import textwrap
import time
import tomllib

from suites import BUILDS, GO_DRIVER, JARS, NPM_PACKAGE, SUBJECTS, WHEEL, Suite, groups

ROOT = pathlib.Path(__file__).resolve().parent.parent
LOGS = ROOT / "target" / "suites"
LINES_AFTER_FAILURE = 80
ABOUT = tomllib.loads((ROOT / "tests" / "subjects.toml").read_text())
os.environ["PATH"] = f"{ROOT}/target/python/bin:{ROOT}/target/go/bin:{os.environ['PATH']}"


def execute(command, prefix=(), output=None):
    """Runs a shell command. Returns its exit status, and a text with its duration and CPU time."""
    started = time.monotonic()
    child = subprocess.Popen([*prefix, "bash", "-o", "pipefail", "-c", command], cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    _, status, usage = os.wait4(child.pid, 0)
    child.returncode = os.waitstatus_to_exitcode(status)
    return child.returncode, f"{time.monotonic() - started:.0f} s, {usage.ru_utime + usage.ru_stime:.0f} CPU-s"


def require(command):
    status, times = execute(command)
    if status != 0:
        sys.exit(f"tests/run.py: this has failed: {command}")
    print(f"done in {times}: {command}", flush=True)


def start_docker():
    """If this script starts the Docker daemon, the daemon exits with it."""
    if subprocess.run(["docker", "info"], capture_output=True, check=False).returncode != 0:
        with (LOGS / "dockerd.log").open("wb") as log:
            subprocess.Popen(["setpriv", "--pdeathsig", "TERM", "dockerd"], stdout=log, stderr=log)
        require("timeout 120 sh -c 'until docker info >/dev/null 2>&1; do sleep 1; done' || { tail target/suites/dockerd.log; false; }")


def build(suites, profile, only_prepare):
    """Installs the tools of these suites, builds their programs, and exports LEASEHOLD_BINARY."""
    tools = {"python"}.union(*(suite.tools.split() for suite in suites))
    binaries = {name for suite in suites for name in suite.binaries.split()}
    needs = {command for suite in suites for command in suite.needs}
    if given := os.environ.get("LEASEHOLD_BINARY"):
        if not (os.path.isfile(given) and os.access(given, os.X_OK)):
            sys.exit(f"tests/run.py: LEASEHOLD_BINARY: got {given!r}, expected the path of the `leasehold` executable")
        binaries.discard("leasehold")
    os.environ["LEASEHOLD_BINARY"] = os.path.abspath(given or ROOT / "target" / profile / "leasehold")
    os.environ["WHEEL_PROFILE"] = "dev" if profile == "debug" else "release"

    require(f"tests/install {' '.join(sorted(tools))}")
    if binaries and not (only_prepare and profile == "debug"):
        require(BUILDS[profile] + "".join(f" --bin={name}" for name in sorted(binaries)))
    if only_prepare:
        needs &= {GO_DRIVER, WHEEL, JARS, NPM_PACKAGE}
    elif "docker" in tools:
        start_docker()
    for command in sorted(needs):
        require(command)


def run(suite, command, prefix):
    """Runs one suite. Returns its failure messages."""
    log, counters = LOGS / f"{suite.name}.log", LOGS / f"{suite.name}.json"
    counters.unlink(missing_ok=True)
    print(f"{suite.name}: {command}", flush=True)
    if suite.minimums:
        option = f" --json {shlex.quote(str(counters))}"
        command = command.replace(" JSON", option) if " JSON" in command else command + option
    with log.open("wb") as output:
        status, times = execute(command, prefix, output)
    found = json.loads(counters.read_text()) if counters.exists() else {}
    failures = [
        f"{suite.name}: {what} is {found.get(what, 0)}, but must be at least {least}"
        for what, least in suite.minimums.items()
        if found.get(what, 0) < least
    ]
    if status != 0:
        tail = log.read_text(errors="replace").splitlines()[-LINES_AFTER_FAILURE:]
        failures = ["\n    ".join([f"{suite.name} has failed with status {status}; {log} ends with:", *tail])]
    summary = "".join(f", {what} {found.get(what, 0):,}" for what in suite.minimums)
    print(f"{suite.name}: {'FAILED' if failures else 'passed'} in {times}{summary}", flush=True)
    # Print failures immediately, because a time limit can end the run before its summary.
    for text in failures:
        print(text, flush=True)
    return failures


def describe(suite: Suite) -> str:
    profile = "gate" if suite.gate or not suite.is_in_profiles else "full" if suite.command else "long"
    about = ABOUT[suite.name]
    purpose = textwrap.fill(about["purpose"], 120, initial_indent="    ", subsequent_indent="    ")
    return f"{suite.name:<24}{profile:<6}{about['subjects']:<46}minutes: {about['minutes']}\n{purpose}"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("suites", nargs="*", metavar="NAME", help="subjects, suites or groups; by default all suites of the profile")
    parser.add_argument("--list", action="store_true", help="run no suite; describe the chosen suites, by default all")
    parser.add_argument("--prepare", action="store_true", help="run no suite; install, and build what does not lock target/debug")
    profiles = parser.add_mutually_exclusive_group()
    profiles.add_argument("--full", action="store_true", help="run the full profile")
    profiles.add_argument("--long", action="store_true", help="run the long profile")
    parser.add_argument(
        "--seed", type=int, default=random.SystemRandom().randrange(10**6, 10**9), help="the first seed of the long profile; by default a random one"
    )
    options = parser.parse_intermixed_args()
    names = {suite.name: suite for group in groups(options.seed, "debug").values() for suite in group}
    for name in names | ABOUT:
        if name not in names or name not in ABOUT or not set(ABOUT[name]["subjects"].split(" ")) <= set(SUBJECTS):
            sys.exit(f"tests/run.py: {name} must be in tests/suites.py, and in tests/subjects.toml with some of {', '.join(SUBJECTS)}")
    subjects = set(options.suites) & set(SUBJECTS)
    is_gate = not (options.full or options.long or subjects) and all(names[name].gate for name in options.suites if name in names)
    profile = "debug" if is_gate else "release"
    by_group = groups(options.seed, profile)
    for name in options.suites:
        if name not in {*names, *by_group, *SUBJECTS}:
            sys.exit(
                f"tests/run.py: got {name!r}, expected a subject ({', '.join(SUBJECTS)}), a group ({', '.join(by_group)}), "
                "or a suite that --list shows"
            )

    def chosen(group):
        for suite in by_group[group]:
            command, other = (suite.long, suite.command) if options.long else (suite.command, suite.long)
            is_in_profile = suite.is_in_profiles and (suite.gate if is_gate else command)
            has_subject = command and subjects.intersection(ABOUT[suite.name]["subjects"].split())
            if suite.name in options.suites or has_subject or (is_in_profile and group in (options.suites or by_group)):
                yield suite, command or other

    suites = [suite for group in by_group for suite, _ in chosen(group)]
    if not suites:
        sys.exit(f"tests/run.py: this profile has no suite in {', '.join(options.suites)}; try another: --full or --long")
    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # for `| head`
        is_chosen = options.suites or options.full or options.long
        print("\n".join(map(describe, suites if is_chosen else names.values())))
        return
    LOGS.mkdir(parents=True, exist_ok=True)
    build(suites, profile, options.prepare)
    if options.prepare:
        return
    if options.long:
        print(f"to repeat this run: tests/run.py --long --seed {options.seed}", flush=True)
    first, second, idle = [concurrent.futures.ThreadPoolExecutor(workers) for workers in (1, 1, 2)]
    runs = [first.submit(run, *one, []) for one in chosen("measuring")]
    # The long profile checks latencies, and even a process at idle priority raises them.
    for pool in [second, idle, idle] if options.long else [second]:
        pool.submit(concurrent.futures.wait, list(runs))
    runs += [first.submit(run, *one, []) for one in chosen("timed")]
    # Debug builds need so much CPU time that a second suite could make a timed one miss its deadlines.
    runs += [(first if is_gate else second).submit(run, *one, []) for one in chosen("waiting")]
    runs += [idle.submit(run, *one, ["chrt", "--idle", "0"]) for one in chosen("cpu-bound")]
    try:
        all_failures = [failure for one in runs for failure in one.result()]
    finally:
        # After Ctrl-C, no further suite starts.
        for one in runs:
            one.cancel()
    for failure in all_failures:
        print(f"\n{failure}")
    sys.exit(1 if all_failures else 0)


if __name__ == "__main__":
    main()
