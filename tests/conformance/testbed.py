"""The testbed of a scenario: a cluster, its relays, drivers, and the rival with its oracle."""

import itertools
import random
import signal
import threading
import time
from concurrent.futures import Future
from contextlib import closing, suppress

from cluster import WAIT_TIMEOUT, Cluster, wait_for
from driver import Driver, expect
from relay import Relay, connect
from testkit import Failure

# Seconds between two checks of a lease, and between two attempts of the rival.
PAUSE = 0.2
REFUSALS = ("HELD", "IN_LOCK_DELAY", "KIND_MISMATCH")


def in_background(function, *arguments):
    """Returns the `Future` of the call. Its thread does not delay the runner's exit."""
    future = Future()

    def call():
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)

    threading.Thread(target=call, daemon=True).start()
    return future


class Rival:
    """A client that tries to take the drivers' leases. It calls the nodes over HTTP/JSON, bypassing the relays."""

    def __init__(self, cluster, leases):
        self.cluster, self.leases, self.grants, self.attempts = cluster, leases, [], 0
        self.is_over = threading.Event()
        self.attack = in_background(self._attack)

    def acquire(self, resource, wait=WAIT_TIMEOUT, refusals=()):
        lease = self.cluster.acquire(resource, wait, refusals)
        if lease:
            self.grants.append((resource, int(lease["token"]), time.monotonic()))
        return lease

    def enqueue(self, resource):
        """Waits for the resource in the background. Returns the `Future` of the lease, once the claim is queued."""
        length = self.cluster.count(resource, "queueLength")
        lease = in_background(self.acquire, resource, 10 * WAIT_TIMEOUT)
        wait_for(lambda: self.cluster.count(resource, "queueLength") > length, "the rival's place in the queue")
        return lease

    def try_to_take(self, lease):
        with lease.lock:
            if time.monotonic() < min(lease.promised, lease.ended_at):
                self.attempts += 1
                if taken := self.acquire(lease.resource, 0, REFUSALS):
                    self.cluster.release(taken)

    def _attack(self):
        while not self.is_over.wait(PAUSE):
            for lease in random.sample(self.leases, min(len(self.leases), 3)):
                self.try_to_take(lease)

    def verify(self):
        """The oracle. A busy machine only delays grants and shortens the promised validity, so it cannot cause false positives."""
        self.is_over.set()
        self.attack.result()
        for resource, token, granted_at in self.grants:
            for lease in self.leases:
                overlap = min(lease.promised, lease.ended_at) - granted_at
                expect(
                    lease.resource != resource or token < lease.token or overlap <= 0,
                    f"TWO HOLDERS of {resource!r}: the rival got token {token}, and the library relied on token "
                    f"{lease.token} for another {overlap:.3f} s",
                )


class Testbed:
    """The processes of one scenario. They end with `stack`. `has_shards` says whether the library supports shards.

    `rows` is a regular expression that selects rows of the table in inputs.py.
    """

    def __init__(self, stack, directory, binary, command, has_shards=True, rows="", **cluster):
        directory.mkdir()
        self.rows = rows
        self.stack, self.directory, self.binary, self.command, self.has_shards = stack, directory, binary, command, has_shards
        self.cluster, self.drivers, self.leases = self.start_cluster("cluster", **cluster), [], []
        self.rival, self.groups, self.driver_numbers = Rival(self.cluster, self.leases), [], itertools.count()

    def start_cluster(self, name, **options):
        return Cluster(self.stack, self.directory / name, self.binary, **options)

    def start_relay(self, target, listener=None):
        return self.stack.enter_context(closing(Relay(target, listener)))

    def start_driver(self, command=None, timeout=None, **variables):
        """`timeout` replaces the request timeout. `variables` are named without LEASEHOLD_. The driver has not connected yet."""
        command = [*(["env", f"DRIVER_TIMEOUT={timeout}"] if timeout else []), *(command or self.command)]
        variables.setdefault("ENDPOINTS", ",".join(relay.address for relay in self.cluster.relays))
        if self.cluster.store:
            variables.setdefault("STORE", self.cluster.store)
        name = f"driver-{next(self.driver_numbers)}"
        driver = Driver(self.stack, self.directory, name, command, variables, self.leases)
        self.drivers.append(driver)
        return driver

    def kill(self, driver):
        driver.signal(signal.SIGKILL)
        driver.process.wait()
        self.drivers.remove(driver)

    def end_drivers(self):
        for driver in self.drivers:
            driver.process.stdin.close()
        for driver in self.drivers:
            driver.wait_for_exit()

    def connected_driver(self, **options):
        """A driver that has had quick responses, and whose next request needs no handshake."""
        driver = self.start_driver(**options)
        driver.acquire("warm-up", wait=WAIT_TIMEOUT * 1000).send("release").succeeds()
        return driver

    def hold(self, *kinds):
        """Makes all relays hold back these kinds of traffic."""
        for relay in self.cluster.relays:
            relay.hold(*kinds)

    def resume(self):
        self.hold()

    def reset(self, *kinds):
        """Resets all connections, which drops the held traffic. From then on, the relays hold only these kinds of traffic."""
        for relay in self.cluster.relays:
            relay.reset()
        self.hold(*kinds)

    def delay_responses(self, duration):
        for relay in self.cluster.relays:
            relay.response_delay = duration / 1000

    def withheld(self):
        return sum(relay.withheld for relay in self.cluster.relays)

    def on_next_request(self, action, containing=""):
        """Calls `action` with the connection before the next request is forwarded. Returns a function that awaits its result."""
        results, once = [], threading.Lock()

        def on_request(connection, data):
            if containing.encode() in data and once.acquire(blocking=False):
                results.append(action(connection))

        for relay in self.cluster.relays:
            relay.on_request = on_request
        return lambda: wait_for(lambda: results, "the client's next request")[0]

    def record_until(self, containing):
        """Returns a function that awaits the next such request, and returns all bytes of its connection up to it."""
        return self.on_next_request(lambda connection: bytes(connection.recording), containing)

    def replay_acquire(self, recording, resource):
        """Replays a recorded Acquire as a delayed duplicate. Returns whether it was granted."""
        answers = bytearray()

        def is_decided():
            with suppress(TimeoutError):
                answers.extend(node.recv(1 << 16))
            return b"ENDED" in answers or self.cluster.token(resource)

        with connect(self.cluster.addresses[0]) as node:
            node.sendall(recording)
            node.settimeout(PAUSE)
            wait_for(is_decided, "the outcome of a late Acquire")
        return b"ENDED" not in answers

    def revoke(self, resource, token):
        self.cluster.run("revoke", resource, "--token", token, "--reason", "a test", "--no-wait")

    def force_release(self, lease):
        lease.expect_end()
        self.cluster.run("force-release", lease.resource, "--token", lease.token, "--reason", "a test")

    def wait_for_holder(self, resource):
        """Waits until the resource is held, and returns the token."""
        return wait_for(lambda: self.cluster.token(resource), f"a lease on {resource!r}")

    def wait_for_count(self, resource, field, count):
        wait_for(lambda: self.cluster.count(resource, field) == count, f"{field} = {count} on {resource!r}")

    def wait_for_queue(self, resource, *claims):
        """Waits until `Cluster.queue` returns these claims."""
        try:
            wait_for(lambda: self.cluster.queue(resource) == list(claims), f"the queue {list(claims)} on {resource!r}")
        except Failure as failure:
            raise Failure(f"{failure}; it is {self.cluster.queue(resource)}") from None

    def wait_for_ttl(self, ttl):
        """Waits until the cluster has expired each lease with this ttl that gets no more renewals."""
        self.cluster.acquire("timer", ttl=ttl / 1000)
        wait_for(lambda: not self.cluster.token("timer"), "the expiry of a lease", WAIT_TIMEOUT + ttl / 1000)

    def stays_held(self, duration, *leases):
        """Checks the leases for `duration` and at least once. Returns the longest remaining validity."""
        until, most = time.monotonic() + duration / 1000, 0
        while True:
            is_last = time.monotonic() >= until
            for lease in leases:
                remaining = lease.check()
                expect(remaining is not None and not lease.is_reported_lost(), f"{lease.resource!r} is lost")
                most = max(most, remaining)
            if is_last:
                break
            time.sleep(PAUSE)
        for lease in leases:
            self.rival.try_to_take(lease)
        return most
