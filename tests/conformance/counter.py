#!/usr/bin/env python3
"""Makes the drivers of several libraries increment one fenced counter on three nodes, during faults.

    tests/conformance/counter.py target/go-driver "python3 my_driver.py"

Each driver is one worker. The workers take turns, because they all acquire the same resource.
"""

import argparse
import json
import shlex
import signal
import threading
import time
from collections import Counter
from contextlib import ExitStack
from pathlib import Path

import testkit
from cluster import WAIT_TIMEOUT, wait_for
from driver import FOREVER, clear_environment, expect
from relay import REQUESTS
from scenarios import kill_leader, silence_next_node
from testbed import Testbed, in_background

RESOURCE = "job"
# The ttl is short, because each pause lasts for a ttl. A lease that a busy machine loses does not fail the test.
TTL = 2_000
INCREMENTS_PER_LEASE = 3


class Worker:
    """A driver with its own relay to the store. `token` is that of its latest acknowledged increment."""

    def __init__(self, testbed, command):
        self.relay = testbed.start_relay(testbed.cluster.store)
        self.name, self.driver = shlex.join(command), testbed.start_driver(command, STORE=self.relay.address)
        self.values, self.token, self.unknown, self.lost_tokens = [], 0, 0, set()
        self.lease, self.is_over = None, threading.Event()
        self.loop = in_background(self._work)

    def _work(self):
        while not self.is_over.is_set():
            request = self.driver.start_acquire(RESOURCE, TTL, FOREVER)
            request.wait(testkit.TIMEOUT)
            self.lease = request.lease()
            for _ in range(INCREMENTS_PER_LEASE):
                self._increment()
            # A release may fail during a fault. The lease then expires.
            self.lease.send("release").wait()

    def _increment(self):
        answer = self.lease.send("increment").wait()
        if "error" not in answer:
            self.values.append(answer["value"])
            self.token = self.lease.token
        elif answer["error"] == "LOST":
            self.lost_tokens.add(self.lease.token)
        else:
            self.unknown += 1

    def hold_first_put(self):
        """Makes the relay hold the first put of a new lease. Returns a list that then receives the lease's token."""
        tokens, earlier, requests = [], self.lease, Counter()

        def on_request(_, data):
            if b"counter" in data and self.lease is not earlier and not tokens:
                requests[self.lease] += 1
                # The first request with the key is the get.
                if requests[self.lease] == 2:
                    self.relay.hold(REQUESTS)
                    tokens.append(self.lease.token)

        self.relay.on_request = on_request
        return tokens


def verify_values(workers):
    """The oracle for mutual exclusion. Returns the number of acknowledged increments."""
    values = Counter(value for worker in workers for value in worker.values)
    twice = sorted(value for value, count in values.items() if count > 1)
    expect(not twice, f"COUNTED TWICE: the values {twice[:10]} were acknowledged more than once")
    return len(values)


def wait_while_working(workers, condition, description):
    """Like `wait_for`, but fails as soon as a worker or the oracle fails."""

    def is_reached():
        for worker in workers:
            if worker.loop.done():
                worker.loop.result()
        verify_values(workers)
        return condition()

    return wait_for(is_reached, description, WAIT_TIMEOUT + TTL / 1000)


def expect_progress(testbed, workers, event):
    """Waits until each worker has incremented under a lease that is granted from now on."""
    began, token = time.monotonic(), int(testbed.cluster.call("List")["nextFencingToken"])
    for worker in workers:
        wait_while_working(workers, lambda: worker.token >= token, f"an increment of {worker.name} after {event}")
    print(f"all drivers have incremented {time.monotonic() - began:4.1f} s after {event}", flush=True)


def pause(worker, workers):
    """Pauses the holder until its lease has expired. Its put reaches the store after a write of the next holder."""
    tokens = worker.hold_first_put()
    [token] = wait_while_working(workers, lambda: tokens, f"a put of {worker.name}")
    worker.driver.pause()
    wait_while_working(workers, lambda: any(it.token > token for it in workers), "an increment of the next holder")
    worker.relay.hold()
    worker.driver.signal(signal.SIGCONT)
    wait_while_working(workers, lambda: token in worker.lost_tokens, f"the error LOST from {worker.name}")


def run_faults(testbed, workers):
    cluster = testbed.cluster
    expect_progress(testbed, workers, "the start")
    for worker in workers:
        pause(worker, workers)
        expect_progress(testbed, workers, f"the pause of {worker.name}")

    killed = kill_leader(testbed)
    expect_progress(testbed, workers, "the leader's crash")
    testbed.stack.callback(killed.start(testbed.binary).process.kill)
    wait_for(lambda: cluster.role(killed.address) in ("FOLLOWER", "LEADER"), "the killed node to rejoin")
    expect_progress(testbed, workers, "the node's restart")

    silent = silence_next_node(testbed)
    wait_for(lambda: silent.withheld, "a request in the silent node's relay")
    expect_progress(testbed, workers, "a node has become silent")
    testbed.resume()
    expect_progress(testbed, workers, "the node has recovered")


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("drivers", nargs="+", type=shlex.split, metavar="DRIVER", help="a driver's command, quoted")
    parser.add_argument("--leasehold", default=testkit.LEASEHOLD, metavar="BINARY", help="by default $LEASEHOLD_BINARY, or the release build")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    if len(options.drivers) < 2:
        parser.error("got 1 driver; give at least 2, or the same one twice")
    clear_environment()
    # The directory's context exits first, because after a failure it prints the logs of the processes that still run.
    with ExitStack() as stack, testkit.temporary_directory() as directory:
        testbed = Testbed(stack, directory / "counter", options.leasehold, options.drivers[0], size=3, has_store=True)
        workers = [Worker(testbed, command) for command in options.drivers]
        run_faults(testbed, workers)
        for worker in workers:
            worker.is_over.set()
        for worker in workers:
            worker.loop.result()
        testbed.rival.verify()
        testbed.end_drivers()
        increments, unknown = verify_values(workers), sum(worker.unknown for worker in workers)
        counter, losses = testbed.cluster.counter(RESOURCE), sum(len(worker.lost_tokens) for worker in workers)
        summary = f"the counter is {counter} after {increments} acknowledged increments and {unknown} with an unknown outcome"
        expect(increments <= counter <= increments + unknown, f"WRONG COUNT: {summary}")
    print(f"{summary}; {losses} leases were lost")
    if options.json:
        options.json.write_text(json.dumps({"increments": increments, "losses": losses, "drivers": len(workers)}))


if __name__ == "__main__":
    testkit.run_script(main)
