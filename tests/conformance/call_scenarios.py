"""The scenarios for what a call tells the application: `close`, the client's own claims, and deadlines."""

import base64
import time

from cluster import wait_for
from driver import FOREVER, HOUR, SHORT_TIMEOUT, TTL, expect
from group import Group
from relay import CONTROL, REQUESTS, RESPONSES
from report_scenarios import LOSS, NOTICE, expect_logged, log_lines
from scenarios import request_id_in, scenario

# A call may end this long after its deadline: a second by the rules, and the rest for a busy machine.
LATENESS_MAX = 3_500


@scenario(73, has_store=True)
def close_gives_notice_and_the_lease_is_renewed_until_the_work_ends_it(testbed):
    driver = testbed.start_driver()
    working = driver.acquire("working", lock_delay=HOUR)
    forgotten, limited = driver.acquire("forgotten", HOUR), driver.acquire("limited", HOUR, max_hold=2 * HOUR)
    if testbed.has_shards:
        groups = [Group(testbed, work, 1, work=work) for work in ("hold", "hang")]
        stopping, hanging = workers = [group.start(driver, "a") for group in groups]
        for group, worker in zip(groups, workers, strict=True):
            group.wait_for_shares({worker: 1})

    driver.send("close").succeeds()
    for lease in working, forgotten, limited:
        expect(lease.wait_for_notice() > 0, f"`close` has ended {lease.resource!r}")
    driver.start_acquire("new").fails("CLOSED")
    testbed.stays_held(TTL, working)
    working.increments_to(1)
    working.send("release").succeeds()
    testbed.rival.acquire("working", wait=0)
    if testbed.has_shards:
        stopping.request.fails("CLOSED")
        testbed.wait_for_count("hold", "holderCount", 0)
        testbed.wait_for_count(hanging.resource, "holderCount", 0)
        expect(hanging.work()[0].is_hanging and testbed.cluster.count("hang", "holderCount"), "a shard must stay held until its work has stopped")

    # Both renewals are due. Without max_hold, the renewals have stopped two minutes after `close`.
    driver.suspend(HOUR // 2)
    wait_for(lambda: (limited.check() or 0) > HOUR * 0.8, "a renewal before max_hold")
    driver.suspend(HOUR // 2)
    forgotten.wait_for_loss()
    wait_for(lambda: log_lines(driver, LOSS, forgotten.resource, forgotten.token), "the log line of the loss")
    expect_logged(driver, forgotten.resource, forgotten.token, [NOTICE, LOSS])
    limited.send("abandon").succeeds()
    expect(not testbed.cluster.token("limited"), "`abandon` has not ended the lease after `close`")


@scenario(74)
def the_lock_delay_of_an_unused_grant_is_an_outage_until_another_client_holds_the_resource(testbed):
    cluster, driver = testbed.cluster, testbed.connected_driver()
    # The grant's response arrives after the lease has expired, or never. A cancelled acquire does not even learn that it had a grant.
    for resource, end in ("late", testbed.resume), ("lost", testbed.reset), ("cancelled", testbed.reset):
        testbed.hold(RESPONSES)
        request = driver.start_acquire(resource, 1_000, hold_at_least=HOUR)
        wait_for(lambda: cluster.token(resource) or cluster.count(resource, "lockDelayCount"), "the grant")
        testbed.hold(REQUESTS, RESPONSES)
        testbed.wait_for_count(resource, "lockDelayCount", 1)
        if resource == "cancelled":
            driver.send("cancel", of=request.id).succeeds()
            request.wait()
        end()
        request.fails("CANCELLED" if resource == "cancelled" else "UNAVAILABLE")
        driver.start_acquire(resource).fails("UNAVAILABLE", naming="this client")
        driver.start_acquire(resource, wait=100).fails("UNAVAILABLE", naming="this client")

    cluster.run("force-release", "lost", "--token", cluster.get("lost")["lockDelays"][0]["token"], "--reason", "a test", "--work-stopped")
    later = cluster.acquire("lost", lockDelay="3600s")
    driver.start_acquire("lost").fails("HELD")
    cluster.call("Cancel", requestId=later["requestId"])
    driver.start_acquire("lost").fails("IN_LOCK_DELAY")
    testbed.stays_held(0, driver.acquire("other", HOUR))


@scenario(75)
def a_pending_cancel_is_waited_for_and_is_an_outage_without_its_confirmation(testbed):
    driver, recording = testbed.connected_driver(timeout=SHORT_TIMEOUT), testbed.record_until("job")
    # A shared lease can be ended only by its request id, which the relay looks for.
    lease, dropped = driver.acquire("job", HOUR, shared=True), []
    testbed.stays_held(0, lease)
    request_id = request_id_in(recording())

    def drop_cancel(connection, data):
        if request_id in data or base64.b64encode(request_id) in data:
            connection.reset()
            dropped.append(data)

    testbed.cluster.relays[0].on_request = drop_cancel
    release = lease.send("release")
    wait_for(lambda: dropped, "the Cancel")
    driver.start_acquire("job", HOUR).fails("UNAVAILABLE")
    release.fails("UNAVAILABLE")

    # The release has given up, but its Cancel is still pending. It gets through during a later acquire.
    request, count = driver.start_acquire("job", HOUR), len(dropped)
    wait_for(lambda: len(dropped) > count, "the next Cancel")
    testbed.cluster.relays[0].on_request = lambda connection, data: None
    if "error" in request.wait():
        request.fails("UNAVAILABLE")
        request = driver.start_acquire("job", HOUR)
    testbed.stays_held(0, request.lease())


def expect_duration(request, limit):
    duration = (request.answered_at - request.sent_at) * 1000
    expect(duration < limit + LATENESS_MAX, f"{request.fields} must end within {limit} ms, but took {duration:.0f} ms")


def fall_silent_at(relay, resource):
    """From the first request with this resource on, the relay delivers nothing."""
    relay.on_request = lambda _, data: resource.encode() in data and relay.hold(REQUESTS, RESPONSES, CONTROL)


@scenario(76)
def one_deadline_covers_all_steps_of_a_call(testbed):
    timeout, (slow, failing) = 6_000, (testbed.start_relay(testbed.cluster.addresses[0]) for _ in range(2))
    # The node's advertised address is no way around these relays.
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    new, driver = testbed.start_driver(timeout=timeout, ENDPOINTS=slow.address), testbed.connected_driver(timeout=timeout, ENDPOINTS=failing.address)
    expired = [driver.acquire(f"expired/{number}", HOUR) for number in range(2)]
    testbed.stays_held(0, *expired)
    # This set has its first lease when the node falls silent, so that lease's Cancel gets no response.
    rival = testbed.cluster.acquire("queued/b")
    queued = driver.send("acquire_all", resources=["queued/a", "queued/b"], ttl=2 * HOUR, wait=timeout)
    testbed.wait_for_count("queued/b", "queueLength", 1)

    # The survey of a new client takes most of the time, and its Acquire gets no response.
    slow.hold(RESPONSES)
    fall_silent_at(slow, "first")
    first = new.start_acquire("first", HOUR)
    # The claims of this set get no response.
    fall_silent_at(failing, "set/b")
    both = driver.send("acquire_all", resources=["set/a", "set/b"], ttl=2 * HOUR, wait=0)
    wait_for(lambda: failing.held, "the Acquire of the second resource")
    listing, cancelled = driver.send("list", prefix="set/"), driver.start_acquire("cancelled", wait=FOREVER)
    time.sleep(max(first.sent_at + 0.7 * timeout / 1000 - time.monotonic(), 0))
    if slow.held == (RESPONSES,):
        slow.hold()
    for request in first, both, listing:
        request.fails("UNAVAILABLE")
        expect_duration(request, timeout)
    queued.fails("UNAVAILABLE")
    expect_duration(queued, 2 * timeout)

    # These calls do not wait for the cluster at all.
    cancel = driver.send("cancel", of=cancelled.id)
    cancelled.fails("CANCELLED")
    expect((cancelled.answered_at - cancel.sent_at) * 1000 < LATENESS_MAX, "a cancelled acquire has waited for the cluster")
    driver.suspend(HOUR)
    for request in expired[0].send("release"), expired[1].send("abandon"):
        request.fails("LOST")
        expect_duration(request, 0)
    failing.reset()
    failing.hold()
    testbed.wait_for_count("queued/b", "queueLength", 0)
    testbed.cluster.release(rival)
    wait_for(lambda: not testbed.cluster.tokens().keys() - {"first"}, "the Cancels in the background")


@scenario(77)
def a_caller_that_waits_for_its_own_lease_is_told_so(testbed):
    driver = testbed.connected_driver(timeout=SHORT_TIMEOUT)
    slot, own = driver.acquire("pool", HOUR, slots=1), driver.acquire("own-lease", HOUR)
    next_slot = driver.start_acquire("pool", wait=FOREVER, slots=1)
    testbed.wait_for_count("pool", "queueLength", 1)
    waiter, nested = driver.start_acquire("own-lease", wait=FOREVER), driver.send("nest", resource="nested-lease", ttl=HOUR)
    for resource in "own-lease", "nested-lease":
        wait_for(lambda: driver.warnings("not reentrant", resource), f"a warning that {resource!r} is not reentrant")
    # Only a library that cannot know its caller may keep the nested call waiting.
    if not testbed.cluster.count("nested-lease", "queueLength"):
        nested.fails(naming="not reentrant")
        expect(nested.answer["error"] in ("HELD", "WAIT_OVER"), f"the nested call must be refused, but got {nested.answer}")

    # The waiters may be other tasks, so they are served.
    testbed.stays_held(0, own)
    for lease, request in (own, waiter), (slot, next_slot):
        lease.send("release").succeeds()
        request.lease()
    expect(len(driver.warnings("not reentrant")) == 2, f"expected one warning for each lease, and none for the slot: {driver.warnings()}")
