#!/usr/bin/env python3
"""Runs the benchmarks of docs/performance.md, and writes their tables.

usage: benchmarks/comparison/run.py [--quick] [--parts PART,...] [--only NAME,...] [--cells CELL,...] [--data-dir DIR] ...

Installs and builds what is missing. Each system has three nodes on loopback, and syncs every commit.

  local       the rate of each workload in Leasehold, etcd, ZooKeeper, Redlock and PostgreSQL, on this machine as it is
  clients     each library beside its peers (clients.py)
  calls       the trips and fsyncs of every call (../calls/run.py)
  failover    the time from SIGKILL or SIGSTOP of the leader until the next grant
  holding     the CPU time and the memory of an idle cluster, with 100,000 locks, and with 5,000 clients
  fence       the cost of the fence in PostgreSQL (../postgresql/measure_fence.py)
  postgresql  the rates of the store with each engine (../postgresql/measure.py)
  slow        the rates with fsyncs of 2 ms and round trips of 1 ms

Each part prints its table, and keeps it in benchmarks/comparison/target/parts. A part that fails does not stop the others, and --parts
can repeat it. When all parts are there, from one machine and one day, the script writes the documents, the plot and the raw results.
The documents are docs/performance.md, docs/reference/benchmarks.md and benchmarks/calls/results.md.
With --only, --cells, --no-report or --brief, the tables go to target/trial, and no document changes.

The script stops all its child processes, even when it is interrupted or killed. Its directory is deleted, unless it is killed.

Needs: Debian, root, cargo, micromamba.
"""

import argparse
import contextlib
import csv
import os
import shutil
import subprocess
import sys
import time
import traceback

import failover
import holding
import latency
import programs
import rates
import report
from clusters import KINDS, describe_machine, log_progress, start_cluster
from programs import HERE, names, positive
from testkit import ROOT, Failure, run_script, temporary_directory

DOCUMENT = ROOT / "docs" / "performance.md"
# The sections that a run writes into each document.
SECTIONS = {
    DOCUMENT: ["machine", "local", "slow", "failover", "holding", "targets"],
    ROOT / "docs" / "reference" / "benchmarks.md": ["clients", "fence", "postgresql"],
    HERE.parent / "calls" / "results.md": ["calls"],
}
# The programs of each part, in addition to the systems of --only. The slow environment is last, because a process cannot leave it.
PARTS = {
    "local": ["load"],
    "clients": [*programs.FOR_CLIENTS, *programs.DRIVERS],
    "calls": [*programs.FOR_CALLS, "etcd", *programs.DRIVERS],
    "failover": [],
    "holding": ["load"],
    "fence": ["postgres"],
    "postgresql": ["postgres", "load"],
    "slow": ["load", "latency"],
}
# The parts that compare the systems of --only.
COMPARISONS = ["local", "failover", "holding", "slow"]
QUICK = {"rounds": 3, "seconds": 1, "warmup": 0.5, "settle": 10, "faults": 3, "renewals": 1}
BRIEF = {"rounds": 1, "seconds": 1, "warmup": 0.1, "settle": 2, "faults": 1, "no_report": True}


def output_of_script(options, script, *arguments):
    """Runs another benchmark, whose progress and errors stay visible. Returns its tables."""
    command = [sys.executable, ROOT / "benchmarks" / script, *map(str, arguments)]
    environment = os.environ | {"LEASEHOLD_BINARY": str(options.binary), "TMPDIR": str(options.data_dir)}
    done = subprocess.run(command, env=environment, stdout=subprocess.PIPE, text=True)
    if done.returncode:
        raise Failure(f"benchmarks/{script} ended with {done.returncode}:\n{done.stdout}")
    return done.stdout.strip()


def measure(options, part, results):
    """Returns the tables of one part. Its raw results go into the directory `results`."""

    @contextlib.contextmanager
    def start(name):
        with temporary_directory(options.data_dir) as directory:
            yield start_cluster(options, name, directory)

    with_leader = [name for name in options.only if hasattr(KINDS[name], "find_leader")]
    brief = ["--brief"] * options.brief
    shared = ["--no-build", "--leasehold", options.binary, "--etcd", options.etcd, *brief]
    match part:
        case "clients":
            return output_of_script(
                options, "comparison/clients.py", *shared, *([] if brief else ["--rounds", options.rounds, "--seconds", options.seconds / 2])
            )
        case "calls":
            return output_of_script(options, "calls/run.py", *shared, "--tries", options.rounds)
        case "failover":
            return failover.measure(start, with_leader, options.faults)
        case "holding":
            return holding.measure(start, with_leader, options.renewals, options.brief)
        case "fence":
            return output_of_script(options, "postgresql/measure_fence.py", "--rounds", 2 * options.rounds - 1)
        case "postgresql":
            # One of its rounds is as long as all rounds of another part.
            return output_of_script(options, "postgresql/measure.py", *brief, "--rounds", max(1, options.rounds - 2))
    plan = rates.plan_of(part, options)
    if part == "slow":
        latency.enter()
    with temporary_directory(options.data_dir) as directory:
        rows, text = rates.measure(options, part, plan, directory)
    rates.save_rows(results / "results.csv", part, rows)
    return text


def publish(options, results, machine):
    """Writes the documents and the raw results, if all parts were measured on this machine on this day."""
    saved = {part: file.read_text().partition("\n") for part in PARTS if (file := results / f"{part}.md").exists()}
    sections = {part: text for part, (its_machine, _, text) in saved.items() if its_machine == machine}
    if missing := [part for part in PARTS if part not in sections]:
        return log_progress(f"{DOCUMENT.name} is unchanged; to complete the run, use --parts {','.join(missing)}")
    sections["machine"] = f"{machine} {programs.describe_versions(options)}"
    sections["calls"], _, sections["targets"] = sections["calls"].rpartition("\n\n")
    documents = {page: report.with_sections(page, {name: sections[name] for name in its}) for page, its in SECTIONS.items()}
    if is_trial(options):
        return
    for page, text in documents.items():
        page.write_text(text)
    DOCUMENT.with_suffix(".svg").write_text(report.plot(list(csv.DictReader((results / "results.csv").read_text().splitlines()))))
    shutil.copy(results / "results.csv", HERE)
    log_progress(f"written: {', '.join(str(page.relative_to(ROOT)) for page in documents)}")


def is_trial(options):
    return len(options.only) < len(KINDS) or options.cells or options.no_report


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--quick", action="store_true", help="fewer and shorter rounds, for a run of about 20 minutes")
    parser.add_argument("--rounds", type=positive(int), default=5)
    parser.add_argument("--seconds", type=positive(float), default=3, help="that count, for each cell (3)")
    parser.add_argument("--warmup", type=positive(float), default=1, help="seconds before them (1)")
    parser.add_argument("--settle", type=positive(float), default=20, help="seconds of JIT warm-up for ZooKeeper before the first round (20)")
    parser.add_argument("--faults", type=positive(int), default=5, help="faults of each kind in the part failover (5)")
    parser.add_argument("--renewals", type=positive(int), default=2, help="of each client, for each figure of the part holding (2)")
    parser.add_argument("--parts", type=names(PARTS), help=f"some of {', '.join(PARTS)}")
    parser.add_argument("--only", type=names(KINDS), default=list(KINDS), help=f"systems: some of {', '.join(KINDS)}")
    parser.add_argument("--cells", help="workloads and clients, such as pair:1,store:64 (those of the report)")
    parser.add_argument("--build-only", action="store_true", help="install and build everything, and measure nothing")
    parser.add_argument("--no-report", action="store_true", help="write no document")
    programs.add_options(parser)
    given = parser.parse_args()
    parser.set_defaults(**(BRIEF if given.brief else QUICK if given.quick else {}))
    parser.set_defaults(parts=COMPARISONS if given.cells or len(given.only) < len(KINDS) else list(PARTS))
    return parser.parse_args()


def main():
    options = arguments()
    for part in set(options.parts) & set(report.LINES):
        rates.plan_of(part, options)
    if {"slow", "calls"} & set(options.parts) and os.geteuid() != 0:
        raise Failure("the parts slow and calls need root; run as root, or omit them from --parts")
    programs.prepare(options, [*options.only, *[name for part in options.parts for name in PARTS[part]]])
    if options.build_only:
        return
    results, machine, failed = programs.TARGET / ("trial" if is_trial(options) else "parts"), describe_machine(options.data_dir), []
    results.mkdir(parents=True, exist_ok=True)
    for part in options.parts:
        (file := results / f"{part}.md").unlink(missing_ok=True)
        began = time.monotonic()
        try:
            text = measure(options, part, results)
        except Exception:
            traceback.print_exc()
            failed.append(part)
            continue
        file.write_text(f"{machine}\n{text}")
        print(f"\n{part}, after {time.monotonic() - began:.0f} s:\n\n{text}\n", flush=True)
    publish(options, results, machine)
    if failed:
        raise Failure(f"these parts have failed: {', '.join(failed)}")


if __name__ == "__main__":
    run_script(main)
