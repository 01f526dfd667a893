"""The scenarios for what a library reports: its log, the cluster's history, its stats, and the hints in its errors."""

import base64
import re
import signal
import time

import testkit
from cluster import WAIT_TIMEOUT, wait_for
from driver import FOREVER, HOUR, REQUEST_TIMEOUT, TTL, environment, expect
from group import Group
from relay import CONTROL, REQUESTS, RESPONSES
from scenarios import acquire_with_held_response, request_id_in, scenario, wait_behind_rival

NOTICE, LOSS = "stop notice", "lease lost"
LEVELS = {NOTICE: "warn", LOSS: "error"}
MILLISECONDS = {"ms": 1, "h": HOUR, "m": 60_000, "s": 1_000}
JWT = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJjb25mb3JtYW5jZSJ9.dBjftJeZ4CVP-mB92K27uhbUJU1p1r_wW1gFWFOEjXk"


def log_lines(driver, words, resource, token):
    lines = driver.process.output().splitlines()
    return [line for line in lines if words in line and resource in line and re.search(rf"token\W{{1,3}}{token}\b", line)]


def expect_logged(driver, resource, token, kinds, cause=""):
    """Expects one line for each of the `kinds`, and no other. `cause` is a pattern. Returns the lines."""
    found = []
    for kind, level in LEVELS.items():
        lines = log_lines(driver, kind, resource, token)
        expect(len(lines) == (kind in kinds), f"{resource!r} must have {int(kind in kinds)} lines with {kind!r} and token {token}, but has {lines}")
        for line in lines:
            expect(level in line.lower() and re.search(cause, line, re.IGNORECASE), f"this line must have the level {level}, and {cause!r}: {line}")
        found += lines
    return found


def pause_in(text):
    """The length of the pause that the text reports, such as 7.2s or 1m3s, in milliseconds. 0 if it reports none."""
    part = r"([\d.]+) ?(ms|h|m|s)"
    found = re.search(rf"paused\D*((?:{part} ?)+)", text)
    return sum(float(number) * MILLISECONDS[unit] for number, unit in re.findall(part, found[1])) if found else 0


def close(driver):
    """Closes the client and ends the driver, so that its log is complete."""
    driver.send("close").succeeds()
    driver.exit()


@scenario(56)
def each_notice_and_loss_is_logged_once_with_its_reason(testbed):
    driver, recording = testbed.start_driver(), testbed.record_until("job/1")
    forced, revoked, hung = driver.acquire("job/1"), driver.acquire("job/2"), driver.acquire("job/3", max_hold=500)
    released, abandoned, closed = (driver.acquire(f"job/{number}", HOUR) for number in (4, 5, 6))
    testbed.stays_held(0, closed)
    testbed.force_release(forced)
    testbed.revoke(revoked.resource, revoked.token)
    revoked.wait_for_notice()
    for lease, op in (revoked, "release"), (released, "release"), (abandoned, "abandon"):
        lease.send(op).succeeds()
    for lease in forced, hung:
        lease.wait_for_loss()
        lease.send("release").fails("LOST")
    driver.send("close").succeeds()
    wait_for(lambda: log_lines(driver, NOTICE, closed.resource, closed.token), "the log line of the stop notice at `close`")
    closed.send("release").succeeds()
    close(driver)

    for lease, kinds, cause in [
        (forced, [LOSS], "force|operator"),
        (revoked, [NOTICE], "revo[kc]"),
        (hung, [NOTICE, LOSS], "max_?hold"),
        (closed, [NOTICE], "the client was closed"),
        *((lease, [], "") for lease in (released, abandoned)),
    ]:
        expect_logged(driver, lease.resource, lease.token, kinds, cause)
    request_id, log = request_id_in(recording()), driver.process.output()
    expect(request_id.hex() not in log and base64.b64encode(request_id).decode() not in log, "the log contains a request id")


@scenario(57)
def a_loss_names_the_node_that_failed_or_the_length_of_the_pause(testbed):
    driver, address = testbed.start_driver(), testbed.cluster.relays[0].address
    stopped = testbed.start_driver(ENDPOINTS=testbed.cluster.addresses[0])
    # The driver never asks about the leases of `acquire_all`.
    [unpolled] = driver.send("acquire_all", resources=["job/1"], ttl=TTL, wait=0, notice=TTL // 3).succeeds()["tokens"]
    cut_off, paused = driver.acquire("job/2", notice=TTL // 3), stopped.acquire("job/3")
    testbed.stays_held(0, cut_off, paused)
    stopped.pause()
    began = time.monotonic()
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    cut_off.wait_for_loss()
    wait_for(lambda: log_lines(driver, LOSS, "job/1", unpolled), "the log line of a lease that the application does not poll")
    cut_off.send("check").fails("LOST", naming=address)
    testbed.resume()
    testbed.rival.acquire("job/3")
    stopped.signal(signal.SIGCONT)
    length = (time.monotonic() - began) * 1000
    paused.wait_for_loss()
    paused.send("check").fails("LOST", naming="paused")

    suspended = stopped.acquire("job/4", HOUR)
    stopped.suspend(2 * HOUR)
    suspended.wait_for_loss()
    close(driver)
    close(stopped)

    for resource, token in ("job/1", unpolled), ("job/2", cut_off.token):
        for line in expect_logged(driver, resource, token, [NOTICE, LOSS], re.escape(address)):
            expect(pause_in(line) < TTL / 2, f"the process was not paused: {line}")
    for lease, pause in (paused, length), (suspended, 2 * HOUR):
        [line] = expect_logged(stopped, lease.resource, lease.token, [LOSS])
        expect(pause / 2 < pause_in(line) < pause * 2, f"this line must report a pause of {pause:.0f} ms: {line}")


@scenario(58)
def the_history_tells_finished_work_from_abandoned_work(testbed):
    driver, expected = testbed.connected_driver(), []

    def acquire(resource, state, **options):
        lease = driver.acquire(resource, HOUR, **options)
        testbed.stays_held(0, lease)
        expected.append((resource, lease.token, state))
        return lease

    acquire("finished", "released").send("release").succeeds()
    acquire("held-at-least", "released", hold_at_least=500).send("release").succeeds()
    testbed.wait_for_count("held-at-least", "lockDelayCount", 0)
    acquire("abandoned", "abandoned").send("abandon").succeeds()
    for resource, options in ("hung", {"max_hold": HOUR // 10}), ("late", {}):
        lease = acquire(resource, "abandoned", **options)
        driver.suspend(options.get("max_hold", lease.remaining - HOUR // 20))
        expect(lease.should_stop(), f"{resource!r} has no stop notice")
        lease.send("release").succeeds()
    lease = acquire("lost", "abandoned")
    driver.suspend(HOUR)
    lease.wait_for_loss()

    request, token = acquire_with_held_response(testbed, driver, "never-used", HOUR)
    driver.send("cancel", of=request.id).succeeds()
    request.fails("CANCELLED")
    testbed.resume()
    expected.append(("never-used", token, "released"))

    if testbed.has_shards:
        failing = Group(testbed, "failing", 1, work="fail").start(driver, "a")
        expected.append(("failing", wait_for(failing.work, "the work that fails")[0].token, "abandoned"))
        group = Group(testbed, "orders", 2)
        first = group.start(driver, "a")
        group.wait_for_shares({first: 2})
        group.wait_for_shares({first: 1, group.start(driver, "b"): 1})
        [moved] = [work.token for work in first.work() if work not in first.running()]
        expected.append(("orders", moved, "released"))
        for worker in failing, *group.workers:
            worker.leave().succeeds()

    lease = acquire("closed", "abandoned")
    driver.send("close").succeeds()
    lease.send("release").succeeds()
    history = testbed.cluster.history()
    for resource, token, state in expected:
        expect(history.get(token) == state, f"the history of {resource!r} must say {state}, but says {history.get(token)}")
    if testbed.has_shards:
        lines = log_lines(driver, NOTICE, "orders", moved)
        expect(len(lines) == 1 and "info" in lines[0].lower(), f"the hand-over of a shard must have one line of the level info, but has {lines}")


@scenario(59)
def stats_follow_grants_waits_failed_renewals_and_losses(testbed):
    driver = testbed.start_driver()

    def expect_stats(**fields):
        stats = driver.stats()
        expect({name: stats[name] for name in fields} == fields, f"the stats must have {fields}, but are {stats}")
        return stats

    expect_stats(held=0, waiting=0, grants=0, losses=0, failed_renewals=0, wait_time=0, min_remaining=None)
    long, short = driver.acquire("long", HOUR), driver.acquire("short", HOUR // 2)
    testbed.stays_held(0, long, short)
    driver.start_acquire("long").fails("HELD")
    stats = expect_stats(held=2, waiting=0, grants=2)
    expect(HOUR / 4 < stats["min_remaining"] <= short.remaining, f"min_remaining must be that of the shortest lease: {stats}")

    # The time of an acquire counts when the acquire ends, with any result.
    held, request = wait_behind_rival(testbed, driver, "queued", HOUR)
    expect_stats(held=2, waiting=1, grants=2, wait_time=stats["wait_time"])
    driver.start_acquire("long", wait=1_000).fails("WAIT_OVER")
    testbed.cluster.release(held)
    request.lease().send("release").succeeds()
    waited = expect_stats(held=2, waiting=0, grants=3, losses=0, failed_renewals=0)["wait_time"] - stats["wait_time"]
    expect(1_900 < waited < 2_000 * (time.monotonic() - request.sent_at), f"two overlapping waits of 1 s or more have added {waited} ms")

    testbed.hold(REQUESTS)
    driver.suspend(long.remaining - HOUR * 4 // 10 + 1_000)
    stats = expect_stats(held=1)
    expect(HOUR * 0.3 < stats["min_remaining"] < HOUR * 0.4, f"min_remaining must be read from the clock: {stats}")
    short.wait_for_loss()
    wait_for(lambda: driver.stats()["failed_renewals"], "the count of a renewal without a response")
    testbed.resume()
    short.send("release").fails("LOST")
    long.send("abandon").succeeds()
    expect_stats(held=0, waiting=0, grants=3, losses=1, min_remaining=None)

    driver.send("acquire_all", resources=["set/a", "set/b"], ttl=HOUR, wait=FOREVER).succeeds()
    expect_stats(held=2, waiting=0, grants=5, losses=1)


@scenario(60, is_secure=True, needs_certificate=True)
def tls_errors_name_the_setting_and_no_error_shows_a_secret(testbed):
    certs, other_certs = testbed.cluster.certs, testbed.directory / "other_certs"
    testkit.run(testbed.binary, "certs", other_certs, "--client", "worker")
    ca, address, requests = certs / "ca.pem", testbed.cluster.addresses[0], []
    identity = {"CA": ca, "CERT": certs / "worker.pem", "KEY": certs / "worker.key"}
    standby = testbed.start_driver(ENDPOINTS=address)
    waiting = standby.start_acquire("allowed/a", wait=FOREVER)
    # A race decides whether a client sees the TLS alert or a reset. So try often, with and without the relay.
    # The clients with TLS try only once, because their retries need much CPU time.
    for variables, hint in [
        ({}, "LEASEHOLD_CA"),
        ({"ENDPOINTS": address}, "LEASEHOLD_CA"),
        ({"CA": ca}, "LEASEHOLD_CERT"),
        ({"CA": ca, "CERT": other_certs / "worker.pem", "KEY": other_certs / "worker.key", "ENDPOINTS": address}, "LEASEHOLD_CERT"),
    ]:
        driver = testbed.start_driver(**variables)
        for _ in range(1 if "CA" in variables else 5):
            requests += [(driver.start_acquire("allowed/a"), hint), (driver.send("list", prefix="allowed/"), hint)]
            time.sleep(0.2)
    testbed.stays_held(0, testbed.start_driver(**identity).acquire("allowed/a", HOUR))

    def error_with(**variables):
        done = testkit.attempt(*testbed.command, env=environment({"ENDPOINTS": address} | variables), input="")
        expect(done.returncode and done.stderr, f"the client must refuse its {list(variables)[-1]}")
        return done.stderr

    expect("no-such-file" in error_with(CA=ca, BEARER_FILE=certs / "no-such-file"), "the error must name a file that is missing")
    key = identity["KEY"].read_text()
    for variables, secret in [
        ({"CA": ca, "BEARER_FILE": JWT}, JWT.split(".")[2]),
        ({"BEARER_FILE": JWT}, JWT.split(".")[2]),
        (identity | {"KEY": key}, key.splitlines()[2]),
    ]:
        error = error_with(**variables)
        expect(secret not in error, f"the error shows a secret: {error}")

    for request, hint in requests:
        request.fails(naming=hint)
    wait_for(lambda: "LEASEHOLD_CA" in standby.process.output(), "the hint in the log of a waiter")
    expect(not waiting.answer, f"the waiter has ended with {waiting.answer}")


@scenario(61)
def a_waiter_warns_about_a_silent_network_but_not_about_a_long_wait(testbed):
    driver, address = testbed.start_driver(), testbed.cluster.relays[0].address
    held, request = wait_behind_rival(testbed, driver, "standby", TTL)

    testbed.wait_for_ttl((REQUEST_TIMEOUT + 1) * 1000)
    expect(not driver.warnings(address), f"there was no outage: {driver.warnings(address)}")
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    wait_for(lambda: driver.warnings(address), "a warning with the node's address", 2 * WAIT_TIMEOUT)
    testbed.reset()
    testbed.cluster.release(held)
    testbed.stays_held(0, request.lease())
