"""A group of workers that share shards, as the events of their drivers show it."""

import hashlib
import math

from cluster import WAIT_TIMEOUT, wait_for
from driver import HOUR, expect
from testkit import Failure


class Worker:
    """One `shards` request. `resource` is the name of the worker's own lease."""

    def __init__(self, testbed, request):
        self.testbed, self.request, self.driver, self.name = testbed, request, request.driver, request.fields["worker"]
        self.resource = f"{request.fields['resource']}/workers/{self.name}"

    def work(self):
        """All work that has started, oldest token first."""
        return sorted(self.request.work.copy().values(), key=lambda work: work.token)

    def running(self):
        return [work for work in self.work() if work.stopped_at == math.inf]

    def leave(self):
        """Returns the request, which gets its response when the worker has left."""
        self.driver.send("cancel", of=self.request.id).succeeds()
        return self.request

    def kill(self):
        self.testbed.kill(self.driver)

    def wait_for_warning(self, words):
        wait_for(lambda: words in self.driver.process.output(), f"a warning with {words!r}")


class Group:
    """`options` are the default fields of each worker's request. `workers` includes those that have ended."""

    def __init__(self, testbed, name, count, **options):
        self.testbed, self.workers = testbed, []
        self.fields = {"resource": name, "slots": count, "ttl": HOUR, "work": "hold"} | options
        testbed.groups.append(self)

    def start(self, driver, name, **options):
        self.workers.append(Worker(self.testbed, driver.send("shards", worker=name, **self.fields | options)))
        return self.workers[-1]

    def work(self):
        """All work that has started, oldest token first."""
        return sorted((work for worker in self.workers for work in worker.work()), key=lambda work: work.token)

    def wait_for_shares(self, shares, timeout=WAIT_TIMEOUT):
        """Waits until each of these workers runs its number of shards, and no two of them run the same shard."""

        def is_reached():
            for worker in shares:
                expect(not worker.request.is_over.is_set(), f"{worker.name} has ended with {worker.request.answer}")
            shards = [[work.shard for work in worker.running()] for worker in shares]
            return list(map(len, shards)) == list(shares.values()) and len(set().union(*shards)) == sum(shares.values())

        try:
            wait_for(is_reached, f"the shares {list(shares.values())}", timeout)
        except Failure as failure:
            raise Failure(f"{failure}; the workers run { {it.name: len(it.running()) for it in shares} }") from None

    def expect_starts(self, count):
        """Checks how often work has started. Each shard move adds one start."""
        expect(len(self.work()) == count, f"work has started {len(self.work())} times, instead of {count}")

    def verify(self):
        """The oracle: each shard's counter grows in the order of the tokens, so no value is acknowledged twice."""
        latest = {}
        for work in self.work():
            for value in work.values:
                expect(value > latest.get(work.shard, 0), f"COUNTED TWICE: shard {work.shard} got {value} after {latest.get(work.shard)}")
                latest[work.shard] = value


def shares(group, count, limits):
    """Deals the shards round-robin to the workers, in the order of their ranks. `limits` has the limit of each name."""
    ranked = sorted(limits, key=lambda name: hashlib.sha256(f"{group}/workers/{name}".encode()).digest())
    turns = [name for turn in range(count) for name in ranked if turn < limits[name]][:count]
    return {name: turns.count(name) for name in limits}
