"""The runner's side of the driver protocol, which README.md describes. Durations are in milliseconds."""

import itertools
import json
import math
import os
import signal
import subprocess
import threading
import time
from contextlib import suppress
from pathlib import Path

import testkit
from cluster import WAIT_TIMEOUT, wait_for
from testkit import Failure

# The ttl of a lease that must be renewed, and of one that must not expire.
TTL, HOUR = 6_000, 3_600_000
FOREVER = -1
# The default request timeout of the client libraries, in seconds.
REQUEST_TIMEOUT = 10
# The request timeout of a driver whose scenario waits for it.
SHORT_TIMEOUT = 4_000
# A client may rely on this fraction of a ttl at most, because clocks run at different rates.
CLOCK_DRIFT_FACTOR = 0.999 / 1.001
OPEN_REQUESTS_MAX = 250


def expect(is_true, complaint):
    if not is_true:
        raise Failure(complaint)


def clear_environment():
    """Removes the user's settings, because the drivers, the servers and the CLI would inherit them."""
    for name in [name for name in os.environ if name.startswith(("LEASEHOLD_", "DRIVER_TIMEOUT"))]:
        del os.environ[name]


def environment(variables):
    """The environment of a driver. `variables` are named without LEASEHOLD_."""
    return os.environ | {f"LEASEHOLD_{key}": str(value) for key, value in variables.items()}


class Work:
    """The work on one shard under one token. Its timestamps are taken when the runner reads the events."""

    def __init__(self, event):
        self.shard, self.token = event["shard"], int(event["token"])
        self.started_at, self.stopped_at = time.monotonic(), math.inf
        self.values, self.has_saved, self.is_hanging = [], False, False

    def record(self, event):
        if event["event"] == "counted":
            self.values.append(event["value"])
            self.has_saved = event["last"]
        elif event["event"] == "stopping":
            self.is_hanging = True
        else:
            self.stopped_at = time.monotonic()


class Request:
    """A request to a driver. `sent_at` is the time just before it was sent. For `shards`, `work` maps each token to its `Work`."""

    def __init__(self, driver, fields):
        self.driver, self.fields, self.sent_at = driver, fields, time.monotonic()
        self.id, self.answer, self.is_over, self.work = fields["id"], None, threading.Event(), {}
        self.answered_at = math.inf

    def wait(self, timeout=WAIT_TIMEOUT):
        """Returns the response, which may be an error."""
        expect(self.is_over.wait(timeout), f"waited {timeout} s for the answer to {self.fields}")
        expect(self.answer, f"the driver has ended without an answer to {self.fields}")
        return self.answer

    def succeeds(self):
        expect("error" not in self.wait(), f"{self.fields} must succeed, but got {self.answer}")
        return self.answer

    def fails(self, error=None, naming=""):
        """Expects a failure. Without `error`, any error passes, even a timeout. `naming` is part of the message."""
        answer = self.wait(WAIT_TIMEOUT + REQUEST_TIMEOUT)
        expect("error" in answer and error in (None, answer["error"]), f"{self.fields} must fail with {error or 'an error'}, but got {answer}")
        expect(naming in answer.get("message", ""), f"the message must contain {naming!r}, but got {answer}")

    def lease(self):
        """Returns the acquired lease. From now on, the rival client tries to acquire the same resource."""
        lease = Lease(self)
        self.driver.leases.append(lease)
        return lease


class Lease:
    """A driver's lease. The library has reported it as valid until `promised`. `ended_at` is when the scenario ended it."""

    def __init__(self, request):
        self.answer, self.driver, self.id = request.succeeds(), request.driver, request.id
        self.resource, self.ttl = request.fields["resource"], request.fields["ttl"]
        self.token, self.promised, self.ended_at = int(self.answer["token"]), 0, math.inf
        # The rival holds this lock during an attempt, so that it does not acquire a resource that the scenario has just freed.
        self.lock = threading.Lock()
        self.remaining = self._note_promise(request)

    def _note_promise(self, request):
        remaining = request.succeeds()["remaining"]
        expect(remaining <= self.ttl * CLOCK_DRIFT_FACTOR, f"{remaining} ms of a ttl of {self.ttl} ms leave no margin")
        self.promised = max(self.promised, request.sent_at + remaining / 1000)
        return remaining

    def send(self, op, **fields):
        if op in ("release", "abandon"):
            self.expect_end()
        return self.driver.send(op, of=self.id, **fields)

    def expect_end(self):
        """Tells the oracle that the scenario now ends this lease."""
        with self.lock:
            self.ended_at = min(self.ended_at, time.monotonic())

    def check(self, request=None):
        """The time that is left, or None if the lease is lost. `request` is a `check` that was sent before."""
        request = request or self.send("check")
        return None if request.wait().get("error") == "LOST" else self._note_promise(request)

    def should_stop(self):
        return self.send("should_stop").succeeds()["should_stop"]

    def increments_to(self, value):
        found = self.send("increment").succeeds()["value"]
        expect(found == value, f"the counter of {self.resource!r} must be {value}, but is {found}")

    def write(self, mutation, key, value="", handle=0):
        """Starts a write under the lease's grant, which has no sequence number."""
        return self.send("write", mutation=mutation, key=key, value=value, handle=handle)

    def wait_for_notice(self):
        """Waits for the event `notice` without sending a request. Returns the lease's remaining time at that event."""
        wait_for(lambda: self.id in self.driver.notices, f"notice for {self.resource!r}")
        return self.driver.notices[self.id]

    def is_reported_lost(self):
        return self.id in self.driver.lost_at

    def wait_for_loss(self):
        """Waits for the event `lost` without sending a `check`. Returns the time of its arrival."""
        wait_for(self.is_reported_lost, f"the event that {self.resource!r} is lost")
        expect(self.check() is None, f"{self.resource!r} was reported as lost, but `check` succeeds")
        return self.driver.lost_at[self.id]


class Driver:
    """A driver's process. It adds its leases to the list `leases`."""

    def __init__(self, stack, directory, name, command, variables, leases):
        self.process = testkit.Process(directory, name, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=environment(variables))
        stack.callback(self.signal, signal.SIGKILL)
        self.leases, self.ids, self.open = leases, itertools.count(1), {}
        self.lost_at, self.notices, self.leaders, self.outages, self.bad_lines = {}, {}, [], set(), []
        # The error that has ended each observer, by the id of its request.
        self.failures = {}
        # No response or event is recorded while another thread holds this lock.
        self.receiving = threading.Lock()
        threading.Thread(target=self._read, daemon=True).start()
        # Wait for the driver to start, so that a slow startup does not count towards its first real request.
        self.send("suspend", duration=0).wait(testkit.TIMEOUT)

    def _read(self):
        for line in self.process.stdout:
            try:
                with self.receiving:
                    self._receive(json.loads(line))
            except (ValueError, KeyError, AttributeError, TypeError):
                self.bad_lines.append(line)
        for request in list(self.open.values()):
            request.is_over.set()

    def _receive(self, message):
        if message.get("event") == "lost":
            self.lost_at.setdefault(message["of"], time.monotonic())
        elif message.get("event") == "notice":
            self.notices[message["of"]] = message["remaining"]
        elif message.get("event") == "unavailable":
            self.outages.add(message["of"])
        elif message.get("event") == "failed":
            self.failures[message["of"]] = message["error"]
        elif message.get("event") == "leader":
            self.leaders.append((int(message["token"] or 0), message["note"]))
        elif message.get("event") == "started":
            self.open[message["of"]].work[message["token"]] = Work(message)
        elif message.get("event") in ("counted", "stopping", "stopped"):
            self.open[message["of"]].work[message["token"]].record(message)
        else:
            request = self.open.pop(message["id"])
            request.answered_at, request.answer = time.monotonic(), message
            request.is_over.set()

    def wait_for_exit(self):
        """Fails on a non-zero exit status, such as that of Go's race detector."""
        wait_for(lambda: self.process.poll() is not None, "the driver's exit")
        expect(self.process.returncode == 0, f"the driver has ended with status {self.process.returncode}")
        expect(not self.bad_lines, f"these lines are neither answers nor events: {self.bad_lines[:3]}")

    def exit(self):
        """Ends the driver's input, and waits for its exit."""
        self.process.stdin.close()
        self.wait_for_exit()

    def warnings(self, *words):
        """The warnings in the log that contain all these words."""
        return [line for line in self.process.output().splitlines() if "warn" in line.lower() and all(it in line for it in words)]

    def signal(self, number):
        """Signals the whole process group, because the command may be a wrapper."""
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def pause(self):
        """Sends SIGSTOP and waits until all threads have stopped, because they can run on for a while."""

        def states(process):
            with suppress(OSError):
                if os.getpgid(int(process.name)) == self.process.pid:
                    return [stat.read_text().rpartition(") ")[2][0] for stat in process.glob("task/*/stat")]
            return []

        def is_stopped():
            return {state for process in Path("/proc").glob("[0-9]*") for state in states(process)} - {"Z"} == {"T"}

        self.signal(signal.SIGSTOP)
        wait_for(is_stopped, "the driver to stop")

    def send(self, op, **fields):
        request = Request(self, {"id": next(self.ids), "op": op, **fields})
        self.open[request.id] = request
        try:
            os.write(self.process.stdin.fileno(), json.dumps(request.fields).encode() + b"\n")
        except BrokenPipeError:
            raise Failure(f"the driver has ended before {request.fields}") from None
        return request

    def send_many(self, send, items):
        """Calls `send` with each item, and yields the requests, with a limited number in flight."""
        for first in range(0, len(items), OPEN_REQUESTS_MAX):
            yield from [send(item) for item in items[first : first + OPEN_REQUESTS_MAX]]

    def start_acquire(self, resource, ttl=TTL, wait=0, **options):
        """Starts an acquire."""
        return self.send("acquire", resource=resource, ttl=ttl, wait=wait, **options)

    def acquire(self, resource, ttl=TTL, **options):
        return self.start_acquire(resource, ttl, **options).lease()

    def reads(self, resource, key, value):
        found = self.send("read", resource=resource, key=key).succeeds()["value"]
        expect(found == value, f"the key {key!r} of {resource!r} must be {value!r}, but is {found!r}")

    def stats(self):
        return self.send("stats").succeeds()

    def wait_for_leader(self, token, note):
        wait_for(lambda: self.leaders[-1:] == [(token, note)] or self.failures, f"the observer to yield {token, note}")
        expect(not self.failures, f"the observer has ended with {self.failures}")

    def suspend(self, duration):
        """Simulates a system suspend. The oracle drops earlier promises, because only the library's clock jumps."""
        for lease in self.leases:
            with lease.lock:
                lease.promised = min(lease.promised, time.monotonic())
        self.send("suspend", duration=duration).succeeds()
