"""The scenario for a library's test kit. One driver runs the kit, and a second one is the application under test."""

import os
import socket

import testkit
from cluster import wait_for
from driver import FOREVER, HOUR, expect
from scenarios import scenario

AWKWARD_NAME = "--a \"b\" 'c' \\ $HOME é 🔒"


def is_listening(address: str) -> bool:
    host, port = address.split(":")
    with socket.socket() as probe:
        return probe.connect_ex((host, int(port))) == 0


@scenario(88)
def the_test_kit_controls_its_cluster(testbed) -> dict[str, int]:
    kit = testbed.start_driver(BINARY=os.path.abspath(testbed.binary))
    started = kit.send("kit", call="start").wait(testkit.TIMEOUT)
    app = testbed.start_driver(ENDPOINTS=started["endpoints"], STORE=started["store"])
    # The runner's rival must not try these leases, because it calls another cluster.
    app.leases = []

    def call(name: str, resource: str = "") -> dict:
        return kit.send("kit", call=name, resource=resource).succeeds()

    def get(resource: str) -> dict:
        return testkit.json_rows(testkit.run(testbed.binary, "--output=json", "--endpoints", started["endpoints"], "get", "--", resource))[0]

    def acquire(resource: str, count: int = 1, **options: object) -> list:
        return [app.acquire(resource, HOUR, lock_delay=HOUR, **options) for _ in range(count)]

    def revoked(resource: str) -> list[bool]:
        status = get(resource)
        return [lease["revoked"] for lease in (status, *status["other_leases"])]

    # The first slot is free, so the rival has to pass it.
    free, _, shard = acquire("shards", 3, slots=4)
    free.send("release").succeeds()
    abandoned, reader = acquire("readers", 2, shared=True)
    abandoned.send("abandon").succeeds()
    old = {AWKWARD_NAME: acquire(AWKWARD_NAME), "readers": [reader], "pool": acquire("pool", 2, slots=3), "shards#2": [shard], "free": []}
    # These calls run at the same time.
    for resource, request in {resource: kit.send("kit", call="take_over", resource=resource) for resource in old}.items():
        rival = request.succeeds()
        expect(rival["fenced_as"] == {"pool": "pool#0"}.get(resource, resource), f"the rival for {resource!r} has got {rival}")
        expect(get(rival["fenced_as"])["token"] == int(rival["token"]), f"the rival does not hold {resource!r}")
        for lease in old[resource]:
            lease.send("release").fails("LOST")
    expect(get("free")["token"] < int(call("take_over", "free")["token"]), "a second take-over must replace the first rival")

    acquire("revoked", 2, slots=2)
    for resource in "revoked", "shards#1", AWKWARD_NAME, "never held":
        call("revoke", resource)
    for resource, expected in {"revoked": [True, True], "shards": [True, False], AWKWARD_NAME: [True]}.items():
        expect(revoked(resource) == expected, f"the revocations of {resource!r} must be {expected}, but are {revoked(resource)}")

    # A status lists only 101 leases.
    *_, last = acquire("many", 103, slots=103)
    call("revoke", "many")
    expect(revoked("many#102") == [True], "the kit must revoke each lease")
    call("take_over", "many")
    last.send("release").fails("LOST")

    [held] = acquire("queue")
    app.start_acquire("queue", HOUR, FOREVER, lock_delay=HOUR)
    wait_for(lambda: get("queue")["queue_length"], "the waiter")
    expect(int(call("take_over", "queue")["token"]) > held.token + 1, "the waiter must get the lease before the rival")

    [paused], short = acquire("paused"), app.acquire("short", 3_000)
    call("cut_off")
    paused.increments_to(1)
    rival = call("take_over", "paused")
    paused.send("increment").fails("LOST")
    call("revoke", "paused")
    short.wait_for_loss()
    call("reconnect")
    expect(get("paused")["token"] == int(rival["token"]) and revoked("paused") == [True], "the kit must work while the application is cut off")
    acquire("after", wait=FOREVER)

    testbed.kill(app)
    kit.exit()
    wait_for(lambda: not is_listening(started["store"]), "the end of the kit's servers")
    return {"scenarios": 1, "kits": 1}
