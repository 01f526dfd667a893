"""A real cluster for the tests of an application. The pytest fixture `leasehold` is a new `Cluster` for each test."""

from __future__ import annotations

import os
import shutil
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, suppress
from importlib import metadata
from uuid import uuid4

from .. import Client, Lease, Store
from .._connection import Connection
from .._shared import logging_failure
from .._waiting import block_on, flush
from ._dev import DevProcess

__all__ = ["Cluster"]

# In seconds. It is long, because the machines that run tests are often busy.
_TIMEOUT = 60
_POLL_INTERVAL = 0.01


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
        binary = _find_binary()
        self._rivals: list[tuple[Client, Lease]] = []
        with ExitStack() as cleanup:
            cleanup.callback(_replace_variables, _replace_variables({}))
            self._dev = DevProcess(binary)
            cleanup.callback(self._dev.close)
            self.endpoints, self._node, self.store_address = self._dev.addresses
            os.environ.update(LEASEHOLD_ENDPOINTS=self.endpoints, LEASEHOLD_STORE=self.store_address, LEASEHOLD_BINARY=binary)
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
        self._dev.call_unless_closed("cut-off")

    def reconnect(self) -> None:
        """Ends `cut_off`. The clients reconnect automatically."""
        self._dev.call_unless_closed("reconnect")

    def take_over(self, resource: str) -> Lease:
        """Ends the leases and lock-delays of a resource by force, and returns the lease of a rival client.

        The store has already seen the rival's token. The old holder may not notice the loss yet, as after a pause.
        Each claim ahead of the rival in the queue is granted and then ended. For a semaphore, the rival takes the
        lowest free slot. With the name of a shard or slot, such as "orders#2", it ends and takes only that one.
        The rival keeps its lease until you release it or the test ends, even during `cut_off`.
        """
        name = f"rival/{uuid4().hex}"
        rival = Client(self._node, holder=name, timeout=_TIMEOUT)
        # Raises the usual errors for a bad name.
        rival.get(resource)
        # A claim gets the lowest free slot, so the rival holds the other free ones until it has the right one.
        with ExitStack() as others, ThreadPoolExecutor(1) as thread:
            while True:
                whole, slots, slot = self._dev.call("end-others", resource, name)
                request = thread.submit(rival.acquire, whole, wait=_TIMEOUT, slots=int(slots) or None)
                while not wait([request], _POLL_INTERVAL).done:
                    self._dev.call("end-others", resource, name)
                lease = request.result()
                if slot in ("", lease.fenced_as):
                    break
                others.callback(lease.release)
        self._rivals.append((rival, lease))
        Store(self.store_address, timeout=_TIMEOUT).fenced(lease).write()
        return lease

    def revoke(self, resource: str) -> None:
        """Revokes the leases of a resource, as `leasehold revoke` does. Their holders then get a stop notice.

        Does not wait until the leases have ended. With the name of a shard or slot, it revokes only that lease.
        """
        self._dev.call("revoke", resource)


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
