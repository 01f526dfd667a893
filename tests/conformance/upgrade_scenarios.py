"""The scenarios for changes under a running client: new credentials, and newer servers."""

import base64
import re

import testkit
from cluster import BEARER_TOKEN, replace_file, wait_for
from driver import HOUR, TTL, expect
from group import Group
from inputs import BOM, each_line
from relay import RESPONSES
from scenarios import expect_early_loss, request_id_in, scenario, wait_behind_rival

NEXT_TOKEN = "the-next-token-for-the-tests"

# Each edit is a pattern and its replacement, for protobuf or for JSON. No edit changes a length, so all framing stays valid.
# The kind of an event with a note becomes 99.
EVENT_KIND = [(rb"\x10\x05(?=\x1a.watched)", b"\x10\x63"), (b"EVENT_KIND_NOTE_SET", b"EVENT_KIND_NEW_KIND")]
# The kind of a shared lease becomes 99.
LEASE_KIND = [(rb"\x40\x02", b"\x40\x63"), (b"LEASE_KIND_SHARED", b"LEASE_KIND_FUTURE")]
# The field `pushed` of a SessionResponse becomes field 15. The pattern starts with gRPC's length prefix.
SESSION_MESSAGE = [(rb"(?<=\0\0\0..)\x42(?=..?\x08)", b"\x7a")]
# This edit changes nothing. It counts the field `welcome`, which starts each session.
WELCOME = [(rb"(?<=\0\0\0..)\x3a(?=..?\x0a.test-)", b"\x3a")]
# The status code ABORTED becomes UNKNOWN.
FAULT = [(rb"\x08\x0a(?=\x12\x04)", b"\x08\x02"), (b'"aborted"', b'"unknown"')]


def renamed(old, new):
    """The edits for a string in an error. Connect's JSON has a second copy in base64, in one of three alignments."""
    edits = [(old.encode(), new.encode())]
    for offset in range(3):
        before, after = (base64.b64encode(bytes(offset) + text.encode() + bytes(2)) for text in (old, new))
        inner = slice((offset * 8 + 5) // 6, (offset + len(old)) * 8 // 6)
        edits.append((re.escape(before[inner]), after[inner]))
    return edits


def unknown_field(holder):
    """The edits that turn the field `holder` of a claim into field 99. Its tag takes one byte of the text."""
    text = holder.encode()
    return [(re.escape(bytes([0x1A, len(text)]) + text), bytes([0x9A, 0x06, len(text) - 1]) + text[1:]), (b'"holder":', b'"future":')]


class NewerServer:
    """Makes the relays apply the edits to all responses, instead of earlier edits."""

    def __init__(self, testbed, edits):
        self.edits, self.changes = edits, []
        for relay in testbed.cluster.relays:
            relay.rewrite = self._rewrite

    def _rewrite(self, data):
        for edit in self.edits:
            data, count = re.subn(edit[0], lambda _: edit[1], data, flags=re.DOTALL)
            self.changes += [edit] * count
        return data

    def count(self, edits):
        return sum(change in edits for change in self.changes)

    def wait_for(self, edits, count=1):
        wait_for(lambda: self.count(edits) >= count, f"{count} responses with {edits[-1][1]}")


def start_with_bearer(testbed):
    """Returns a driver, and its bearer file."""
    file = testbed.directory / "token"
    file.write_text(BEARER_TOKEN)
    return testbed.start_driver(CA=testbed.cluster.certs / "ca.pem", BEARER_FILE=file), file


@scenario(52, size=3, is_secure=True, has_store=True)
def the_application_does_not_notice_the_rotation_of_its_bearer_token(testbed):
    cluster, (driver, file) = testbed.cluster, start_with_bearer(testbed)
    lease = driver.acquire("service/held")
    lease.increments_to(1)
    if testbed.has_shards:
        group = Group(testbed, "service/orders", 2, ttl=TTL, work="count")
        worker = group.start(driver, "a")
        group.wait_for_shares({worker: 2})
    # The waiter's calls are long, so they still have the old token when it is removed.
    held, request = wait_behind_rival(testbed, driver, "service/busy", HOUR)
    behind = testbed.rival.enqueue("service/busy")
    driver.send("observe", resource="service/busy").succeeds()
    driver.wait_for_leader(int(held["token"]), "")

    # A tool that rewrites the file in place leaves it empty for a while. New connections still need the old token.
    replace_file(file, "")
    testbed.stays_held(TTL // 2, lease)
    testbed.reset()
    # The waiter may stay at another node for a whole poll, before it returns to the leader.
    testbed.stays_held(2 * TTL, lease)
    lease.increments_to(2)

    # The leader, which clients prefer, drops the old token before it lists the new one.
    late = cluster.nodes[0].address
    others = [server for server in cluster.access if server != late]
    cluster.accept_bearers(BEARER_TOKEN, NEXT_TOKEN, servers=others)
    replace_file(file, NEXT_TOKEN)
    cluster.accept_bearers(refusing=BEARER_TOKEN, servers=[late])
    cluster.accept_bearers(NEXT_TOKEN, refusing=BEARER_TOKEN, servers=others)
    lease.increments_to(3)
    testbed.stays_held(TTL, lease)
    cluster.accept_bearers(NEXT_TOKEN)
    lease.increments_to(4)

    expect(not request.answer, f"the waiter has ended with {request.answer}")
    testbed.wait_for_queue("service/busy", "connected", "rival")
    cluster.release(held)
    driver.wait_for_leader(request.lease().token, "")
    expect(not behind.done(), "the rival has overtaken the waiter")
    if testbed.has_shards:
        group.wait_for_shares({worker: 1, group.start(driver, "b"): 1})
        group.expect_starts(3)
    expect(not (driver.notices or driver.outages or driver.failures), "the application has got a stop notice, or an observer's error")


@scenario(53, is_secure=True)
def without_a_valid_token_a_waiter_and_an_observer_fail_and_a_holder_keeps_trying(testbed):
    cluster, (driver, file), ttl = testbed.cluster, start_with_bearer(testbed), 30_000
    short, long = driver.acquire("service/short"), driver.acquire("service/long", ttl)
    held, request = wait_behind_rival(testbed, driver, "service/busy")
    observer = driver.send("observe", resource="service/busy")
    driver.wait_for_leader(int(held["token"]), "")

    cluster.accept_bearers(NEXT_TOKEN, refusing=BEARER_TOKEN)
    request.fails("NOT_AUTHENTICATED")
    wait_for(lambda: "connected" not in cluster.queue("service/busy"), "the mark of a waiter without a credential")
    cluster.release(held)
    expect(not cluster.token("service/busy"), "a client without a credential has got a grant")
    wait_for(lambda: driver.failures, "the observer's error")
    expect(driver.failures == {observer.id: "NOT_AUTHENTICATED"}, f"the observer has ended with {driver.failures}")
    short.wait_for_loss()
    short.send("check").fails("LOST", naming="bearer token")

    wait_for(lambda: (long.check() or 0) < long.remaining - ttl * 0.4, "a renewal to be overdue")
    replace_file(file, NEXT_TOKEN)
    wait_for(lambda: (long.check() or 0) > long.remaining - ttl * 0.3, "a renewal with the new token")
    testbed.stays_held(0, long)
    expect(BEARER_TOKEN not in driver.process.output(), "the log contains the bearer token")


@scenario(66, is_secure=True, needs_certificate=True)
def a_new_certificate_is_used_and_bad_files_cost_no_lease(testbed):
    certs, other_certs = testbed.cluster.certs, testbed.directory / "other_certs"
    testkit.run(testbed.binary, "certs", other_certs, "--client", "worker")
    files = {"CERT": testbed.directory / "client.pem", "KEY": testbed.directory / "client.key"}

    def install(source, edit=str):
        for file in files.values():
            replace_file(file, edit(source.with_suffix(file.suffix).read_text()))

    install(certs / "worker")
    driver = testbed.start_driver(CA=certs / "ca.pem", **files)
    lease = driver.acquire("allowed/a")
    driver.start_acquire("operators-only").fails("NOT_ALLOWED")

    replace_file(files["KEY"], "damaged")
    testbed.stays_held(TTL // 2, lease)
    testbed.reset()
    testbed.stays_held(TTL, lease)
    install(other_certs / "worker")
    testbed.stays_held(TTL * 1.5, lease)
    # A reload must read the same forms as the start.
    install(certs / "operator", lambda text: BOM + each_line("  {}\r\n")(text).rstrip())
    # An open connection may keep its certificate.
    testbed.stays_held(TTL * 2 // 3, lease)
    testbed.reset()
    wait_for(lambda: "token" in driver.start_acquire("operators-only").wait(), "a grant to the new principal")
    testbed.stays_held(TTL, lease)


@scenario(54)
def unknown_fields_events_and_messages_are_skipped(testbed):
    cluster, driver, server = testbed.cluster, testbed.start_driver(), NewerServer(testbed, WELCOME)
    lease = driver.acquire("own")

    # An HTTP client has no session. A session finds its grant by a renewal, because the pushed event is now unknown.
    if server.count(WELCOME):
        server = NewerServer(testbed, WELCOME + SESSION_MESSAGE)
        held, request = wait_behind_rival(testbed, driver, "pushed")
        cluster.release(held)
        testbed.stays_held(0, request.lease())
        server.wait_for(SESSION_MESSAGE)
        expect(not server.count(WELCOME), "an unknown message has ended the session")

    edits = unknown_field(cluster.get("own")["lease"]["holder"])
    server = NewerServer(testbed, edits)
    testbed.stays_held(TTL, lease, driver.acquire("new"))
    server.wait_for(edits)

    cluster.acquire("list/future", kind="LEASE_KIND_SHARED")
    cluster.acquire("list/usual")
    server = NewerServer(testbed, LEASE_KIND)
    expect("list/usual" in driver.send("list", prefix="list/").succeeds()["resources"], "an unknown kind has cut the list short")
    server.wait_for(LEASE_KIND)

    driver.send("observe", resource="watched").succeeds()
    driver.wait_for_leader(0, None)
    first = cluster.acquire("watched", note="first")
    driver.wait_for_leader(int(first["token"]), "first")
    server = NewerServer(testbed, EVENT_KIND)
    cluster.call("SetNote", requestId=first["requestId"], note="skipped")
    server.wait_for(EVENT_KIND)
    cluster.release(first)
    second = cluster.acquire("watched", note="second")
    driver.wait_for_leader(int(second["token"]), "second")
    # An observer that starts again reads the resource. It then yields the skipped note, or misses the time without a holder.
    notes = [note for _, note in driver.leaders]
    expect(notes == [None, "first", None, "second"] and not driver.outages, f"an unknown event has ended the watch: {notes}")


@scenario(55)
def the_status_code_decides_about_an_unknown_reason(testbed):
    cluster, driver, reason = testbed.cluster, testbed.connected_driver(), renamed("HELD", "NOVA")
    held = testbed.rival.acquire("taken")
    NewerServer(testbed, reason)
    driver.start_acquire("taken").fails("NOVA")

    # Without `applied`, the Acquire may have had an effect, so the client must cancel its claim.
    NewerServer(testbed, reason + renamed("applied", "unknown"))
    recording = testbed.record_until("taken")
    driver.start_acquire("taken").fails()
    duplicate = {"resource": "taken", "requestId": base64.b64encode(request_id_in(recording())).decode(), "ttl": "6s"}
    wait_for(lambda: cluster.call("Acquire", ["HELD", "ENDED"], **duplicate)["reason"] == "ENDED", "the Cancel after an unknown outcome")

    server = NewerServer(testbed, reason + FAULT)
    request = driver.start_acquire("taken")
    wait_for(lambda: server.count(FAULT) >= 2 or request.answer, "the retry after a fault")
    cluster.release(held)
    lease = request.lease()
    testbed.stays_held(0, lease)

    # A renewal with an unknown refusal has failed, and an unknown `why` still means that the lease has ended.
    edits = renamed("ENDED", "NOVAE")
    server = NewerServer(testbed, edits)
    testbed.force_release(lease)
    lease.wait_for_loss()
    server.wait_for(edits)

    edits = renamed("forced", "future")
    server, lease = NewerServer(testbed, edits), driver.acquire("ended", 24_000)
    testbed.force_release(lease)
    expect_early_loss(lease)
    server.wait_for(edits)

    # A waiter whose claim has ended for an unknown reason queues again. The reset drops a pushed event, so the client must ask.
    edits, recording = renamed("cancelled", "postponed"), testbed.record_until("queued")
    server, (held, request) = NewerServer(testbed, edits), wait_behind_rival(testbed, driver, "queued", HOUR)
    testbed.hold(RESPONSES)
    cluster.call("Cancel", requestId=base64.b64encode(request_id_in(recording())).decode())
    testbed.reset()
    server.wait_for(edits)
    wait_for(lambda: request.answer or cluster.queue("queued") == ["connected"], "the waiter's new claim")
    cluster.release(held)
    testbed.stays_held(0, request.lease())
