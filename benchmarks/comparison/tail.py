#!/usr/bin/env python3
"""Shows how much of a single client's tail latency the machine causes.

usage: benchmarks/comparison/tail.py [--brief]        # as root, after `cargo build --release`

The data is first on the disk, and then in memory. Beside the load, a real-time process on each core sleeps for 2 ms
again and again. No other program can delay it. So if it wakes up late, the core itself has stalled, for example because the host
of a virtual machine enforces a quota.
"""

import argparse
import collections
import os
import statistics
import time
from concurrent.futures import ProcessPoolExecutor

from testkit import Cluster, Failure, run_script, temporary_directory

SLEEP, PAUSE_MIN = 0.002, 0.003
# The default period of a CPU quota in Linux.
PERIOD_MS = 100


def pauses_of(core, seconds):
    """Returns the end time and the duration of each stall of this core, in ms."""
    os.sched_setaffinity(0, {core})
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    pauses, began = [], time.monotonic()
    while (before := time.monotonic()) < began + seconds:
        time.sleep(SLEEP)
        if (late := time.monotonic() - before - SLEEP) > PAUSE_MIN:
            pauses.append((time.monotonic() * 1e3, late * 1e3))
    return pauses


def describe(pauses, cores, seconds):
    if not pauses:
        return "no pause"
    phases = collections.Counter(round(end) % PERIOD_MS for end, _ in pauses)
    together = max(sum(phases[(at + more) % PERIOD_MS] for more in range(3)) for at in range(PERIOD_MS))
    return (
        f"{len(pauses) / cores / seconds:.1f} pauses a second of {statistics.median(length for _, length in pauses):.0f} ms; "
        f"{together / len(pauses):.0%} of them end at the same point of a period of {PERIOD_MS} ms"
    )


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--brief", action="store_true", help="only check that the script works, with short runs")
    seconds = 1 if parser.parse_args().brief else 10
    if os.geteuid() != 0:
        raise Failure("real-time priority needs root")
    cores = os.sched_getaffinity(0)
    for name, parent in [("on the disk", None), ("in memory", "/dev/shm")]:
        with temporary_directory(parent) as directory, ProcessPoolExecutor(len(cores)) as probes:
            cluster = Cluster(directory)
            pauses = probes.map(pauses_of, cores, [seconds] * len(cores))
            rows = cluster.rows("bench", "pair", "--over", "library", "--clients", "1", "--duration", f"{seconds}s", "--warmup", "0s")
            [latency] = [row["latency_us"] for row in rows if (row["measure"], row["outcome"]) == ("pair", "ok")]
            print(f"{name}: p50 {latency['p50'] / 1e3:.1f} ms, p99 {latency['p99'] / 1e3:.1f} ms; {describe(sum(pauses, []), len(cores), seconds)}")


if __name__ == "__main__":
    run_script(main)
