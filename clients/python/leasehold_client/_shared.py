"""What the blocking classes and those for asyncio have in common: everything that does not wait."""

from __future__ import annotations

import logging
import math
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Generic, Literal, NoReturn, TypeVar

from . import _arguments, _native
from ._arguments import Duration, File, Settings, seconds, text, wrong_type
from ._errors import Error, LeaseLost
from ._native import Call

Native = TypeVar("Native", _native.Client, _native.Store)

os.register_at_fork(after_in_child=_native.count_fork)


@dataclass(frozen=True)
class Holder:
    """A holder of a resource, when it was read. It may have lost its lease since.

    Attributes:
        name: The name that the holder gave itself, for people to read.
        token: The fencing token of its lease.
        note: Its text for other clients, such as its address. Empty if there is none.
        slot: The number of its slot, or None for other kinds of leases.
    """

    name: str
    token: int
    note: str
    slot: int | None


@contextmanager
def logging_failure(ended: str) -> Iterator[None]:
    """For the end of `with`, where an error would hide the result or the exception of the block."""
    try:
        yield
    except (Error, OSError) as error:
        message = "the release of %s is not confirmed, so others may have to wait for the ttl: %s"
        logging.getLogger("leasehold_client").warning(message, ended, error)


class _PerProcess(Generic[Native]):
    """A native client that is created again in each forked child."""

    def __init__(self, create: Callable[[], Native]) -> None:
        self._create: Callable[[], Native] = create
        self._by_process: dict[object, Native] = {_native.this_process(): create()}

    def get(self) -> Native:
        process = _native.this_process()
        # No lock, because a fork could copy it while it is held. All threads get the same result of `setdefault`.
        return self._by_process.get(process) or self._by_process.setdefault(process, self._create())


def _create_client(settings: Settings, cluster_id: str, holder: str | None) -> _native.Client:
    if holder is None:
        host = "".join(letter for letter in socket.gethostname() if "!" <= letter <= "~")
        holder = f"{host[:60]}/{os.getpid()}/python"
    return _native.Client(settings, cluster_id, holder)


class BaseClient:
    def __init__(
        self,
        endpoints: str | Iterable[str] | None = None,
        *,
        cluster_id: str | None = None,
        holder: str | None = None,
        timeout: Duration = 10,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        bearer_file: File | None = None,
    ) -> None:
        """Checks the settings. The client connects when it is first used.

        Args:
            endpoints: All nodes, as "host:port,host:port" or as a list. Default: LEASEHOLD_ENDPOINTS.
            cluster_id: The only cluster to use, as `leasehold status` shows it. Default: LEASEHOLD_CLUSTER_ID, or else
                the cluster that answers.
            holder: This holder's name, for people to read. Default: "host/pid/python".
            timeout: The limit for a request with its retries, in seconds or as a timedelta. The wait of an acquire
                does not count. After it, the client takes up to 2 s more to find the cause for the error.
            ca: The PEM file with the CA of the nodes' certificates. It switches TLS on. Default: LEASEHOLD_CA.
            cert: The PEM file with this client's certificate. Default: LEASEHOLD_CERT.
            key: The PEM file with the key of that certificate. Default: LEASEHOLD_KEY.
            bearer_file: A file with a bearer token. Default: LEASEHOLD_BEARER_FILE.

        Raises:
            ValueError: A setting is missing or not allowed, or a file cannot be used.
        """
        endpoints = _arguments.addresses("endpoints", endpoints, "LEASEHOLD_ENDPOINTS")
        settings = Settings(endpoints, timeout, ca, cert, key, bearer_file)
        cluster_id = os.environ.get("LEASEHOLD_CLUSTER_ID", "") if cluster_id is None else cluster_id
        holder = None if holder is None else text("holder", holder)
        self._clients = _PerProcess(partial(_create_client, settings, text("cluster_id", cluster_id), holder))

    @property
    def _native(self) -> _native.Client:
        return self._clients.get()


class BaseLease:
    def __init__(self, native: _native.Lease) -> None:
        self._native = native
        self._was_ended = False

    @property
    def resource(self) -> str:
        """The name of the resource."""
        return self._native.resource

    @property
    def token(self) -> int:
        """The fencing token. Each later holder has a larger one. Send it with every write to the protected storage."""
        return self._native.token

    @property
    def fenced_as(self) -> str:
        """The name under which storage must compare tokens: "pool#3" for slot 3 of "pool", or else the resource."""
        return self._native.fenced_as

    @property
    def slot(self) -> int | None:
        """The number of the slot, from 0. None for other kinds of leases."""
        return self._native.slot

    @property
    def cluster_id(self) -> str:
        """The id of the cluster that granted the lease."""
        return self._native.cluster_id

    @property
    def proof(self) -> bytes | None:
        """The proof of the grant, for stores that check it. None if the cluster makes none.

        `Store` sends it by itself. HTTP/JSON needs `base64.b64encode(proof)`, and LEASEHOLD_PROOF needs `proof.hex()`.
        """
        return self._native.proof

    @property
    def state(self) -> Literal["held", "uncertain", "lost"]:
        """The state at this moment.

        "held": The lease is valid, and the cluster answers renewals.
        "uncertain": The lease is valid, but a renewal is unanswered. Finish current work, and start nothing new.
        "lost": The lease is over for good. That includes a release.
        """
        return self._native.state()[0]

    @property
    def remaining(self) -> float:
        """The seconds for which the lease stays valid if no further renewal succeeds. 0 if it is lost."""
        return self._native.state()[1]

    def check(self) -> int:
        """Returns the token if the lease is valid now. Call it before each step that needs the lease.

        It reads the clock and sends nothing, so it is cheap, and right even after a pause of the process.

        Raises:
            LeaseLost: The lease has expired, has been released, or belongs to the parent of this process.
        """
        if (loss := self._native.loss()) is not None:
            message = f"the lease on {self.resource} is lost: {loss}"
            raise LeaseLost(message, "LEASE_LOST", {"resource": self.resource, "token": str(self.token)})
        return self.token

    def __repr__(self) -> str:
        return f"<{type(self).__name__} on {self.fenced_as!r}, token {self.token}, {self.state}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError("a lease cannot be copied or sent to another process: pass its token and fenced_as instead")

    def _wait_lost(self, timeout: Duration | None) -> Call[bool]:
        return self._native.wait_lost(math.inf if timeout is None else seconds("timeout", timeout))

    def _set_note(self, note: str) -> Call[object]:
        self.check()
        return self._native.set_note(text("note", note))

    def _end(self, *, work_stopped: bool) -> Call[object] | None:
        self._was_ended = True
        return self._native.end(work_stopped)

    def _leave(self, error: type[BaseException] | None) -> Call[object] | None:
        """Ends the lease at the end of `with`. Returns the call to wait for, if there is one."""
        if error is None and not self._was_ended:
            self.check()
        call = self._end(work_stopped=error is None)
        # The garbage collector closes generators and coroutines, and they must not wait then.
        return None if error is GeneratorExit else call


class BaseStore:
    def __init__(
        self,
        addresses: str | Iterable[str] | None = None,
        *,
        timeout: Duration = 10,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        bearer_file: File | None = None,
    ) -> None:
        """Checks the settings. The client connects when it is first used.

        Args:
            addresses: The store as "host:port", or several stores with the same database, separated by commas or as a
                list. Default: LEASEHOLD_STORE.
            timeout, ca, cert, key, bearer_file: As for `Client`.

        Raises:
            ValueError: A setting is missing or not allowed, or a file cannot be used.
        """
        addresses = _arguments.addresses("addresses", addresses, "LEASEHOLD_STORE")
        self._stores = _PerProcess(partial(_native.Store, Settings(addresses, timeout, ca, cert, key, bearer_file)))


class BaseFencedStore:
    def __init__(self, store: BaseStore, lease: BaseLease) -> None:
        if not isinstance(lease, BaseLease):
            raise wrong_type("lease", lease, "the lease that `acquire` returns, after `await` for an AsyncClient")
        self._stores = store._stores
        self._lease = lease

    def _get(self, key: str) -> Call[bytes | None]:
        self._lease.check()
        return self._stores.get().get(self._lease._native, text("key", key))

    def _put(self, key: str, value: bytes | str) -> Call[object]:
        if not isinstance(value, (bytes, str)):
            raise wrong_type("value", value, "bytes or a str")
        self._lease.check()
        value = value.encode() if isinstance(value, str) else value
        return self._stores.get().put(self._lease._native, text("key", key), value)

    def _delete(self, key: str) -> Call[object]:
        self._lease.check()
        return self._stores.get().delete(self._lease._native, text("key", key))
