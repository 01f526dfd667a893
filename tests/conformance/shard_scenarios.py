"""The scenarios for shards over workers. Workers share a driver unless a fault must hit only one of them.

The default ttl is an hour, so no expiry can hide a missing release. A lock-delay of an hour shows an abandoned shard.
"""

from cluster import RULES, WAIT_TIMEOUT, replace_file, wait_for
from driver import HOUR, TTL, expect
from group import Group
from relay import RESPONSES
from scenarios import scenario


def force_release(testbed, resource, token):
    expect(testbed.cluster.call("Release", resource=resource, token=str(token)).get("wasHeld"), f"{token} had ended")


@scenario(36)
def a_worker_in_a_crash_loop_keeps_no_shard_from_the_healthy_workers(testbed):
    group, driver = Group(testbed, "orders", 6, ttl=TTL), testbed.start_driver()
    a, b = group.start(driver, "a"), group.start(driver, "b")
    group.wait_for_shares({a: 3, b: 3})
    # The rival simulates the first process of the crashing worker, because the rival's lease can have a short ttl.
    testbed.cluster.acquire("orders/workers/crasher", ttl=1)
    crasher = group.start(testbed.start_driver(), "crasher")
    group.wait_for_shares({a: 2, b: 2, crasher: 2})
    starts = len(group.work())
    crasher.kill()
    group.wait_for_shares({a: 3, b: 3})

    crasher = group.start(driver, "crasher")
    group.wait_for_shares({a: 2, b: 2, crasher: 2}, WAIT_TIMEOUT + 4 * TTL / 1000)
    waited = crasher.work()[0].started_at - crasher.request.sent_at
    expect(waited > 3.9 * TTL / 1000, "a worker in a crash loop has got shards before four ttls")
    group.expect_starts(starts + 4)


@scenario(37, settings="[limits]\nwatches_max = 1\n")
def a_second_worker_with_the_same_name_warns_and_takes_over_only_after_a_crash(testbed):
    group, driver = Group(testbed, "orders", 2), testbed.start_driver()
    # The observer takes the node's only watch, so the workers must fall back to polling.
    driver.send("observe", resource="orders#0").succeeds()
    wait_for(lambda: driver.leaders, "the observer's start")
    first = group.start(testbed.start_driver(), "twin", ttl=TTL)
    group.wait_for_shares({first: 2})
    second = group.start(driver, "twin", ttl=TTL)
    second.wait_for_warning("twin")
    second.leave().succeeds()
    expect(testbed.cluster.count(first.resource, "queueLength") == 0, "the worker has left, but its claim still waits")

    successor = group.start(driver, "twin")
    testbed.wait_for_count(first.resource, "queueLength", 1)
    first.kill()
    group.wait_for_shares({successor: 2})
    group.expect_starts(4)


@scenario(38)
def a_worker_with_another_count_fails_and_takes_and_moves_nothing(testbed):
    cluster, driver, group = testbed.cluster, testbed.start_driver(), Group(testbed, "orders", 13)

    def expect_refusal(worker, other):
        wait_for(lambda: worker.request.answer or worker.work(), "the refusal of another count")
        expect(not worker.work(), "a worker with another count has taken a shard")
        for words in "13", "17", other:
            worker.request.fails("BAD_FIELD", naming=words)

    for resource, fields in [("orders", {"kind": "LEASE_KIND_SLOT", "slots": 17}), ("orders/workers/the-rival", {"note": "shards=17 unknown-word"})]:
        other, token = cluster.acquire(resource, **fields), cluster.call("List")["nextFencingToken"]
        expect_refusal(group.start(driver, "a"), "the-rival")
        expect(cluster.call("List")["nextFencingToken"] == token, "a worker with another count has joined")
        cluster.release(other)

    # The conflicting shard count appears after the first check. A lease without a shard count does not belong to a worker.
    obstacle, late = cluster.acquire("orders/workers/late"), group.start(driver, "late", slots=17)
    testbed.wait_for_count(late.resource, "queueLength", 1)
    elder = group.start(driver, "elder")
    group.wait_for_shares({elder: 13})
    cluster.release(obstacle)
    expect_refusal(late, "elder")
    expect(not cluster.token(late.resource), "the refused worker still has its lease")

    # The watch shows this join after the refused one.
    group.wait_for_shares({elder: 12, group.start(driver, "small", at_most=1): 1})
    group.expect_starts(14)


@scenario(39, has_store=True)
def work_saves_after_notice_and_callers_find_the_next_owner(testbed):
    group = Group(testbed, "orders", 2, work="count", lock_delay=HOUR)
    driver = testbed.start_driver()

    def expect_owner(worker):
        [token] = [work.token for work in worker.running() if work.shard == 1]
        lease, note = testbed.cluster.get("orders#1").get("lease", {}), worker.request.fields["note"]
        found = [lease.get(field) for field in ("token", "holder", "note")]
        expect(found == [str(token), worker.name, note], f"Get must name {worker.name}, but got {lease}")
        wait_for(lambda: driver.leaders[-1:] == [(token, note)], f"the observer to yield {note}")

    a = group.start(driver, "a", note="host-a")
    group.wait_for_shares({a: 2})
    driver.send("observe", resource="orders#1").succeeds()
    expect_owner(a)
    b = group.start(driver, "b", note="host-b")
    group.wait_for_shares({a: 1, b: 1})
    a.leave().succeeds()
    group.wait_for_shares({b: 2})
    expect_owner(b)
    b.leave().succeeds()
    expect(not testbed.cluster.call("List").get("resources"), "the workers have left, but a claim or lock-delay remains")
    expect(all(work.has_saved for work in group.work()), "work could not save after its notice")
    wait_for(lambda: driver.leaders[-1] == (0, None), "the observer to yield no owner")
    # The observer may also see a grant that a worker has released unused.
    others = {work.token for work in group.work() if work.shard != 1}
    expect(not any(token in others for token, _ in driver.leaders), f"the observer follows another slot: {driver.leaders}")


@scenario(40)
def a_shard_whose_work_hangs_is_never_released(testbed):
    group, driver = Group(testbed, "orders", 2), testbed.start_driver()
    stuck = group.start(driver, "stuck", work="hang", ttl=TTL)
    group.wait_for_shares({stuck: 2})
    other = group.start(driver, "other")
    wait_for(lambda: any(work.is_hanging for work in stuck.work()), "notice for a shard")
    request = stuck.leave()
    testbed.wait_for_count("orders", "queueLength", 2)
    testbed.wait_for_ttl(TTL * 3 // 2)
    expect(not other.work() and not request.answer, "a shard was released while its work ran")
    stuck.wait_for_warning("notice")
    for work in stuck.work():
        force_release(testbed, "orders", work.token)
    request.succeeds()
    group.wait_for_shares({other: 2})


@scenario(41)
def work_that_fails_or_returns_unasked_backs_off_and_is_abandoned(testbed):
    driver = testbed.start_driver()
    for kind in "fail", "return":
        Group(testbed, f"{kind}-delayed", 1, work=kind, lock_delay=HOUR).start(driver, "a")
        worker = Group(testbed, kind, 1, work=kind).start(driver, "a")
        wait_for(lambda: len(worker.work()) >= 3, "the third attempt")
        # This check cannot fail on a busy machine, because load only makes the time longer.
        expect(worker.work()[2].started_at - worker.request.sent_at > 2.9, "the backoffs must be 1 s and then 2 s")
        wait_for(lambda: testbed.cluster.token(f"{kind}#0"), "a lease that is kept during its backoff")
        worker.leave().succeeds()
        testbed.wait_for_count(f"{kind}-delayed", "lockDelayCount", 1)


@scenario(42)
def a_cancelled_claim_that_was_just_granted_starts_no_work(testbed):
    group = Group(testbed, "orders", 1, lock_delay=HOUR)
    held = testbed.cluster.acquire("orders", kind="LEASE_KIND_SLOT", slots=1)
    worker = group.start(testbed.start_driver(), "a")
    testbed.wait_for_count("orders", "queueLength", 1)
    testbed.hold(RESPONSES)
    testbed.cluster.release(held)
    testbed.wait_for_holder("orders#0")
    wait_for(testbed.withheld, "the grant in the relay")
    request = worker.leave()
    testbed.wait_for_count(worker.resource, "holderCount", 0)
    testbed.resume()
    request.succeeds()
    expect(not testbed.cluster.call("List").get("resources"), "the worker has left, but a claim or lock-delay remains")
    group.expect_starts(0)


@scenario(43)
def a_worker_keeps_its_shards_if_its_watch_breaks_and_joins_again_if_it_loses_its_lease(testbed):
    group, direct = Group(testbed, "orders", 4), testbed.start_driver(ENDPOINTS=testbed.cluster.addresses[0])
    a = group.start(testbed.start_driver(), "a")
    group.wait_for_shares({a: 4})

    # The join event is lost when the watch breaks.
    testbed.hold(RESPONSES)
    b = group.start(direct, "b", ttl=TTL)
    testbed.wait_for_count("orders", "queueLength", 2)
    wait_for(testbed.withheld, "the event in the relay")
    testbed.reset()
    group.wait_for_shares({a: 2, b: 2})
    group.expect_starts(6)

    obstacle = testbed.rival.enqueue(b.resource)
    force_release(testbed, b.resource, testbed.cluster.token(b.resource))
    group.wait_for_shares({a: 4, b: 0})
    testbed.cluster.release(obstacle.result())
    group.wait_for_shares({a: 2, b: 2})


@scenario(44, is_secure=True)
def workers_need_exactly_the_documented_permissions_and_keep_to_at_most(testbed):
    certs, group = testbed.cluster.certs, Group(testbed, "orders", 7)
    driver = testbed.start_driver(CA=certs / "ca.pem", CERT=certs / "worker.pem", KEY=certs / "worker.key")
    for name in "abcd":
        Group(testbed, name, 1).start(driver, "denied").request.fails("NOT_ALLOWED")
    expect(not testbed.cluster.tokens(), "a worker has failed, but still has a lease")

    small = group.start(driver, "small", at_most=2)
    group.wait_for_shares({small: 2})
    large = group.start(driver, "large")
    group.wait_for_shares({small: 2, large: 5})
    small.leave().succeeds()
    group.wait_for_shares({large: 7})
    group.expect_starts(9)


@scenario(45)
def a_healthy_worker_takes_the_share_of_one_whose_work_always_fails(testbed):
    group, driver = Group(testbed, "orders", 4), testbed.start_driver()
    healthy = group.start(driver, "healthy")
    group.wait_for_shares({healthy: 4})
    broken = group.start(driver, "broken", work="fail")
    wait_for(lambda: len(healthy.work()) == 6, "the healthy worker to take over")
    group.wait_for_shares({healthy: 4, broken: 0})
    expect(testbed.cluster.get(broken.resource)["lease"]["note"] == "shards=4 capacity=0", "the note must have the capacity")
    expect(driver.stats()["ready_workers"] == 1, "a worker whose work always fails must not be ready")
    attempts = len(broken.work())
    wait_for(lambda: len(broken.work()) > attempts, "the broken worker's next attempt", WAIT_TIMEOUT + 30)


@scenario(46)
def a_worker_with_a_full_quota_offers_its_share_to_the_others_and_keeps_trying(testbed):
    cluster, group = testbed.cluster, Group(testbed, "orders", 4)
    cluster.run("cluster", "set", "claims_per_client_max", "3")
    worker = group.start(testbed.start_driver(), "a")
    group.wait_for_shares({worker: 2})
    wait_for(lambda: cluster.get(worker.resource)["lease"]["note"] == "shards=4 capacity=2", "the lower capacity")
    cluster.run("cluster", "set", "claims_per_client_max", "5")
    group.wait_for_shares({worker: 4})


@scenario(48)
def a_revoked_shard_or_worker_stops_and_starts_again_with_a_new_token(testbed):
    group = Group(testbed, "orders", 2, ttl=TTL, lock_delay=HOUR)
    worker = group.start(testbed.start_driver(), "a")
    group.wait_for_shares({worker: 2})
    for resource, starts in [("orders", 3), (worker.resource, 5)]:
        testbed.revoke(resource, testbed.cluster.token(resource))
        wait_for(lambda: len(worker.work()) >= starts, "new work")
        group.wait_for_shares({worker: 2})
        group.expect_starts(starts)


def wait_for_stats(driver, **fields):
    wait_for(lambda: fields.items() <= driver.stats().items(), f"the stats {fields}")


@scenario(62)
def work_that_ignores_its_notice_loses_its_shard_after_the_stop_timeout(testbed):
    group, driver = Group(testbed, "orders", 2), testbed.start_driver()
    stuck = group.start(testbed.start_driver(), "stuck", work="hang", ttl=TTL, stop_timeout=1_000)
    group.wait_for_shares({stuck: 2})
    other = group.start(driver, "other")
    wait_for_stats(stuck.driver, running_shards=1, idle_shards=1)
    group.wait_for_shares({stuck: 1, other: 1})
    stuck.wait_for_warning("has not stopped within")
    wait_for_stats(stuck.driver, running_shards=1, idle_shards=0, losses=1)
    group.expect_starts(3)


@scenario(63, is_secure=True)
def a_worker_that_loses_its_permissions_keeps_its_shards_and_leaves_the_rest_to_the_others(testbed):
    cluster, group = testbed.cluster, Group(testbed, "orders", 6)
    tls = lambda name: {"CA": cluster.certs / "ca.pem", "CERT": cluster.certs / f"{name}.pem", "KEY": cluster.certs / f"{name}.key"}
    denied, driver = group.start(testbed.start_driver(**tls("worker")), "denied"), testbed.start_driver(**tls("operator"))
    stays, leaves = group.start(driver, "stays"), group.start(driver, "leaves")
    group.wait_for_shares({denied: 2, stays: 2, leaves: 2})
    starts = len(group.work())

    [access] = cluster.access.values()
    replace_file(access, RULES.replace('"orders", "orders/workers/", ', ""))
    wait_for(lambda: not cluster.token(denied.resource), "the worker to release its own lease")
    wait_for_stats(denied.driver, running_shards=2, ready_workers=0)
    leaves.leave().succeeds()
    group.wait_for_shares({denied: 2, stays: 4})
    replace_file(access, RULES)
    group.wait_for_shares({denied: 3, stays: 3})
    group.expect_starts(starts + 3)


@scenario(64)
def shards_without_an_owner_are_reported_until_a_worker_takes_them(testbed):
    group, driver = Group(testbed, "orders", 5), testbed.start_driver()
    wait_for_stats(driver, running_shards=0, idle_shards=0, unowned_shards=0, ready_workers=0)
    small = group.start(driver, "small", at_most=2)
    wait_for_stats(driver, running_shards=2, idle_shards=0, unowned_shards=3, ready_workers=1)
    small.wait_for_warning("have no owner")
    large = group.start(driver, "large")
    wait_for_stats(driver, running_shards=5, unowned_shards=0, ready_workers=2)
    for worker in small, large:
        worker.leave().succeeds()
    wait_for_stats(driver, running_shards=0, unowned_shards=0, ready_workers=0)
