"""A real cluster for the tests of an application. The pytest fixture `leasehold` is a new `Cluster` for each test."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from importlib import metadata
from pathlib import Path
from typing import Any

from .. import Client, Lease, Store
from .._connection import Connection
from .._shared import logging_failure
from .._waiting import block_on, flush

__all__ = ["Cluster"]

# In seconds. It is long, because the machines that run tests are often busy.
_TIMEOUT = 60
# The exit code of the CLI for a lease that has already ended.
_LEASE_ENDED = 76


class Cluster:
    """One node and one store, which run within `with Cluster() as cluster`. Use one cluster at a time.

    The block replaces all LEASEHOLD_* variables, so new clients and child processes use this cluster. The clients and
    stores that exist already are redirected to it, whatever their settings are. They never return to those settings,
    because a thread that outlives its test must not reach production. The servers also exit if this process is killed.

    Attributes:
        endpoints: The address of the node for the application, as in LEASEHOLD_ENDPOINTS.
        store_address: The address of the store, as in LEASEHOLD_STORE.
    """

    endpoints: str
    store_address: str

    def __enter__(self) -> Cluster:
        self._binary = _find_binary()
        self._rivals: list[tuple[Client, Lease]] = []
        with ExitStack() as cleanup:
            cleanup.callback(_replace_variables, _replace_variables({}))
            command = [sys.executable, "-I", str(Path(__file__).with_name("_relay.py")), self._binary]
            # In its own session, so that the cluster still serves the test's cleanup after Ctrl-C.
            self._relay = subprocess.Popen(
                command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, start_new_session=True
            )
            cleanup.callback(self._relay.communicate, "stop\n")
            self.endpoints, self._node, self.store_address = self._read_answer().split()
            os.environ.update(
                LEASEHOLD_ENDPOINTS=self.endpoints, LEASEHOLD_STORE=self.store_address, LEASEHOLD_BINARY=self._binary
            )
            for connection in list(Connection.instances):
                connection.redirect(self.endpoints if connection.server == "node" else self.store_address)
            self._cleanup = cleanup.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        with self._cleanup:
            # An open client would keep calling the stopped node, and delay the exit of this process.
            self.reconnect()
            for connection in list(Connection.instances):
                if connection.settings and connection.settings.addresses in ([self.endpoints], [self._node]):
                    with logging_failure("a client's leases", None):
                        connection.get().abandon_all()
                        block_on(connection.get().close())
            flush()

    def cut_off(self) -> None:
        """Disconnects the application's clients from the node, even in child processes. They still reach the store."""
        self._tell_relay("cut")

    def reconnect(self) -> None:
        """Ends `cut_off`. The clients reconnect automatically."""
        self._tell_relay("reconnect")

    def take_over(self, resource: str) -> Lease:
        """Ends the leases and lock-delays of a resource by force, and returns the lease of a rival client.

        The store has already seen the rival's token. The old holder may not notice the loss yet, as after a pause.
        Each claim ahead of the rival in the queue is granted and then ended. For a semaphore, the rival takes the
        lowest free slot. With the name of a shard or slot, such as "orders#2", it ends and takes only that one.
        The rival keeps its lease until you release it or the test ends, even during `cut_off`.
        """
        name = f"rival-{len(self._rivals) + 1}"
        rival = Client(self._node, holder=name, timeout=_TIMEOUT)
        # Raises the usual errors for a bad name.
        rival.get(resource)
        whole, slot = _split_slot(resource)
        # With another count, a worker could not join beside the rival.
        slots = max((claim["slots"] or 0 for claim in self._claims(whole)), default=0) or None
        if slot is not None and slot >= (slots := slots or slot + 1):
            raise ValueError(f"resource: got {resource!r}, expected a slot below {slots}")

        def acquire() -> Lease:
            # Otherwise the rival could get a free slot without a wait.
            if slots:
                self._end_others(resource, name)
            with ThreadPoolExecutor() as threads:
                # The rival queues, because otherwise an application that acquires in a loop could always be faster.
                request = threads.submit(rival.acquire, whole, wait=_TIMEOUT, slots=slots)
                while not request.done():
                    self._end_others(resource, name)
            return request.result()

        # A claim gets the lowest free slot, so the rival holds the other free ones until it has the right one.
        with ExitStack() as others:
            while (lease := acquire()).slot != slot and slot is not None:
                others.callback(lease.release)
        self._rivals.append((rival, lease))
        Store(self.store_address, timeout=_TIMEOUT).fenced(lease).write()
        return lease

    def revoke(self, resource: str) -> None:
        """Revokes the leases of a resource, as `leasehold revoke` does. Their holders then get a stop notice.

        Does not wait until the leases have ended. With the name of a shard or slot, it revokes only that lease.
        """
        whole, _ = _split_slot(resource)
        for token in {claim["token"] for claim in self._claims(resource)}:
            answer = self._run("revoke", f"--token={token}", "--reason=revoke in a test", "--no-wait", "--", whole)
            if answer.returncode not in (0, _LEASE_ENDED):
                raise RuntimeError(f"the test cluster cannot revoke {resource}: {answer.stderr}")

    def _claims(self, resource: str) -> list[dict[str, Any]]:
        """Returns the leases and the lock-delays."""
        answer = self._run("get", "--", resource)
        if answer.returncode:
            raise RuntimeError(f"the test cluster cannot read {resource}: {answer.stderr}")
        status = json.loads(answer.stdout)
        return [claim for claim in (status, *status["other_leases"], *status["lock_delays"]) if claim["token"]]

    def _end_others(self, resource: str, rival: str) -> None:
        whole, _ = _split_slot(resource)
        for token in {claim["token"] for claim in self._claims(resource) if claim["holder"] != rival}:
            force = ["force-release", f"--token={token}", "--reason=take_over in a test"]
            # `--work-stopped` is refused while shared leases and a lock-delay have the same token. Both commands fail
            # if the lease has ended meanwhile.
            if self._run(*force, "--work-stopped", "--", whole).returncode:
                self._run(*force, "--", whole)

    def _run(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [self._binary, f"--endpoints={self._node}", f"--timeout={_TIMEOUT}s", "--output=json", *arguments]
        return subprocess.run(command, capture_output=True, text=True)

    def _tell_relay(self, command: str) -> None:
        print(command, file=self._relay.stdin, flush=True)
        self._read_answer()

    def _read_answer(self) -> str:
        assert self._relay.stdout
        answer: str = self._relay.stdout.readline()
        if not answer:
            raise RuntimeError(f"`{self._binary} dev` exited: see its stderr, and check that its version matches this package")
        return answer


def _split_slot(name: str) -> tuple[str, int | None]:
    match = re.fullmatch(r"(.*)#([0-9]+)", name)
    return (match[1], int(match[2])) if match else (name, None)


def _replace_variables(new: dict[str, str]) -> dict[str, str]:
    """Replaces all LEASEHOLD_* variables, and returns the old ones."""
    old = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith("LEASEHOLD_")}
    os.environ.update(new)
    return old


def _find_binary() -> str:
    if named := os.environ.get("LEASEHOLD_BINARY"):
        if found := shutil.which(named):
            return os.path.abspath(found)
        raise FileNotFoundError(f"LEASEHOLD_BINARY: got {named!r}, expected the path of the `leasehold` executable")
    # Prefer the wheel's binary, because an inactive virtual environment is not in PATH.
    installed = []
    with suppress(metadata.PackageNotFoundError):
        installed = [str(file.locate()) for file in metadata.files("leasehold-cli") or [] if file.name == "leasehold"]
    for candidate in (*installed, "leasehold"):
        if found := shutil.which(candidate):
            return os.path.abspath(found)
    raise FileNotFoundError(
        "the `leasehold` executable was not found: install the wheel leasehold_cli of the release, put the executable "
        "on PATH, or set LEASEHOLD_BINARY to its path"
    )
