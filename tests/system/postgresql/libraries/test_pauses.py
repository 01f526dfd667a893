"""A generated test: workers in all languages pay orders, and are paused at random."""

import collections
import itertools
import random
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait

import pytest
from applications import VARIANTS, Application, DatabaseError, Lost, Relay

from servers import pooler, start_application_database
from testkit import TIMEOUT, Cluster, wait_for

SHARED_ORDERS, TTL_MS = (1, 2), 1_000
# The errors after which a payment is simply not made: PostgreSQL or the pooler has ended the session of a paused worker.
SESSION_ENDED = ("25P03", "57P01", "08", "-")


class Service:
    """Each payment reads an order, and writes it back with one more. Its receipt is a row of its own, which no other payment changes."""

    def __init__(self, database, workers, seed):
        self.database, self.workers, self.random = database, workers, random.Random(seed)
        self.numbers, self.acknowledged, self.counts = itertools.count(100), set(), collections.Counter()
        self.commits, self.holding, self.paused = collections.Counter(), {}, set()
        self.lock, self.is_over = threading.Lock(), False
        database.sql("insert into orders (id) values (1), (2)", "create table receipts (id int, of_order int); grant all on receipts to app")

    def pay(self, worker):
        receipt = next(self.numbers)
        order = self.random.choice([*SHARED_ORDERS, receipt])
        if order == receipt:
            self.counts["new orders"] += 1
            # The hundreds of orders of this test stand for many thousands.
            self.database.sql(f"insert into orders (id) values ({order})", *["select setval('leasehold.new_marks', 1008)"] * (receipt % 5 == 0))
        worker.acquire(f"order/{order}", ttl_ms=TTL_MS)
        self.holding[worker] = order
        time.sleep(self.random.random() * 0.01)
        paid = int(worker.run("begin", "fence", f"select paid from orders where id = {order}"))
        worker.run(f"update orders set paid = {paid + 1} where id = {order}", f"insert into receipts values ({receipt}, {order})")
        # A framework can commit after the release.
        for step in self.random.sample(["commit", "release"], 2):
            time.sleep(self.random.random() * 0.01)
            worker.run(step)
            if step == "commit":
                self.acknowledged.add(receipt)
                self.commits[order] += 1

    def work(self, worker):
        while not self.is_over:
            try:
                self.pay(worker)
            except Lost:
                self.counts["lost leases"] += 1
                worker.roll_back()
            except DatabaseError as error:
                assert error.sqlstate.startswith(SESSION_ENDED), f"{worker.name}: {error}"
                self.counts["ended sessions"] += 1
                worker.roll_back()
            self.holding.pop(worker, None)

    def wait_for(self, condition, description):
        """Fails early if a worker's thread has failed."""
        return wait_for(lambda: any(it.result() for it in self.working if it.done()) or condition(), description, pause=0.002)

    def pause_a_holder(self, order):
        """The holder stays paused until two later payments have committed. So a successor that waits for it fails the test."""
        worker = self.wait_for(lambda: next((it for it, held in list(self.holding.items()) if held == order), None), "a holder")
        time.sleep(self.random.random() * 0.015)
        with self.lock:
            if worker in self.paused:
                return
            self.paused.add(worker)
        worker.send_signal(signal.SIGSTOP)
        try:
            commits = self.commits[order]
            self.wait_for(lambda: self.commits[order] > commits + 2, f"a successor of {worker.name}")
        finally:
            worker.send_signal(signal.SIGCONT)
            self.paused.remove(worker)
        self.counts["pauses"] += 1

    def run(self, is_enough):
        deadline = time.monotonic() + 5 * TIMEOUT
        with ThreadPoolExecutor(len(self.workers) + len(SHARED_ORDERS)) as threads:
            self.working = [threads.submit(self.work, worker) for worker in self.workers]

            def pause_holders(order):
                while not (self.is_over or is_enough()):
                    assert time.monotonic() < deadline, self.counts
                    self.pause_a_holder(order)

            pausing = [threads.submit(pause_holders, order) for order in SHARED_ORDERS]
            try:
                wait(pausing)
                for thread in pausing:
                    thread.result()
            finally:
                self.is_over = True
                for thread in self.working:
                    thread.result()

    def lost_updates(self):
        """The orders whose count differs from their receipts."""
        return self.database.sql("select id from orders as o where paid <> (select count(*) from receipts where of_order = o.id)")


def start_service(database, port, variants, is_pooled=False):
    seed, cluster = random.SystemRandom().randrange(10**9), Cluster(database.directory, size=1)
    print(f"seed {seed}")
    return Service(database, [Application(cluster, it, port, f"worker-{at}", is_pooled) for at, it in enumerate(variants)], seed)


@pytest.mark.parametrize("is_pooled", [pytest.param(False, id="direct", marks=pytest.mark.long), pytest.param(True, id="pgbouncer")])
def test_paused_workers_lose_no_update_and_block_no_successor_and_the_marks_are_pruned(directory, long, is_pooled):
    database = start_application_database(directory)
    with pooler(database, "pool_mode = transaction", "ignore_startup_parameters = extra_float_digits", user="app") as pool:
        variants = VARIANTS if long else ["psycopg", "asyncpg", "jdbc", "node-pg", "lib-pq", "tokio-postgres"]
        service = start_service(database, Relay(pool if is_pooled else database).port, variants, is_pooled)
        least = collections.Counter({"ended sessions": 40, "lost leases": 10, "new orders": 500} if long else {"ended sessions": 3, "new orders": 60})
        service.run(lambda: service.counts >= least)
    print(service.counts)
    assert service.lost_updates() == []
    assert service.acknowledged <= {id for (id,) in database.sql("select id from receipts")}
    [(rows,)] = database.sql("select (select count(*) from leasehold.mark) + (select count(*) from leasehold.prefix_floor)")
    [(marks,)] = database.sql("select count(*) from leasehold.mark")
    assert marks < service.counts["new orders"] / 2 and rows < 150, (marks, rows, service.counts)


@pytest.mark.long
def test_the_same_service_loses_updates_if_the_fence_ignores_the_token(directory):
    database = start_application_database(directory)
    only_timeout = "nullif(set_config('idle_in_transaction_session_timeout', '1s', true), '1s')"
    database.sql(f"create or replace function leasehold.fence_leases(leases text) returns text return {only_timeout}")
    service = start_service(database, Relay(database).port, 4 * ["psycopg"])
    service.run(service.lost_updates)
    assert service.lost_updates()
