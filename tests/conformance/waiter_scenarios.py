"""The scenarios for a waiter's place in the queue. With a ttl of an hour, a waiting claim expires 30 s after its last renewal."""

import time

from cluster import WAIT_TIMEOUT, wait_for
from driver import FOREVER, HOUR, SHORT_TIMEOUT, TTL, expect
from relay import CONTROL, REQUESTS, RESPONSES, connect
from scenarios import scenario, wait_behind_rival
from testbed import PAUSE

# Seconds for an immediate reaction. A client that does not react sends its next renewal or poll only after 10 s.
REACTION_TIMEOUT = 7


@scenario(49)
def a_killed_waiter_is_skipped_before_its_claim_expires(testbed):
    dead, successor = testbed.start_driver(), testbed.start_driver()
    held = [wait_behind_rival(testbed, dead, resource, HOUR)[0] for resource in ("queued", "free")]
    request = successor.start_acquire("queued", HOUR, wait=HOUR)
    testbed.wait_for_queue("queued", "connected", "connected")
    testbed.kill(dead)
    testbed.wait_for_queue("queued", "disconnected", "connected")
    testbed.wait_for_queue("free", "disconnected")
    for lease in held:
        testbed.cluster.release(lease)
    testbed.stays_held(0, request.lease(), successor.acquire("free", HOUR))
    for resource in "queued", "free":
        expect(testbed.cluster.queue(resource) == ["disconnected"], f"{resource!r} was granted only after the dead claim had ended")


@scenario(50)
def a_waiter_keeps_its_position_through_a_reset_and_a_silent_network(testbed):
    events, recording = testbed.cluster.watch("standby"), testbed.record_until("standby")
    wait_behind_rival(testbed, testbed.start_driver(), "standby", HOUR)
    testbed.rival.enqueue("standby")

    # The node marks the claim when the connection of a late duplicate closes. The client's own connection stays open.
    def is_marked_by_duplicate():
        with connect(testbed.cluster.addresses[0]) as node:
            node.sendall(recording())
            time.sleep(PAUSE)
        return "DISCONNECTED" in events

    wait_for(is_marked_by_duplicate, "the event DISCONNECTED")
    wait_for(lambda: "RECONNECTED" in events, "the client to clear the mark at once", REACTION_TIMEOUT)

    testbed.reset(REQUESTS)
    testbed.wait_for_queue("standby", "disconnected", "rival")
    testbed.resume()
    testbed.wait_for_queue("standby", "connected", "rival")

    # Both sides notice this fault only through their timeouts.
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    testbed.wait_for_queue("standby", "disconnected", "rival")
    testbed.resume()
    testbed.wait_for_queue("standby", "connected", "rival")
    testbed.stays_held(0, testbed.drivers[0].acquire("other", HOUR))


@scenario(51)
def a_waiter_that_is_disconnected_at_its_turn_is_served_at_the_next(testbed):
    driver = testbed.start_driver()
    (first, busy), (only, free) = (wait_behind_rival(testbed, driver, resource, HOUR) for resource in ("busy", "free"))
    second, third = testbed.rival.enqueue("busy"), testbed.rival.enqueue("busy")
    testbed.reset(REQUESTS)
    testbed.wait_for_queue("busy", "disconnected", "rival", "rival")
    testbed.wait_for_queue("free", "disconnected")
    testbed.cluster.release(first)
    testbed.cluster.release(only)
    second.result(WAIT_TIMEOUT)
    expect(not testbed.cluster.token("free"), "a disconnected waiter has got a grant")

    testbed.resume()
    token = testbed.wait_for_holder("free")
    free.wait(REACTION_TIMEOUT)
    expect(free.lease().token == token, "the waiter has not used its grant")
    testbed.wait_for_queue("busy", "connected", "rival")
    testbed.cluster.release(second.result())
    wait_for(lambda: busy.answer or third.done(), "the next grant")
    expect(not third.done(), "the rival has overtaken the waiter twice")
    testbed.stays_held(0, busy.lease())


# One client gets half of the limit. The limit does not apply to a client that waits on a session.
@scenario(72, settings="[limits]\nwaiting_calls_max = 4\n")
def waiters_keep_their_order_at_the_limit_of_waiting_calls_and_a_new_one_fails(testbed):
    driver = testbed.connected_driver(timeout=SHORT_TIMEOUT)
    held, first = wait_behind_rival(testbed, driver, "a")
    second = driver.start_acquire("a", wait=FOREVER)
    testbed.wait_for_count("a", "queueLength", 2)

    def polls_fit():
        end = time.monotonic() + TTL / 3 / 1000 + PAUSE
        while testbed.cluster.usage("waiting_calls_max") <= 2:
            if time.monotonic() > end:
                return True
            time.sleep(0.05)
        return False

    # A slow node can make a waiter open a second call, so one round of polls that fits is enough.
    wait_for(polls_fit, "two waiters to fit into two waiting calls")
    third = driver.start_acquire("a", wait=FOREVER)
    wait_for(lambda: third.answer or testbed.cluster.count("a", "queueLength") == 3, "the third waiter's error, or its claim")
    if third.answer:
        third.fails("QUEUE_FULL")
    testbed.cluster.release(held)
    for request in first, second:
        lease = request.lease()
        testbed.stays_held(0, lease)
        lease.send("release").succeeds()
