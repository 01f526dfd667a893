#!/usr/bin/env python3
"""Runs joins, departures and faults in one group of workers on three nodes, and prints the moves and their times.

    tests/conformance/shards.py --work count target/go-driver "python3 my_driver.py"
    tests/conformance/shards.py --shards 1024 --workers 20 target/go-driver

Each worker is a process, and the workers use the drivers in turn. The counts are checked, but the times are not.
"""

import argparse
import itertools
import json
import math
import os
import shlex
import signal
import statistics
import threading
import time
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import testkit
from cluster import WAIT_TIMEOUT, wait_for
from driver import HOUR, TTL, clear_environment, expect
from group import Group, shares
from scenarios import kill_leader
from testbed import Testbed

ROW = "{:<32}{:>6}{:>8}{:>22}{:>19}{:>17}"


def tcp_connections(pid):
    """Yields the local and remote port of each connection on the machine, and whether this process owns it."""
    lines, files = Path("/proc/net/tcp").read_text().splitlines()[1:], set()
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):
            files.add(os.readlink(file))
    for fields in map(str.split, lines):
        # A closed socket has no inode, and another process may soon get its port.
        if (inode := fields[9]) != "0":
            yield (int(fields[1][-4:], 16), int(fields[2][-4:], 16)), f"socket:[{inode}]" in files


class ShardBenchmark:
    """The group and its events. `workers` are those that must have shards now, in the order of their joins."""

    def __init__(self, testbed, options):
        self.testbed, self.options, self.commands = testbed, options, itertools.cycle(options.drivers)
        self.group = Group(testbed, "orders", options.shards, ttl=options.ttl, work=options.work)
        self.workers, self.starts, self.moves, self.commit = [], 0, 0, self.measure_commit()

    def measure_commit(self):
        """The median time of an acquire in seconds, through the same relays and pipes as the other times."""
        driver, times = self.testbed.start_driver(), []
        for number in range(50):
            request = driver.start_acquire(f"commit/{number}", HOUR)
            request.succeeds()
            times.append(time.monotonic() - request.sent_at)
        driver.exit()
        return statistics.median(times)

    def shares(self):
        by_name = shares("orders", self.options.shards, {worker.name: self.options.shards for worker in self.workers})
        return {worker: by_name[worker.name] for worker in self.workers}

    def settle(self, moves):
        """Waits for even shares. Fails unless exactly `moves` shards have started since the last call."""
        self.group.wait_for_shares(self.shares(), WAIT_TIMEOUT + self.options.ttl / 1000)
        self.starts += moves
        self.group.expect_starts(self.starts)

    def add(self, worker):
        self.workers.append(worker)
        self.settle(self.shares()[worker])

    def join(self, name):
        self.add(self.group.start(self.testbed.start_driver(next(self.commands)), name))

    def remove_oldest(self, action):
        """Calls `action` with the oldest worker, waits until the others run its shards, and returns it."""
        worker = self.workers.pop(0)
        moves = len(worker.running())
        action(worker)
        self.settle(moves)
        return worker

    def cut_off(self, worker):
        """Makes the relays hold back this worker's traffic. The worker can still reach the store."""
        known, lock = {}, threading.Lock()

        def is_cut(connection):
            with lock:
                if connection.ports not in known:
                    known.update(tcp_connections(worker.driver.process.pid))
                return known.get(connection.ports)

        for relay in self.testbed.cluster.relays:
            relay.is_cut = is_cut

    def heal(self):
        for relay in self.testbed.cluster.relays:
            relay.is_cut = lambda connection: False

    def has_expiries(self):
        history = json.loads(self.testbed.cluster.run("--output", "json", "history", "--prefix", "orders"))
        return any(claim["state"] == "expired" for claim in history["claims"])

    @contextmanager
    def row(self, event, is_fault=False):
        """Checks and prints the event in the block. After a fault, a shard is idle from the start of the block."""
        earlier, began = self.starts, time.monotonic()
        yield
        if self.options.work == "count":
            counts = {work: len(work.values) for worker in self.workers for work in worker.running()}
            wait_for(lambda: all(len(work.values) > count for work, count in counts.items()), "each shard to count")
            self.group.verify()
        stopped_at, idle = {}, []
        for index, work in enumerate(self.group.work()):
            if index >= earlier:
                idle.append(max(0, work.started_at - (began if is_fault else stopped_at[work.shard])))
            stopped_at[work.shard] = work.stopped_at
        self.moves += len(idle)
        times = [statistics.median(idle), max(idle)] if idle else []
        sizes = [len(worker.running()) for worker in self.workers]
        print(
            ROW.format(
                event,
                len(idle),
                f"{min(sizes)}-{max(sizes)}",
                " / ".join(f"{it * 1000:.1f}" for it in times),
                "" if is_fault else " / ".join(f"{it / self.commit:.1f}" for it in times),
                f"{max(idle) * 1000 - self.options.ttl:+.0f}" if is_fault else "",
            ).rstrip(),
            flush=True,
        )


def leave_and_exit(worker):
    worker.leave().succeeds()
    worker.driver.process.stdin.close()


def run_events(benchmark, options):
    for number in range(options.workers):
        benchmark.join(f"worker-{number}")
    with benchmark.row("a worker joins"):
        benchmark.join("newcomer")
    with benchmark.row("a worker leaves"):
        benchmark.remove_oldest(leave_and_exit)
    with benchmark.row("rolling restart"):
        for _ in range(options.workers):
            benchmark.join(benchmark.remove_oldest(leave_and_exit).name)
    expect(not benchmark.has_expiries(), "a lease has expired without a fault")
    if options.work == "count":
        stopped = [work for work in benchmark.group.work() if work.stopped_at < math.inf]
        expect(all(work.has_saved for work in stopped), "work could not save after its notice")

    with benchmark.row("a worker is killed", is_fault=True):
        killed = benchmark.remove_oldest(lambda worker: worker.kill())
    wait_for(benchmark.has_expiries, "the killed worker's leases in the history")
    with benchmark.row("  and starts again"):
        benchmark.join(killed.name)
    with benchmark.row("a worker is paused", is_fault=True):
        paused = benchmark.remove_oldest(lambda worker: worker.driver.pause())
    with benchmark.row("  and continues"):
        paused.driver.signal(signal.SIGCONT)
        benchmark.add(paused)
    with benchmark.row("a worker is cut off", is_fault=True):
        isolated = benchmark.remove_oldest(benchmark.cut_off)
        wait_for(lambda: not isolated.running(), "the isolated worker to stop its work")
    with benchmark.row("  and is connected again"):
        benchmark.heal()
        benchmark.add(isolated)
    with benchmark.row("the cluster's leader is killed"):
        kill_leader(benchmark.testbed)
        benchmark.testbed.wait_for_ttl(options.ttl)
        benchmark.settle(0)
    with benchmark.row("  and a worker joins"):
        benchmark.join("latecomer")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("drivers", nargs="+", type=shlex.split, metavar="DRIVER", help="a driver's command, quoted")
    parser.add_argument("--shards", type=int, default=14, help="by default %(default)s")
    parser.add_argument("--workers", type=int, default=4, help="by default %(default)s")
    parser.add_argument("--ttl", type=int, default=TTL, help="in milliseconds; by default %(default)s")
    parser.add_argument(
        "--work", choices=["hold", "count"], default="hold", help="with `count`, each shard increments a fenced counter twice a second"
    )
    parser.add_argument("--leasehold", default=testkit.LEASEHOLD, metavar="BINARY", help="by default $LEASEHOLD_BINARY, or the release build")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    if not 2 <= options.workers < options.shards:
        parser.error(f"got {options.workers} workers; use at least 2, and fewer than the {options.shards} shards")
    clear_environment()
    # The directory's context exits first, because after a failure it prints the logs of the processes that still run.
    with ExitStack() as stack, testkit.temporary_directory() as directory:
        has_store = options.work == "count"
        testbed = Testbed(stack, directory / "shards", options.leasehold, options.drivers[0], size=3, has_store=has_store)
        benchmark = ShardBenchmark(testbed, options)
        print(f"{options.shards} shards, {options.workers} workers, ttl {options.ttl} ms, commit {benchmark.commit * 1000:.2f} ms")
        print(ROW.format("event", "moves", "shares", "idle p50 / max, ms", "in commits", "max - ttl, ms"), flush=True)
        run_events(benchmark, options)
        testbed.end_drivers()
    if options.json:
        increments = sum(len(work.values) for work in benchmark.group.work())
        options.json.write_text(json.dumps({"moves": benchmark.moves, "acknowledged_increments": increments}))


if __name__ == "__main__":
    testkit.run_script(main)
