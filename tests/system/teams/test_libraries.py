"""The client libraries and `lock` follow a token file whose tokens expire."""

import itertools
import json
import threading
import time
from contextlib import ExitStack, contextmanager

import pytest

from driver import FOREVER, Driver
from shared_cluster import LEASES
from testkit import ROOT, Process, wait_for

JOB, TTL, LIFETIME = "apps/billing/job", 6_000, 6
DRIVERS = {
    "go": [ROOT / "target/plain-go-driver"],
    "java": [ROOT / "tests/conformance/drivers/java"],
    "node": [ROOT / "target/node/bin/node", ROOT / "clients/node/tests/driver.mjs"],
}


@contextmanager
def rotating(cluster, issuer, member, work):
    """Rotates the member's token each second, as a kubelet would. After the block, calls `work` until two successive lifetimes have passed."""
    is_over = threading.Event()

    def rotate():
        while not is_over.wait(1):
            member.use(issuer.token(lifetime=LIFETIME))

    member.use(issuer.token(lifetime=LIFETIME))
    thread = threading.Thread(target=rotate)
    thread.start()
    try:
        yield
        for _ in range(2):
            probe = cluster.member(member.token)
            wait_for(lambda: work() or probe.reads() == {"BEARER_EXPIRED"}, "the expiry of a token in use", pause=0.2)
    finally:
        is_over.set()
        thread.join()


def outlast_ttl(cluster, member):
    """Waits until the member's token has expired, and then a lease with the same ttl that nobody renews."""
    cluster.wait_until(member.token, "BEARER_EXPIRED")
    cluster.run("acquire", "control", f"--ttl={TTL}ms")
    cluster.run("acquire", "control", "--wait=5m")


def state(cluster):
    return cluster.member(None).call(f"{LEASES}/Get", resource=JOB)["state"]


def queue(cluster, length):
    """The holders of the waiting claims, once the queue has this length."""
    return wait_for(
        lambda: len(waiting := state(cluster).get("queue", [])) == length and [it.get("holder") for it in waiting], "the waiters", timeout=60
    )


@pytest.mark.parametrize("language", DRIVERS)
def test_a_library_works_through_rotations_and_keeps_its_lease_while_its_token_is_expired(directory, cluster, issuer, language):
    member, counter = cluster.member(issuer.token()), itertools.count(1)
    with ExitStack() as stack:
        start = lambda name: Driver(stack, directory, name, DRIVERS[language], member.variables(), [])
        with rotating(cluster, issuer, member, lambda: lease.increments_to(next(counter))):
            holder, waiter = start("holder"), start("waiter")
            lease = holder.acquire(JOB, TTL)
            waiting = waiter.start_acquire(JOB, TTL, FOREVER)
            queue(cluster, 1)
            later = cluster.spawn("later", "acquire", JOB, "--wait=5m", "--holder=later")
            order = queue(cluster, 2)
        assert queue(cluster, 2) == order and not waiting.is_over.is_set() and not waiter.warnings("lost its place")

        cluster.wait_until(member.token, "BEARER_EXPIRED")
        refused = holder.start_acquire(f"{JOB}-2")
        outlast_ttl(cluster, member)
        refused.fails("UNAVAILABLE")
        assert lease.check() and state(cluster)["lease"]["token"] == str(lease.token)
        later.stop()
        lease.send("release").succeeds()
        assert state(cluster).get("lease", {}).get("token") != str(lease.token)

        member.use(issuer.token())
        waiting.lease().increments_to(next(counter))
        holder.acquire(f"{JOB}-2").increments_to(1)


def test_lock_works_through_rotations_and_keeps_its_lease_while_its_token_is_expired(directory, cluster, issuer):
    member, done = cluster.member(issuer.token()), directory / "done"

    def lock(name, *command):
        options = [f"--ttl={TTL}ms", "--wait=5m", f"--holder={name}"]
        return Process(directory, name, [member.binary, "lock", JOB, *options, "--", *command], env=member.environment())

    def write():
        member.run("data", "put", JOB, "key", str(time.monotonic()), "--token", token)

    with rotating(cluster, issuer, member, write):
        holder = lock("holder", "sh", "-c", f"until [ -e {done} ]; do sleep 0.1; done")
        token = wait_for(lambda: state(cluster).get("lease"), "the lease", holder)["token"]
        waiter = lock("waiter", member.binary, "data", "put", JOB, "key", "waiter")
        queue(cluster, 1)
        cluster.spawn("later", "acquire", JOB, "--wait=5m", "--holder=later")
        queue(cluster, 2)
    assert queue(cluster, 2) == ["waiter", "later"]

    outlast_ttl(cluster, member)
    refused = member.attempt("lock", f"{JOB}-2", "--timeout=2s", "--", "true")
    assert refused.returncode == 69 and "expired" in refused.stderr
    assert state(cluster)["lease"]["token"] == token and queue(cluster, 2) == ["waiter", "later"]
    done.touch()
    holder.finish()
    claims = json.loads(cluster.run("history", JOB, "--output=json"))["claims"]
    assert [it["state"] for it in claims if str(it["token"]) == token] == ["released"]

    member.use(issuer.token())
    waiter.finish()
    assert member.run("data", "get", JOB, "key").strip() == "waiter"
