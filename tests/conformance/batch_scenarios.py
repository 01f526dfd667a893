"""The scenarios for calls that share requests and commits, and for the round trips that a library must save."""

import itertools

from cluster import wait_for
from driver import FOREVER, HOUR, expect
from relay import REQUESTS, RESPONSES
from scenarios import scenario
from store_scenarios import start_with_store_relay


def acquire_all(driver, names, wait=0):
    return driver.send("acquire_all", resources=names, ttl=HOUR, wait=wait)


@scenario(89)
def acquire_all_sends_its_claims_together_and_stops_at_a_held_resource(testbed):
    cluster, driver = testbed.cluster, testbed.connected_driver()
    testbed.stays_held(0, driver.acquire("job", HOUR))
    names = [f"free/{number:03}" for number in range(200)]
    testbed.hold(RESPONSES)
    request = acquire_all(driver, names)
    granted = wait_for(lambda: (tokens := cluster.tokens()).keys() >= set(names) and tokens, "all grants before the first response")
    testbed.reset()
    tokens = [int(token) for token in request.succeeds()["tokens"]]
    expect(tokens == [granted[name] for name in names] == sorted(tokens), f"wrong tokens or order after a lost response: {tokens}")

    names = [f"busy/{number:02}" for number in range(60)]
    held, events = [testbed.rival.acquire(names[number]) for number in (1, 40)], cluster.watch(names[-1])
    acquire_all(driver, names).fails("HELD")
    request = acquire_all(driver, names, FOREVER)
    for lease in held:
        testbed.wait_for_queue(lease["resource"], "connected")
        taken = sorted(name for name in cluster.tokens() if name.startswith("busy/") and name > lease["resource"])
        expect(set(taken) <= {names[40]} and not events, f"the client has taken {taken or names[-1]} before {lease['resource']}")
        cluster.release(lease)
    expect(len(request.succeeds()["tokens"]) == len(names), f"the set is incomplete: {request.answer}")


@scenario(90)
def two_callers_of_acquire_all_never_both_fail_on_free_resources(testbed):
    drivers = [testbed.connected_driver(), testbed.connected_driver()]
    testbed.stays_held(0, drivers[0].acquire("job", HOUR))
    for race in range(20):
        names = [f"race-{race}/{number:02}" for number in range(30)]
        sets = names[:25], names[race % 5 :]
        requests = [acquire_all(driver, its_names) for driver, its_names in zip(drivers, sets, strict=True)]
        errors = sorted(request.wait().get("error", "") for request in requests)
        expect(errors == ["", "HELD"], f"exactly one of two callers must get its set, but their errors are {errors}")


@scenario(91, has_store=True)
def concurrent_writes_under_a_lease_share_round_trips_and_are_applied_at_most_once(testbed):
    cluster, (driver, relay) = testbed.cluster, start_with_store_relay(testbed)
    lease = driver.acquire("job", HOUR)
    lease.increments_to(1)

    def append_to_each(prefix):
        keys = [f"{prefix}/{number}" for number in range(100)]
        return {key: lease.send("store", call="append", keys=[key], size=1) for key in keys}

    # One round trip for each write would take longer than the runner waits.
    relay.response_delay = 0.3
    requests = append_to_each("slow")
    wait_for(lambda: all(request.is_over.is_set() for request in requests.values()), "100 concurrent writes")
    relay.response_delay = 0

    relay.hold(RESPONSES)
    requests |= append_to_each("lost")
    # The first response arrives, and all later ones are lost until several writes are applied.
    wait_for(lambda: relay.withheld, "the response to the first write")
    relay.on_request = lambda connection, data: relay.hold(RESPONSES)
    relay.hold()
    wait_for(lambda: len(cluster.call_store("List", resource="job", prefix="lost/").get("entries", [])) > 2, "further writes")
    relay.on_request = lambda connection, data: None
    relay.reset()
    relay.hold()
    for key, request in requests.items():
        error, times = request.wait().get("error"), len(cluster.value("job", key) or "")
        expect(times <= 1, f"COUNTED TWICE: the append to {key!r} was applied {times} times")
        allowed = {None: [1], "UNAVAILABLE": [0, 1]}.get(error, [])
        expect(times in allowed, f"the append to {key!r} was applied {times} times, and has returned {request.answer}")
    lease.increments_to(2)
    testbed.stays_held(0, lease)


@scenario(92)
def a_waiter_with_a_long_ttl_gets_its_lease_without_another_request(testbed):
    driver, held = testbed.connected_driver(), testbed.rival.acquire("job")
    request = driver.start_acquire("job", HOUR, FOREVER)
    testbed.wait_for_queue("job", "connected")
    testbed.hold(REQUESTS)
    testbed.cluster.release(held)
    lease = request.lease()
    expect(lease.remaining > 0.8 * HOUR, f"a lease of an hour is valid for only {lease.remaining} ms")
    testbed.stays_held(0, lease)
    testbed.resume()


@scenario(93, size=3)
def calls_follow_a_leader_transfer(testbed):
    cluster, driver = testbed.cluster, testbed.connected_driver()
    lease, numbers, receivers = driver.acquire("job", HOUR), itertools.count(), []
    for relay in cluster.relays:
        relay.on_request = lambda connection, data: receivers.append(connection.relay.target) if b"probe/" in data else None

    def reaches_the_leader():
        driver.start_acquire(f"probe/{next(numbers)}", HOUR).succeeds()
        return receivers[-1] == cluster.leader()

    wait_for(reaches_the_leader, "a call to the first leader")
    old = cluster.leader()
    cluster.run("cluster", "transfer-leader")
    wait_for(lambda: cluster.leader() not in (None, old), "another leader")
    wait_for(reaches_the_leader, "a call to the new leader")
    testbed.stays_held(0, lease)
