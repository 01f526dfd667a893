"""The scenarios for fenced reads and writes in the store."""

import base64
import signal
from contextlib import suppress

from cluster import wait_for
from driver import HOUR, SHORT_TIMEOUT, expect
from relay import REQUESTS, RESPONSES, connect
from report_scenarios import LOSS, close, expect_logged
from scenarios import scenario
from testbed import PAUSE


@scenario(65, has_store=True)
def a_stale_token_loses_the_lease_but_the_claim_stays_until_the_release(testbed):
    cluster, driver = testbed.cluster, testbed.start_driver()
    stopping = driver.acquire("job/1", HOUR, max_hold=500)
    stopping.increments_to(1)
    stopping.wait_for_notice()
    stopping.increments_to(2)

    released, expiring = driver.acquire("job/2", HOUR, lock_delay=HOUR), driver.acquire("job/3")
    for lease in released, expiring:
        lease.increments_to(1)
        testbed.stays_held(0, lease)
    # The store does not have the leases revoked, because the next token is also below this floor.
    cluster.restart_store(testbed.stack, LEASEHOLD__FLOOR=str(released.token + 2**45))
    # The store refuses a read of one lease, and a write of the other.
    for lease, request in (released, released.send("increment")), (expiring, expiring.send("store", call="put", keys=["counter"], size=1)):
        expect("error" in request.wait(), f"LATE WRITE: {request.fields} succeeds with a stale token")
        request.fails("LOST")
        expect(lease.check() is None, "STILL VALID: `check` succeeds after the store has refused the token")
        lease.wait_for_loss()
        expect(cluster.counter(lease.resource) == 1, "LATE WRITE: a stale token has changed the counter")

    # This expiry shows that the renewals have stopped. It also gives a premature Cancel the time to arrive.
    testbed.wait_for_count(expiring.resource, "holderCount", 0)
    expect(cluster.token(released.resource) == released.token, "the claim has ended before the application has released it")
    # No other client holds the resource, so the refusal must not say "held".
    driver.start_acquire(released.resource).fails("UNAVAILABLE")
    released.send("release").fails("LOST")
    expect(testbed.rival.acquire(released.resource, 0, ["HELD", "IN_LOCK_DELAY"]), "the release has not freed the resource")
    close(driver)
    for lease in released, expiring:
        expect_logged(driver, lease.resource, lease.token, [LOSS])


def start_with_store_relay(testbed):
    """Returns a new driver, and the relay through which it reaches the store."""
    relay = testbed.start_relay(testbed.cluster.store)
    return testbed.start_driver(STORE=relay.address), relay


def record_requests(relay, key, then=lambda: None):
    """Returns a list that receives, for each request with this key, all bytes of its connection up to it."""
    recordings = []

    def on_request(connection, data):
        if key.encode() in data:
            recordings.append(bytes(connection.recording))
            then()

    relay.on_request = on_request
    return recordings


def deliver_late(cluster, recording):
    """Sends a recorded write to the store, and waits until the store has refused or applied it."""
    answers, revision = bytearray(), cluster.call_store("Status").get("revision")

    def is_decided():
        with suppress(TimeoutError):
            answers.extend(store.recv(1 << 16))
        return b"CONCURRENT_WRITE" in answers or cluster.call_store("Status").get("revision") != revision

    with connect(cluster.store) as store:
        store.sendall(recording)
        store.settimeout(PAUSE)
        wait_for(is_decided, "the outcome of a late write")


@scenario(67, has_store=True)
def a_write_under_a_grant_that_has_timed_out_does_not_undo_a_later_write(testbed):
    cluster, cases = testbed.cluster, []
    for mutation, handle, expected in ("put", 0, "done"), ("delete", 1, None):
        driver, relay = start_with_store_relay(testbed)
        lease = driver.acquire(f"job/{mutation}", HOUR)
        recordings = record_requests(relay, "progress", lambda relay=relay: relay.hold(REQUESTS))
        cases.append((lease, relay, recordings, lease.write("put", "progress", "running"), mutation, handle, expected))

    for lease, relay, recordings, delayed, mutation, handle, expected in cases:
        delayed.fails("UNAVAILABLE")
        expect(len(recordings) == 1, f"a write with an unknown outcome was sent {len(recordings)} times")
        record_requests(relay, "progress")
        relay.reset()
        relay.hold()
        # The first attempt may use a connection that was just reset.
        wait_for(lambda: "error" not in lease.write(mutation, "progress", "done", handle).wait(), f"a later {mutation}")
        deliver_late(cluster, recordings[0])
        found = cluster.value(lease.resource, "progress")
        expect(found == expected, f"LATE WRITE: a late put has undone an acknowledged {mutation}: the value is {found!r}")
        testbed.stays_held(0, lease)


@scenario(68, has_store=True)
def concurrent_writes_under_a_grant_all_succeed_and_a_handle_remembers_the_revision(testbed):
    cluster, (driver, relay) = testbed.cluster, start_with_store_relay(testbed)
    lease, other = driver.acquire("job/1", HOUR), driver.acquire("job/2", HOUR)
    sent = record_requests(relay, "journal")
    for request in [lease.write("append", "journal", "x", handle=number % 8) for number in range(32)]:
        request.succeeds()
    # Only the first write of each handle may need to learn the revision.
    expect(len(sent) <= 32 + 8, f"32 concurrent writes of one client took {len(sent)} requests")
    found = cluster.value(lease.resource, "journal")
    expect(found == 32 * "x", f"32 appends have given {found!r}")

    # A competitor overtakes each of the next three attempts.
    rivals = iter("abc")

    def overtake():
        if letter := next(rivals, None):
            append = {"key": "journal", "value": base64.b64encode(letter.encode()).decode()}
            cluster.call_store("Write", resource=lease.resource, token=str(lease.token), mutations=[{"append": append}])

    record_requests(relay, "journal", overtake)
    lease.write("append", "journal", "y").succeeds()
    found = cluster.value(lease.resource, "journal")
    expect(found == 32 * "x" + "abcy", f"an append with three conflicts has given {found!r}")

    # Each write creates a key, so it needs the newest revision of its resource.
    sent = record_requests(relay, "entry/")
    for number in range(10):
        for writer in lease, other:
            writer.write("put", f"entry/{number}").succeeds()
    expect(len(sent) <= 20, f"20 writes without a competitor took {len(sent)} requests")
    testbed.stays_held(0, lease)


@scenario(69, has_store=True)
def the_store_needs_the_cluster_only_after_its_restart_and_the_library_waits_for_that(testbed):
    cluster, (driver, relay) = testbed.cluster, start_with_store_relay(testbed)
    driver.acquire("warm-up", HOUR).increments_to(1)
    lease, slot, granted = driver.acquire("job", HOUR), driver.acquire("pool", HOUR, slots=2), driver.acquire("child", HOUR)
    testbed.stays_held(0, lease)
    node = cluster.nodes[0].process
    node.send_signal(signal.SIGSTOP)
    try:
        # These requests succeed only with their proofs.
        lease.increments_to(1)
        slot.increments_to(1)
        granted.write("append", "journal", "a").succeeds()

        cluster.restart_store(testbed.stack)
        answers = bytearray()
        relay.rewrite = lambda data: answers.extend(data) or data
        request = granted.write("append", "journal", "b")
        wait_for(lambda: b"CLUSTER_UNAVAILABLE" in answers or request.answer, "the store's CLUSTER_UNAVAILABLE")
    finally:
        node.send_signal(signal.SIGCONT)
    request.succeeds()
    expect(cluster.value("child", "journal") == "ab", "the retried append was not applied exactly once")
    lease.increments_to(2)


@scenario(70, has_store=True)
def a_token_that_the_cluster_does_not_confirm_loses_the_lease(testbed):
    cluster, driver = testbed.cluster, testbed.start_driver()
    lease = driver.acquire("job", HOUR)
    lease.increments_to(1)
    testbed.stays_held(0, lease)
    testbed.hold(REQUESTS, RESPONSES)
    testbed.force_release(lease)
    cluster.restart_store(testbed.stack)
    lease.send("increment").fails("LOST", naming="lease has ended")
    lease.wait_for_loss()
    expect(cluster.counter("job") == 1, "LATE WRITE: an ended lease has changed the counter")


@scenario(71, has_store=True)
def a_plain_read_under_a_lease_shuts_out_the_previous_holder(testbed):
    cluster, driver = testbed.cluster, testbed.connected_driver(timeout=SHORT_TIMEOUT)
    for resource, options, kind in ("job", {}, {}), ("pool", {"slots": 1}, {"slots": 1, "kind": "LEASE_KIND_SLOT"}):
        old = cluster.acquire(resource, **kind)
        name, put = old.get("fencedAs", resource), {"put": {"key": "owner", "value": base64.b64encode(b"old").decode()}}
        write = {"resource": name, "token": old["token"], "proof": old["proof"], "mutations": [put]}
        driver.reads(name, "owner", None)
        cluster.call_store("Write", **write)
        cluster.release(old)
        lease = driver.acquire(resource, HOUR, **options)
        driver.reads(name, "owner", "old")
        expect(
            "code" in cluster.call_store("Write", ["STALE_TOKEN"], **write), f"LATE WRITE: the previous holder has written to {name!r} after the read"
        )

    # After a restart, the store can check no token without the cluster.
    cluster.nodes[0].process.send_signal(signal.SIGSTOP)
    try:
        cluster.restart_store(testbed.stack)
        driver.send("read", resource=name, key="owner").fails("UNAVAILABLE")
    finally:
        cluster.nodes[0].process.send_signal(signal.SIGCONT)

    # The store refuses this lease's token.
    cluster.restart_store(testbed.stack, LEASEHOLD__FLOOR=str(lease.token + 2**45))
    driver.reads(name, "owner", "old")
    testbed.stays_held(0, lease)


@scenario(85, has_store=True)
def a_program_under_nested_locks_reads_with_the_outer_token_and_is_warned_if_it_waits_for_it(testbed):
    cluster, name = testbed.cluster, "outer:1"
    old = cluster.acquire(name)
    write = {"resource": name, "token": old["token"], "proof": old["proof"], "mutations": []}
    cluster.release(old)
    driver = testbed.start_driver([cluster.binary, "lock", name, "--", cluster.binary, "lock", "inner", "--", *testbed.command])
    driver.reads(name, "owner", None)
    expect("code" in cluster.call_store("Write", ["STALE_TOKEN"], **write), "LATE WRITE: the previous holder has written after the read")
    driver.start_acquire(name, wait=100).fails("WAIT_OVER")
    wait_for(lambda: driver.warnings("not reentrant", name), "a warning")
    testbed.stays_held(0, driver.acquire("other", HOUR))
