#!/usr/bin/env python3
"""Measures how long one client needs for a pair, which is an acquire and its release, in each library.

usage: benchmarks/comparison/clients.py [--rounds N] [--pairs N] [--brief] [--data-dir DIR] [--leasehold COMMAND]

The libraries take turns, so that a change of the machine's load hits all of them. Each has a program in `pairs`. It
reads a count from each line of its input, runs that many pairs, and prints their nanoseconds in one line.

Prints the medians as a Markdown table. Fails if another library of Leasehold needs more than 1.5 times as long as Rust.

Needs: Linux, cargo, Go 1.24 in the PATH, `tests/install java node`, and Debian's redis-server and zookeeper.
"""

import argparse
import shutil
import statistics
import subprocess
import tempfile
from pathlib import Path

from clusters import Redis, ZooKeeper, durable_directory, leasehold_command, log_progress
from testkit import ROOT, Cluster, Failure, run, run_script, temporary_directory

HERE = Path(__file__).resolve().parent
PYTHON = ROOT / "target" / "python-client" / "bin" / "python"
RUST, GO = HERE / "target" / "release" / "leasehold-pairs", HERE / "target" / "go-pairs"
JAVA = ["java", "-classpath", f"{ROOT}/clients/java/target/classes:/usr/share/java/gson.jar", HERE / "pairs" / "Pairs.java"]
NODE = [ROOT / "target" / "node" / "bin" / "node", HERE / "pairs" / "pairs.mjs"]
RATIO_MAX = 1.5


def build():
    for needed in ("go", "redis-server", "/usr/share/java/zookeeper.jar"):
        if not (shutil.which(needed) or Path(needed).is_file()):
            raise Failure(f"{needed} is missing: install Go 1.24 or later, and Debian's redis-server and zookeeper")
    log_progress("building")
    run("cargo", "build", "--release", "--locked", "-p", "leasehold-pairs", cwd=HERE)
    run("go", "build", "-o", GO, HERE / "pairs" / "pairs.go", cwd=ROOT / "clients" / "go")
    for language in "python", "java", "node":
        run(ROOT / "clients" / language / "test", "build")
    run(PYTHON, "-m", "pip", "install", "redis==8.2.1", "kazoo==2.11.0")


def measure(commands, environment, rounds, pairs):
    """Returns the milliseconds of all pairs of each command. The programs exit when their input is closed."""
    options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "env": environment}
    programs = [subprocess.Popen(command, **options) for command in commands]

    def turn(program, count):
        print(count, file=program.stdin, flush=True)
        times = [int(word) / 1e6 for word in program.stdout.readline().split()]
        if len(times) != count:
            raise Failure(f"{program.args} printed {len(times)} times, expected {count}")
        return times

    log_progress("warming up")
    times = {program: [] for program in programs}
    for program in programs:
        # ZooKeeper, Java and Node need thousands of requests as a JIT warm-up.
        turn(program, 10_000 if "kazoo" in program.args or program.args in (JAVA, NODE) else 200)
    log_progress("measuring")
    for number in range(rounds):
        first = number % len(programs)
        for program in programs[first:] + programs[:first]:
            times[program] += turn(program, pairs)
    for program in programs:
        program.communicate()
    return times.values()


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--rounds", type=int, default=35, help="turns of each library (default: 35)")
    parser.add_argument("--pairs", type=int, default=100, help="pairs in each turn (default: 100)")
    parser.add_argument("--data-dir", type=Path, default=Path(tempfile.gettempdir()), help="a directory on a real disk")
    parser.add_argument("--leasehold", type=Path, help="the command (default: a release build)")
    parser.add_argument("--brief", action="store_true", help="only check that the script works, with short runs")
    if parser.parse_args().brief:
        parser.set_defaults(rounds=1, pairs=10)
    arguments = parser.parse_args()
    if min(arguments.rounds, arguments.pairs) < 1:
        parser.error(f"got {arguments.rounds} rounds of {arguments.pairs} pairs, expected at least 1 of each")
    data_dir, binary = durable_directory(arguments.data_dir), leasehold_command(arguments.leasehold)
    build()
    with temporary_directory(data_dir) as directory:
        cluster, redis, zookeeper = Cluster(directory, binary), Redis(directory), ZooKeeper(directory)
        synced, unsynced, _ = redis.endpoints
        run("redis-cli", "-e", "-u", f"redis://{unsynced}", "config", "set", "appendonly", "no")
        python, ours = [PYTHON, HERE / "pairs" / "pairs.py"], "Leasehold, 3 nodes"
        rows = [
            ("Rust", ours, "yes", [RUST]),
            ("Python, blocking", ours, "yes", [*python, "blocking"]),
            ("Python, asyncio", ours, "yes", [*python, "asyncio"]),
            ("Go", ours, "yes", [GO]),
            ("Java", ours, "yes", JAVA),
            ("Node", ours, "yes", NODE),
            ("kazoo", f"{zookeeper.version()}, 3 nodes", "yes", [*python, "kazoo", *zookeeper.endpoints]),
            ("redis-py", f"{redis.version()}, 1 node", "yes", [*python, "redis", synced]),
            ("redis-py", f"{redis.version()}, 1 node", "no", [*python, "redis", unsynced]),
        ]
        times = measure([row[-1] for row in rows], cluster.environment(), arguments.rounds, arguments.pairs)
    medians = [statistics.median(each) for each in times]
    print("| Library | Server | fsync | Median of a pair | Ratio to Rust |\n|---|---|---|---:|---:|")
    for (library, server, syncs, _), median in zip(rows, medians):
        print(f"| {library} | {server} | {syncs} | {median:.2f} ms | {median / medians[0]:.2f} |")
    slow = [row[0] for row, median in zip(rows, medians) if row[1] == ours and median > RATIO_MAX * medians[0]]
    if slow and not arguments.brief:
        raise Failure(f"more than {RATIO_MAX} times as long as Rust: {'; '.join(slow)}")


if __name__ == "__main__":
    run_script(main)
