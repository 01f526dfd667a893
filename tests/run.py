#!/usr/bin/env python3
"""Builds and runs the slow suites, which tests/suites.py defines.

    tests/run.py                       the suites of the gate: its core, and up to ten minutes for what has changed
    tests/run.py store                 the suites of a subject; tests/subjects.toml has all subjects
    tests/run.py simulation model      only these suites
    tests/run.py --list store          lists these suites with their purposes, and runs nothing
    tests/run.py --full                all suites but the long ones, with release builds
    tests/run.py --long                with new seeds and longer runs, for an unattended machine
    tests/run.py --full timed          only one group: cpu-bound, measuring, timed or waiting

Without --full or --long, only the suites that measure or package use a release build.
It installs the tools of the chosen suites with tests/install. LEASEHOLD_BINARY selects another binary to test.
GATE_BASE is the commit with which the gate compares the sources.

Each suite is a command with an exit status. Most also write counters, and this script fails if these are
too small, because a run in which nothing happened is always clean. The logs are in target/suites.
"""

import argparse
import os
import random
import signal
import sys
import textwrap
import time

import selection
from execution import Job, Result, install, run_all
from selection import ABOUT, ROOT, SUBJECTS
from suites import Gate, Suite, groups


def describe(suite: Suite) -> str:
    about = ABOUT[suite.name]
    runs_in = suite.gate.value if suite.command else "long"
    subjects = " ".join(name for name, subject in SUBJECTS.items() if suite.name in subject["suites"])
    minutes = f"{about['minutes']} min" + (f", long {about['long_minutes']}" if "long_minutes" in about else "")
    purpose = textwrap.fill(about["purpose"], 120, initial_indent="    ", subsequent_indent="    ")
    return f"{suite.name:<24}{runs_in:<12}{minutes:<20}{subjects}".rstrip() + f"\n{purpose}"


def run_gate(jobs: dict[str, Job], seconds_before: int) -> tuple[list[Result], str]:
    """Runs the core, and then suites for what has changed. Also returns a report of that choice."""
    gate_began = time.monotonic() - seconds_before
    try:
        base = selection.base_commit(ROOT)
        subjects = selection.subjects_of(selection.changed_paths(ROOT, base))
    except selection.UnknownChange as error:
        sys.exit(f"tests/run.py: cannot tell what has changed; GATE_BASE must be a commit of this clone, or unset\n{error}")
    suites = {name: job.suite for name, job in jobs.items()}
    core = [name for name, suite in suites.items() if suite.gate is Gate.CORE]
    results = run_all([jobs[name] for name in core])

    added = set()
    began = time.monotonic()
    core_minutes = (began - gate_began) / 60
    budget = selection.budget_after(core_minutes)
    for suite in selection.within_budget(budget, subjects, suites, lambda: (time.monotonic() - began) / 60):
        added.add(suite.name)
        results += run_all([jobs[suite.name]])

    due = {name for subject in subjects for name in SUBJECTS[subject]["suites"]} - added
    others = {name for name, suite in suites.items() if suite.command} - {*core, *added, *due}
    rows = {
        f"subjects that have changed since {base[:8]}": subjects,
        f"added to the core for them, in {time.monotonic() - began:.0f} s": added,
        "left out of these subjects; `tests/run.py SUBJECT` runs them": due,
        "also left out; `.ci/run full` runs them": others,
    }
    lines = [f"the core has taken {core_minutes:.1f} minutes, which leaves {budget:.1f} for what has changed"]
    lines += [f"{title}: {' '.join(sorted(names)) or 'none'}" for title, names in rows.items()]
    return results, "\n".join(textwrap.fill(line, 120, subsequent_indent="    ", break_on_hyphens=False) for line in lines)


def choose_by_names(names: list[str], by_group: dict[str, list[Suite]], is_long: bool) -> set[str]:
    """A name is a subject, a group or a suite. A group has only the suites of the profile."""
    chosen = set()
    for name in names:
        if name in SUBJECTS:
            chosen.update(SUBJECTS[name]["suites"])
        elif name in by_group:
            chosen.update(suite.name for suite in by_group[name] if (suite.long if is_long else suite.command))
        elif name in ABOUT:
            chosen.add(name)
        else:
            sys.exit(
                f"tests/run.py: got {name!r}, expected a subject ({', '.join(SUBJECTS)}), a group ({', '.join(by_group)}), "
                "or a suite that --list shows"
            )
    return chosen


def parse_options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="NAME", help="subjects, suites or groups; by default all suites of the profile")
    parser.add_argument("--list", action="store_true", help="run no suite; describe the chosen suites, by default all")
    parser.add_argument("--prepare", action="store_true", help="run no suite; only install the tools")
    parser.add_argument("--seconds-before", type=int, default=0, metavar="N", help="the time that the gate's earlier steps have taken")
    profiles = parser.add_mutually_exclusive_group()
    profiles.add_argument("--full", action="store_true", help="run the full profile")
    profiles.add_argument("--long", action="store_true", help="run the long profile")
    parser.add_argument(
        "--seed", type=int, default=random.SystemRandom().randrange(10**6, 10**9), help="the first seed of the long profile; by default a random one"
    )
    return parser.parse_intermixed_args()


def main() -> None:
    options = parse_options()
    by_group = groups(options.seed)
    suites = {suite.name: suite for group in by_group.values() for suite in group}
    is_release = options.full or options.long
    is_gate = not (options.names or is_release)
    if is_gate:
        chosen = {name for name, suite in suites.items() if options.list or suite.gate is Gate.CORE}
    else:
        chosen = choose_by_names(options.names or list(by_group), by_group, options.long)

    if options.list:
        signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # for `| head`
        print("\n".join(describe(suite) for name, suite in suites.items() if name in chosen))
        return
    if (given := os.environ.get("LEASEHOLD_BINARY")) and not (os.path.isfile(given) and os.access(given, os.X_OK)):
        sys.exit(f"tests/run.py: LEASEHOLD_BINARY: got {given!r}, expected the path of the `leasehold` executable")

    def job(suite: Suite, group: str) -> Job:
        command = (suite.long or suite.command) if options.long else (suite.command or suite.long)
        return Job(suite, group, command, "release" if is_release or suite.is_release or not suite.command else "debug")

    jobs = {suite.name: job(suite, group) for group, members in by_group.items() for suite in members}
    chosen_jobs = [job for name, job in jobs.items() if name in chosen]
    if options.prepare:
        install(chosen_jobs)
        return
    if options.long:
        print(f"to repeat this run: tests/run.py --long --seed {options.seed}", flush=True)
    results, report = run_gate(jobs, options.seconds_before) if is_gate else (run_all(chosen_jobs), "")

    # The end of the output has all that matters, because CI may show no more.
    failed = [result for result in results if result.failure]
    print("", *(f"{result.failure}\n" for result in failed), *(result.summary for result in results), report, sep="\n")
    print(f"suites: {len(results) - len(failed)} passed, {len(failed)} failed")
    sys.exit(1 if failed else 0)


if __name__ == "__main__":
    # The first process of a PID namespace must reap the orphans, or tests wait forever for them to disappear. A shell does that.
    if os.getpid() == 1:
        os.execvp("bash", ["bash", "-c", '"$@"; exit', "bash", sys.executable, *sys.argv])
    main()
