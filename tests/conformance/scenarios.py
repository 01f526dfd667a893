"""The scenarios. Each has a cluster of its own, with one node unless it needs more. Durations are milliseconds.

A fault is proven by its effect: the scenario waits until the cluster or a relay shows it.
"""

import base64
import re
import signal
import time
from collections.abc import Callable
from typing import NamedTuple

import testkit
from cluster import BEARER_TOKEN, WAIT_TIMEOUT, wait_for
from driver import FOREVER, HOUR, TTL, expect
from relay import CONTROL, REQUESTS, RESPONSES


class Scenario(NamedTuple):
    """`run` takes the testbed, and may return figures. A generated sequence has its seed in place of the number, such as "seed 7"."""

    number: int | str
    run: Callable
    runs_alone: bool
    cluster: dict


SCENARIOS = []


def scenario(number, runs_alone=False, **cluster):
    return lambda run: SCENARIOS.append(Scenario(number, run, runs_alone, cluster))


def acquire_many(driver, count, ttl):
    requests = driver.send_many(lambda number: driver.start_acquire(f"many/{number}", ttl), range(count))
    return [request.lease() for request in requests]


def expect_all_held(testbed, driver, leases):
    checks = driver.send_many(lambda lease: lease.send("check"), leases)
    lost = sum(lease.check(check) is None for lease, check in zip(leases, checks, strict=True))
    expect(not lost and not driver.lost_at, f"{max(lost, len(driver.lost_at))} of {len(leases)} leases are lost")
    tokens = {lease.resource: lease.token for lease in leases}
    expect(testbed.cluster.tokens() == tokens, "the cluster has other leases than the library")


def acquire_with_held_response(testbed, driver, resource, ttl, **options):
    """Returns the acquire and its token, once the cluster has granted it."""
    withheld = testbed.withheld()
    testbed.hold(RESPONSES)
    request = driver.start_acquire(resource, ttl, **options)
    token = testbed.wait_for_holder(resource)
    wait_for(lambda: testbed.withheld() > withheld, "the grant's answer in the relay")
    return request, token


def wait_behind_rival(testbed, driver, resource, ttl=TTL, wait=FOREVER):
    """Returns the rival's lease and the driver's acquire, once it is queued."""
    held = testbed.rival.acquire(resource)
    request = driver.start_acquire(resource, ttl, wait)
    testbed.wait_for_count(resource, "queueLength", 1)
    return held, request


def request_id_in(recording):
    """The request id of the last Acquire in a connection's recording, which has JSON or protobuf."""
    if found := re.findall(rb'"request_?[iI]d": ?"(.+?)"', recording):
        return base64.b64decode(found[-1])
    return re.findall(rb"\x1a\x10(.{16})\x22", recording, re.DOTALL)[-1]


def silence_next_node(testbed):
    """The node that gets the next request stops answering calls, but still answers pings. Returns its relay."""

    def silence(connection):
        connection.relay.hold(REQUESTS, RESPONSES)
        return connection.relay

    return testbed.on_next_request(silence)()


def kill_leader(testbed):
    """Waits for the next leader, and returns the killed node."""
    leader = wait_for(testbed.cluster.leader, "a leader")
    killed = next(node for node in testbed.cluster.nodes if node.address == leader)
    killed.stop(signal.SIGKILL)
    wait_for(testbed.cluster.leader, "another leader")
    return killed


def expect_early_loss(lease):
    """The client must learn of the lease loss from its next renewal, which is due after a third of the ttl."""
    left = (lease.promised - lease.wait_for_loss()) * 1000
    expect(left > lease.remaining - lease.ttl / 2, f"the loss was reported late, with {left:.0f} of {lease.ttl} ms left")


@scenario(1)
def tokens_grow_and_a_second_release_ends_no_other_lease(testbed):
    driver = testbed.start_driver()
    first = driver.acquire("a", HOUR)
    expect((first.answer["fenced_as"], first.answer["slot"]) == ("a", None), f"wrong lease: {first.answer}")
    expect(first.token == testbed.cluster.token("a"), "the cluster has another token than the library")
    driver.start_acquire("a").fails("HELD")
    testbed.stays_held(0, first)
    first.send("release").succeeds()
    second = testbed.rival.acquire("a", wait=0)
    first.send("release").succeeds()
    driver.start_acquire("a").fails("HELD")
    expect(testbed.cluster.token("a") == int(second["token"]), "the second release has ended the next lease")
    testbed.cluster.release(second)
    expect(first.token < int(second["token"]) < driver.acquire("a").token, "the tokens do not grow")


@scenario(2)
def a_thousand_leases_stay_held_after_their_acquires_are_cancelled(testbed):
    driver, ttl = testbed.start_driver(), 10_000
    leases = acquire_many(driver, 1_000, ttl)
    for request in driver.send_many(lambda lease: lease.send("cancel"), leases):
        request.succeeds()
    testbed.stays_held(3 * ttl, leases[0], leases[-1])
    expect_all_held(testbed, driver, leases)


@scenario(3)
def the_release_of_a_reader_or_a_slot_leaves_the_other(testbed):
    driver = testbed.start_driver()
    readers = [driver.acquire("book", shared=True) for _ in range(2)]
    slots = [driver.acquire("pool", slots=2) for _ in range(2)]
    names = [(lease.answer["fenced_as"], lease.answer["slot"]) for lease in readers + slots]
    expect(names == [("book", None), ("book", None), ("pool#0", 0), ("pool#1", 1)], f"wrong names or slots: {names}")
    driver.start_acquire("pool", slots=2).fails("HELD")
    for first, _ in (readers, slots):
        first.send("release").succeeds()
        expect(testbed.cluster.count(first.resource, "holderCount") == 1, f"{first.resource!r} must have one lease left")
    testbed.stays_held(TTL, readers[1], slots[1])


@scenario(4)
def a_wait_ends_with_wait_over_and_an_empty_queue(testbed):
    driver = testbed.start_driver()
    own = driver.acquire("a", HOUR)
    request = driver.start_acquire("a", wait=3_000)
    request.fails("WAIT_OVER")
    expect(time.monotonic() - request.sent_at > 2.9, "the wait has ended early")
    expect(testbed.cluster.count("a", "queueLength") == 0, "the claim still waits")

    # The refusal is lost, so a retried Acquire gets ENDED.
    testbed.hold(RESPONSES)
    request = driver.start_acquire("a", HOUR, wait=3_000)
    testbed.wait_for_count("a", "queueLength", 1)
    testbed.wait_for_count("a", "queueLength", 0)
    wait_for(testbed.withheld, "an answer in the relay")
    testbed.reset()
    request.fails("WAIT_OVER")
    testbed.stays_held(0, own)


@scenario(5, size=3)
def a_waiter_keeps_its_place_and_stays_connected_for_two_ttls(testbed):
    events = testbed.cluster.watch("a")
    held, request = wait_behind_rival(testbed, testbed.start_driver(), "a")
    behind = testbed.rival.enqueue("a")
    time.sleep(2 * TTL / 1000)
    testbed.cluster.release(held)
    wait_for(lambda: request.answer or behind.done(), "the next grant")
    expect(not behind.done(), "the rival has overtaken the waiter")
    lease = request.lease()
    testbed.stays_held(0, lease)
    lease.send("release").succeeds()
    behind.result(WAIT_TIMEOUT)
    wait_for(lambda: events.count("GRANTED") == 3, "the events of all grants")
    expect("DISCONNECTED" not in events, f"a healthy waiter was marked as disconnected: {events}")


@scenario(6)
def an_acquire_that_is_cancelled_or_times_out_leaves_no_claim(testbed):
    driver = testbed.start_driver()
    _, request = wait_behind_rival(testbed, driver, "queued", HOUR)
    driver.send("cancel", of=request.id).succeeds()
    request.fails("CANCELLED")
    testbed.wait_for_count("queued", "queueLength", 0)

    # The application never gets these leases, so their lock-delays must not apply.
    for resource, error in [("cancelled", "CANCELLED"), ("timed-out", None)]:
        request, _ = acquire_with_held_response(testbed, driver, resource, HOUR, lock_delay=HOUR)
        if error:
            driver.send("cancel", of=request.id).succeeds()
        request.fails(error)
        testbed.reset()
        testbed.wait_for_count(resource, "holderCount", 0)
        expect(testbed.cluster.count(resource, "lockDelayCount") == 0, f"the lock-delay of {resource!r} applies")
        testbed.stays_held(0, driver.acquire(resource, HOUR))


@scenario(7)
def a_reset_neither_doubles_a_claim_nor_lets_it_follow_its_refusal(testbed):
    request, token = acquire_with_held_response(testbed, testbed.connected_driver(), "a", HOUR)
    testbed.reset()
    lease = request.lease()
    expect(lease.token == token, f"the cluster granted token {token}, but the library returned {lease.token}")
    testbed.stays_held(0, lease)

    # The first attempt arrives only after the second one was refused.
    def intercept(connection):
        connection.reset()
        return bytes(connection.recording)

    held, recording = testbed.rival.acquire("late-copy"), testbed.on_next_request(intercept, "late-copy")
    testbed.start_driver().start_acquire("late-copy", HOUR).fails("HELD")
    testbed.cluster.release(held)
    expect(not testbed.replay_acquire(recording(), "late-copy"), "an attempt was granted after the library had reported HELD")


@scenario(8)
def a_grant_that_aged_in_transit_is_renewed_before_it_is_returned(testbed):
    ttl = 30_000
    for resource, duration in [("aged", ttl * 2 // 3), ("expired", ttl * 2)]:
        driver = testbed.connected_driver()
        request, _ = acquire_with_held_response(testbed, driver, resource, ttl, wait=FOREVER)
        driver.suspend(duration)
        testbed.resume()
        lease = request.lease()
        expect(lease.remaining > ttl / 3, f"the lease was returned with {lease.remaining} of {ttl} ms")
        testbed.stays_held(0, lease)


@scenario(9)
def a_waiter_whose_grant_has_expired_gets_a_newer_token(testbed):
    driver = testbed.start_driver()
    # The response with the grant is delayed by a pause, or lost in a connection reset.
    for resource, begin, end in [
        ("paused", driver.pause, lambda: driver.signal(signal.SIGCONT)),
        ("cut-off", lambda: testbed.hold(REQUESTS, RESPONSES), testbed.reset),
    ]:
        held, request = wait_behind_rival(testbed, driver, resource)
        begin()
        testbed.cluster.release(held)
        missed = testbed.wait_for_holder(resource)
        testbed.wait_for_count(resource, "holderCount", 0)
        end()
        lease = request.lease()
        expect(lease.token > missed, f"the library returned the expired token {lease.token}")
        testbed.stays_held(0, lease)
        lease.send("release").succeeds()


@scenario(10)
def a_lease_is_lost_before_its_release_is_answered(testbed):
    lease = testbed.start_driver().acquire("a", HOUR)
    testbed.stays_held(0, lease)
    testbed.hold(RESPONSES)
    release = lease.send("release")
    testbed.rival.acquire("a")
    wait_for(testbed.withheld, "the release's answer in the relay")
    expect(lease.check() is None, "STILL VALID: `check` succeeds while the rival holds the resource")
    testbed.resume()
    release.succeeds()


@scenario(11, size=3)
def a_holder_keeps_its_lease_when_its_node_is_silent(testbed):
    lease = testbed.connected_driver().acquire("a")
    silent = silence_next_node(testbed)
    testbed.stays_held(1.5 * TTL, lease)

    relays = sorted(testbed.cluster.relays, key=lambda relay: relay is not silent)
    testbed.start_driver(ENDPOINTS=",".join(relay.address for relay in relays)).acquire("b")


@scenario(12, size=3)
def a_waiter_gets_its_grant_when_its_node_is_silent(testbed):
    held, request = wait_behind_rival(testbed, testbed.connected_driver(), "a")
    silence_next_node(testbed)
    testbed.cluster.release(held)
    testbed.stays_held(0, request.lease())


@scenario(13, size=3)
def a_loss_is_reported_and_a_late_renewal_does_not_undo_it(testbed):
    driver = testbed.connected_driver()
    lease = driver.acquire("a")
    testbed.stays_held(0, lease)
    testbed.hold(RESPONSES)
    wait_for(testbed.withheld, "a renewal's answer in the relay")
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    lease.wait_for_loss()
    # Deliver only the late response. If it wrongly revived the lease, a refused renewal would hide that bug.
    testbed.hold(REQUESTS)
    for _ in range(20):
        expect(lease.check() is None, "STILL VALID: the lost lease is valid again")
        time.sleep(0.05)
    testbed.resume()
    expect(driver.acquire("a", wait=FOREVER).token > lease.token, "the lost lease was returned again")
    expect(lease.check() is None, "STILL VALID: the lost lease is valid again")


@scenario(14)
def validity_counts_from_before_the_request(testbed):
    # The delay exceeds the margin of a tenth that Java and Node keep, which would otherwise hide a wrong start.
    driver, delay = testbed.connected_driver(), 1_000
    testbed.delay_responses(delay)
    lease = driver.acquire("a")
    taken = testbed.rival.enqueue("a")
    most = max(lease.remaining, testbed.stays_held(TTL, lease))
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    wait_for(lambda: lease.check() is None, "the loss")
    taken.result(WAIT_TIMEOUT)
    expect(most <= TTL - delay, f"{most} of {TTL} ms were left, although each answer took {delay} ms")


@scenario(15, size=3)
def a_holder_keeps_its_lease_when_answers_become_slow(testbed):
    # The delay is above a sixth of the ttl, after which a client asks the next node.
    lease, delay = testbed.connected_driver().acquire("a"), TTL // 4
    testbed.stays_held(TTL / 2, lease)
    testbed.delay_responses(delay)
    testbed.stays_held(TTL, lease)
    most = testbed.stays_held(TTL, lease)
    expect(most <= TTL - delay, f"{most} of {TTL} ms were left, although each answer took {delay} ms")


@scenario(16, size=3)
def a_holder_and_a_waiter_survive_the_death_of_the_leader(testbed):
    driver, ttl = testbed.start_driver(), 10_000
    lease = driver.acquire("a", ttl)
    held, request = wait_behind_rival(testbed, driver, "b", ttl)
    kill_leader(testbed)
    testbed.stays_held(ttl, lease)
    testbed.cluster.release(held)
    testbed.stays_held(0, lease, request.lease())


@scenario(17)
def the_first_check_after_a_long_pause_fails(testbed):
    driver = testbed.start_driver()
    lease = driver.acquire("a")
    testbed.stays_held(0, lease)
    driver.pause()
    testbed.rival.acquire("a")
    check = lease.send("check")
    driver.signal(signal.SIGCONT)
    expect(lease.check(check) is None, "STILL VALID: `check` succeeds while the rival holds the resource")
    lease.wait_for_loss()


@scenario(18)
def a_suspension_counts_for_check_and_for_the_watcher(testbed):
    driver = testbed.start_driver()
    # Repeat the test, because a `check` that ignores the clock can pass if the background timer fires first.
    for number in range(5):
        lease = driver.acquire(f"checked/{number}", HOUR)
        testbed.stays_held(0, lease)
        driver.suspend(HOUR)
        expect(lease.check() is None, "STILL VALID: `check` succeeds after a suspension for a whole ttl")

    lease = driver.acquire("watched", HOUR)
    testbed.stays_held(500, lease)
    driver.suspend(HOUR)
    lease.wait_for_loss()


@scenario(19)
def only_the_release_of_a_valid_lease_skips_the_lock_delay(testbed):
    driver = testbed.start_driver()

    def acquire(resource):
        lease = driver.acquire(resource, HOUR, lock_delay=HOUR)
        testbed.stays_held(0, lease)
        return lease

    acquire("released").send("release").succeeds()
    acquire("abandoned").send("abandon").succeeds()
    driver.start_acquire("abandoned").fails("IN_LOCK_DELAY")
    lease = acquire("lost")
    driver.suspend(HOUR)
    testbed.wait_for_count("lost", "holderCount", 0)
    lease.send("release").fails("LOST")
    # The application has not asked for this lock-delay, and no other client runs the job.
    driver.start_acquire("lost").fails("UNAVAILABLE")
    lease = acquire("released-too-late")
    driver.suspend(HOUR)
    lease.send("release").fails("LOST")
    testbed.wait_for_count("released-too-late", "holderCount", 0)

    for resource, count in [("released", 0), ("abandoned", 1), ("lost", 1), ("released-too-late", 1)]:
        expect(testbed.cluster.count(resource, "lockDelayCount") == count, f"{resource!r} must have {count} lock-delays")


@scenario(20, settings='[cluster]\nrequest_id_retention = "2s"\n')
def a_lease_that_the_cluster_has_ended_is_reported_as_lost(testbed):
    ttl = 24_000
    lease = testbed.start_driver().acquire("forced", ttl)
    testbed.stays_held(0, lease)
    testbed.force_release(lease)
    expect_early_loss(lease)

    # The cluster forgets the request id and grants a late copy of the Acquire. So a renewal finds another token.
    recording = testbed.record_until("granted-twice")
    lease = testbed.start_driver().acquire("granted-twice", ttl)
    testbed.stays_held(0, lease)
    testbed.hold(REQUESTS)
    lease.expect_end()
    testbed.cluster.call("Release", resource="granted-twice", token=str(lease.token))
    wait_for(lambda: testbed.replay_acquire(recording(), "granted-twice"), "a second grant")
    testbed.resume()
    expect_early_loss(lease)


@scenario(21, size=3)
def a_client_stays_with_its_cluster_when_another_takes_the_addresses(testbed):
    other, driver = testbed.start_cluster("other"), testbed.connected_driver()
    new_holder = other.acquire("a")
    # While the client holds a lease, it must not switch to the other cluster.
    lease, _ = driver.acquire("a"), driver.acquire("long", HOUR)
    # This client has no reason to call a node before its next acquire.
    unsuspecting = testbed.connected_driver()
    unsuspecting.acquire("quiet", HOUR)

    def take_over(relay):
        relay.target = other.addresses[0]
        relay.reset()

    testbed.on_next_request(lambda connection: take_over(connection.relay))()
    testbed.stays_held(TTL, lease)

    for relay in testbed.cluster.relays:
        take_over(relay)
    requests = [driver.start_acquire("b"), unsuspecting.start_acquire("d")]
    testbed.start_driver(CLUSTER_ID="test-0123456789abcdef").start_acquire("c").fails("OTHER_CLUSTER")
    lease.wait_for_loss()
    for request in requests:
        request.fails()
    expect(other.history().keys() == {int(new_holder["token"])}, "the other cluster has granted a lease")
    expect(other.token("a") == int(new_holder["token"]), "the client has ended the other cluster's lease")


@scenario(22, is_secure=True)
def certificates_and_bearer_tokens_work_and_errors_name_their_cause(testbed):
    certs, other_certs = testbed.cluster.certs, testbed.directory / "other_certs"
    testkit.run(testbed.binary, "certs", other_certs)
    (testbed.directory / "token").write_text(f"{BEARER_TOKEN}\n")
    (testbed.directory / "wrong-token").write_text("wrong\n")
    identity = {"CERT": certs / "worker.pem", "KEY": certs / "worker.key"}
    wrong_ca = testbed.start_driver(CA=other_certs / "ca.pem", **identity).start_acquire("allowed/a")
    wrong_token = testbed.start_driver(CA=certs / "ca.pem", BEARER_FILE=testbed.directory / "wrong-token").start_acquire("allowed/a")

    worker = testbed.start_driver(CA=certs / "ca.pem", **identity)
    bearer = testbed.start_driver(CA=certs / "ca.pem", BEARER_FILE=testbed.directory / "token")
    leases = {"cn:worker": worker.acquire("allowed/worker"), "bearer:ci": bearer.acquire("allowed/bearer")}
    testbed.stays_held(TTL, *leases.values())
    for principal, lease in leases.items():
        expect(testbed.cluster.get(lease.resource).get("principal") == principal, f"{principal} must own its lease")

    # These clients may not inspect the resource.
    worker.start_acquire("allowed/worker", wait=1).fails("WAIT_OVER", naming="this client")
    hidden = bearer.start_acquire("allowed/worker", wait=1)
    hidden.fails("WAIT_OVER")
    expect(str(leases["cn:worker"].token) not in hidden.answer["message"], f"the holder is shown: {hidden.answer}")
    worker.start_acquire("forbidden").fails("NOT_ALLOWED", naming="forbidden")
    wrong_token.fails("NOT_AUTHENTICATED")
    wrong_ca.fails(naming="certificate")


@scenario(23, size=3)
def an_observer_gets_the_last_leader_and_note_after_the_death_of_a_node(testbed):
    observer = testbed.start_driver()
    observer.send("observe", resource="a").succeeds()
    observer.wait_for_leader(0, None)
    lease = testbed.start_driver().acquire("a", HOUR, wait=FOREVER, note="first")
    observer.wait_for_leader(lease.token, "first")
    testbed.rival.acquire("a/not-observed")
    lease.send("set_note", note="second").succeeds()
    observer.wait_for_leader(lease.token, "second")
    testbed.stays_held(0, lease)

    kill_leader(testbed)
    lease.send("set_note", note="third").succeeds()
    observer.wait_for_leader(lease.token, "third")

    # The observer is cut off during these changes.
    testbed.hold(RESPONSES)
    lease.send("release")
    successor = testbed.rival.acquire("a")
    testbed.cluster.call("SetNote", requestId=successor["requestId"], note="last")
    wait_for(testbed.withheld, "an answer in the relay")
    testbed.reset()
    observer.wait_for_leader(int(successor["token"]), "last")
    testbed.cluster.release(successor)
    observer.wait_for_leader(0, None)
    tokens = [token for token, _ in observer.leaders if token]
    expect(tokens == sorted(tokens) and len(set(tokens)) == 2, f"the observer has yielded {observer.leaders}")


@scenario(24)
def close_ends_a_waiter_and_waits_for_the_cancels(testbed):
    driver = testbed.start_driver()
    lease = driver.acquire("a", HOUR, lock_delay=HOUR)
    _, waiter = wait_behind_rival(testbed, driver, "b", HOUR)
    testbed.stays_held(0, lease)
    # The requests are lost once, so a client that does not wait for its responses leaves both claims behind.
    testbed.hold(REQUESTS)
    lease.send("abandon")
    wait_for(lambda: lease.check() is None and testbed.withheld(), "a request in the relay")
    withheld, close = testbed.withheld(), driver.send("close")
    wait_for(lambda: testbed.withheld() > withheld, "the waiter's Cancel in the relay")
    testbed.reset()
    close.succeeds()
    waiter.fails("CLOSED")
    driver.exit()
    expect(testbed.cluster.count("a", "lockDelayCount") == 1, "the lease must have ended, and its lock-delay must apply")
    expect(testbed.cluster.count("b", "queueLength") == 0, "the claim still waits")


@scenario(25, runs_alone=True, size=3)
def ten_thousand_leases_survive_the_death_of_the_leader(testbed):
    # With a ttl of 10 s, a driver with a race detector needs a whole CPU for the renewals.
    driver, ttl = testbed.start_driver(), 20_000
    leases = acquire_many(driver, 10_000, ttl)
    kill_leader(testbed)
    testbed.stays_held(ttl, leases[0], leases[-1])
    expect_all_held(testbed, driver, leases)


@scenario(26)
def notice_comes_before_the_end_and_a_renewal_does_not_undo_it(testbed):
    driver = testbed.connected_driver()
    driver.start_acquire("a", HOUR, notice=HOUR // 2).fails("BAD_FIELD")
    usual, early = driver.acquire("usual", HOUR), driver.acquire("early", HOUR, notice=HOUR // 4)
    testbed.hold(REQUESTS)
    driver.suspend(usual.remaining - HOUR * 12 // 100)
    expect(early.wait_for_notice() > 0, "notice came only with the loss")
    expect(not usual.should_stop(), "notice came with more than a tenth of the ttl left")
    driver.suspend(HOUR * 3 // 100)
    expect(usual.wait_for_notice() > 0, "notice came only with the loss")
    wait_for(testbed.withheld, "a renewal in the relay")
    testbed.resume()
    wait_for(lambda: (usual.check() or 0) > HOUR / 2, "a renewal after the notice")
    expect(usual.should_stop(), "a renewal has undone the notice")
    testbed.stays_held(0, usual, early)
    usual.send("release").succeeds()


@scenario(27)
def the_first_query_after_a_suspension_gets_notice(testbed):
    driver = testbed.start_driver()
    # Repeat the test, because a library that ignores the clock can pass if its timer fires first.
    for number in range(5):
        lease = driver.acquire(f"a/{number}", HOUR)
        testbed.stays_held(0, lease)
        expect(not lease.should_stop(), "a new lease has notice")
        driver.suspend(lease.remaining - HOUR // 20)
        expect(lease.should_stop(), "there is no notice after a suspension")


@scenario(28)
def a_release_reports_a_loss_and_its_own_retry_is_not_a_loss(testbed):
    driver = testbed.connected_driver()
    # Only the release can show the loss, because the relay holds the event. A reset causes a retry.
    for op, resume in [("release", testbed.resume), ("abandon", testbed.resume), ("release", testbed.reset)]:
        lease = driver.acquire("forced", HOUR)
        testbed.stays_held(0, lease)
        testbed.hold(RESPONSES)
        testbed.force_release(lease)
        has_sent = testbed.on_next_request(lambda _: True)
        release = lease.send(op)
        has_sent()
        resume()
        release.fails("LOST")

    lease = driver.acquire("retried", HOUR)
    testbed.hold(RESPONSES)
    release = lease.send("release")
    testbed.wait_for_count("retried", "holderCount", 0)
    testbed.reset()
    release.succeeds()


@scenario(29)
def after_max_hold_a_lease_has_notice_and_is_not_renewed(testbed):
    driver = testbed.start_driver()
    lease = driver.acquire("saves", HOUR, max_hold=HOUR // 10)
    expect(not lease.should_stop(), "notice came before max_hold")
    driver.suspend(HOUR // 10)
    lease.wait_for_notice()
    testbed.stays_held(0, lease)
    lease.send("release").succeeds()

    # Repeat the test, because a library with a coarse boot clock can pass by chance.
    for number in range(10):
        lease = driver.acquire(f"asks/{number}", HOUR, max_hold=HOUR // 10)
        driver.suspend(HOUR // 10)
        expect(lease.should_stop(), "there is no notice after a suspension for max_hold")

    lease = driver.acquire("hangs", max_hold=500)
    lease.wait_for_loss()
    lease.send("release").fails("LOST")
    testbed.rival.acquire("hangs")


@scenario(30)
def a_dead_waiter_leaves_the_queue_and_a_late_one_queues_again(testbed):
    dead = testbed.start_driver()
    kept = dead.acquire("kept", HOUR)
    wait_behind_rival(testbed, dead, "dead")
    testbed.kill(dead)
    testbed.wait_for_count("dead", "queueLength", 0)
    expect(testbed.cluster.token("kept") == kept.token, "a lease has ended with its connection")

    late = testbed.start_driver()
    held, request = wait_behind_rival(testbed, late, "late")
    late.pause()
    testbed.reset()
    testbed.wait_for_count("late", "queueLength", 0)
    late.signal(signal.SIGCONT)
    testbed.wait_for_count("late", "queueLength", 1)
    warnings = wait_for(lambda: late.warnings("lost its place"), "the warning that the waiter has lost its place")
    expect(len(warnings) == 1, f"the waiter has lost its place once: {warnings}")

    # The client also queues again if an operator ends its lease before the response arrives.
    testbed.hold(RESPONSES)
    testbed.cluster.release(held)
    testbed.cluster.call("Release", resource="late", token=str(testbed.wait_for_holder("late")))
    testbed.reset()
    testbed.stays_held(0, request.lease())


@scenario(31)
def a_failed_wait_names_the_holder_and_says_if_it_is_the_same_client(testbed):
    driver = testbed.start_driver()
    testbed.stays_held(0, driver.acquire("own", HOUR))
    driver.start_acquire("own", wait=100).fails("WAIT_OVER", naming="this client")

    def named():
        request = driver.start_acquire("other", wait=100)
        request.fails("WAIT_OVER")
        expect("this client" not in request.answer["message"], f"the wrong holder: {request.answer}")
        return "the-rival" in request.answer["message"]

    # A library may omit the holder's name if the lookup is slow.
    testbed.rival.acquire("other")
    wait_for(named, "the holder's name in the error")


@scenario(32)
def hold_at_least_outlasts_a_release_and_its_refusal_invites_no_retry(testbed):
    driver = testbed.start_driver()
    driver.start_acquire("job", wait=1_000, hold_at_least=HOUR).fails("BAD_FIELD")
    driver.start_acquire("job", shared=True, hold_at_least=HOUR).fails("BAD_FIELD")
    lease = driver.acquire("job", HOUR, hold_at_least=HOUR)
    testbed.stays_held(0, lease)
    lease.send("release").succeeds()
    driver.start_acquire("job").fails("IN_LOCK_DELAY")
    refusal = testbed.cluster.call("Acquire", ["IN_LOCK_DELAY"], resource="job", requestId="A" * 21 + "Q==", ttl="1s")
    expect("retryAfter" not in refusal, f"a client that obeys this runs the job twice: {refusal}")


@scenario(33)
def acquire_all_takes_all_in_byte_order_or_none(testbed):
    driver = testbed.start_driver()

    def ask(wait):
        return driver.send("acquire_all", resources=["set/b", "set/a", "set/b"], ttl=HOUR, wait=wait, lock_delay=HOUR)

    def expect_listed(*names):
        listed = driver.send("list", prefix="set/").succeeds()["resources"]
        expect(listed == list(names), f"the list must be {names}, but is {listed}")

    testbed.stays_held(0, driver.acquire("unlisted", HOUR))
    held = testbed.rival.acquire("set/b")
    ask(0).fails("HELD")
    expect_listed("set/b")
    request = ask(FOREVER)
    testbed.wait_for_count("set/b", "queueLength", 1)
    first = testbed.cluster.token("set/a")
    testbed.cluster.release(held)
    tokens = [int(token) for token in request.succeeds()["tokens"]]
    expect(tokens == [first, testbed.cluster.token("set/b")], f"wrong tokens or order: {tokens}")
    expect_listed("set/a", "set/b")


@scenario(34)
def an_observer_reports_an_outage_and_then_resumes(testbed):
    driver = testbed.start_driver()
    lease = driver.acquire("a", HOUR, note="leads")
    testbed.stays_held(0, lease)
    first = driver.send("observe", resource="a")
    wait_for(lambda: driver.leaders, "the leader")
    testbed.hold(REQUESTS, RESPONSES)
    wait_for(lambda: first.id in driver.outages, "the report of a node that answers only pings", 2 * WAIT_TIMEOUT)
    driver.leaders.clear()
    testbed.reset()
    wait_for(lambda: (lease.token, "leads") in driver.leaders, "the same leader after the outage")


@scenario(35, settings="[limits]\nwatches_max = 1\n")
def an_observer_reports_that_the_node_has_no_room_for_its_watch(testbed):
    driver = testbed.start_driver()
    testbed.stays_held(0, driver.acquire("a", HOUR))
    for resource in "a", "b":
        driver.send("observe", resource=resource)
    wait_for(lambda: driver.outages, "the report of the observer without a watch", 2 * WAIT_TIMEOUT)


@scenario(47)
def a_revoked_lease_has_notice_and_stays_valid_until_it_ends(testbed):
    driver = testbed.connected_driver()
    lease = driver.acquire("saves", lock_delay=HOUR)
    testbed.revoke("saves", lease.token)
    lease.wait_for_notice()
    lease.send("release").succeeds()
    testbed.rival.acquire("saves", wait=0)

    # This holder hears nothing. The rival checks that it gets the resource only after the holder's validity.
    lease = driver.acquire("deaf")
    testbed.stays_held(0, lease)
    testbed.hold(RESPONSES)
    testbed.revoke("deaf", lease.token)
    lease.wait_for_loss()
    testbed.wait_for_count("deaf", "holderCount", 0)
    testbed.resume()

    # A lease that is revoked before the library knows of its grant never reaches the application.
    request, token = acquire_with_held_response(testbed, driver, "unknown", HOUR, wait=FOREVER, lock_delay=HOUR)
    testbed.revoke("unknown", token)
    testbed.reset()
    lease = request.lease()
    expect(lease.token > token and not lease.should_stop(), "the application got a revoked lease")
