"""Base classes of the blocking and asyncio APIs: everything that does not wait."""

from __future__ import annotations

import os
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import Literal, NoReturn, TypeVar

from . import _arguments, _log, _native
from ._arguments import Duration, File, Options, Request, Settings, text, texts, wrong_type
from ._connection import Connection
from ._errors import Error, LeaseLost, warn
from ._native import Call
from ._native import Lease as NativeLease
from ._values import Grant, Holder, Mutation, ResourceStatus, Stats, checked_grant, from_row

# Creates the call of an acquire. It takes the `id` of the asyncio task that waits for the call, or 0.
Start = Callable[[int], "Call[list[NativeLease]]"]


@contextmanager
def logging_failure(ended: str, passing: type[BaseException] | None) -> Iterator[None]:
    """Logs release errors at the end of `with`. Re-raises `LeaseLost`, unless the block has already raised."""
    try:
        yield
    except LeaseLost:
        if passing is None:
            raise
    except (Error, OSError) as error:
        warn("the release of %s is not confirmed, so others may have to wait for the ttl: %s", ended, str(error))


def statuses(rows: list[_native._Status]) -> list[ResourceStatus]:
    """Sets the fields directly, because the constructors of frozen dataclasses take twice as long."""
    result = []
    for resource, oldest, holder_count, queue_length in rows:
        holder = None
        if oldest:
            holder = object.__new__(Holder)
            fields = holder.__dict__
            fields["name"], fields["token"], fields["note"], fields["slot"], fields["revoked"] = oldest
        status = object.__new__(ResourceStatus)
        fields = status.__dict__
        fields["resource"], fields["holder"], fields["holder_count"], fields["queue_length"] = resource, holder, holder_count, queue_length
        result.append(status)
    return result


def _create_client(holder: str | None, settings: Settings) -> _native.Client:
    if holder is None:
        host = "".join(letter for letter in socket.gethostname() if "!" <= letter <= "~")
        holder = f"{host[:60]}/{os.getpid()}/python"
    return _native.Client(settings, holder)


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
            holder: A human-readable holder name. Default: "host/pid/python".
            timeout: The limit for a request with its retries, in seconds or as a timedelta. The wait of an acquire
                does not count.
            ca: The PEM file with the CA of the nodes' certificates. It enables TLS. Default: LEASEHOLD_CA.
            cert: The PEM file with this client's certificate. Default: LEASEHOLD_CERT.
            key: The PEM file with the key of that certificate. Default: LEASEHOLD_KEY.
            bearer_file: A file with a bearer token. Default: LEASEHOLD_BEARER_FILE.

        Raises:
            ValueError: A setting is missing or not allowed, or a file cannot be used.
        """

        def read_settings() -> Settings:
            nodes = _arguments.addresses("endpoints", endpoints, "LEASEHOLD_ENDPOINTS")
            cluster = os.environ.get("LEASEHOLD_CLUSTER_ID", "") if cluster_id is None else cluster_id
            return Settings(nodes, timeout, ca, cert, key, bearer_file, cluster)

        create = partial(_create_client, None if holder is None else text("holder", holder))
        self._connection = Connection("node", create, read_settings, timeout)

    @property
    def _native(self) -> _native.Client:
        _log.start()
        return self._connection.get()

    def stats(self) -> Stats:
        """Returns a snapshot of this client's statistics. It covers all leases, including those of `run_shards`.

        This call sends nothing and does not wait, so an `AsyncClient` needs no `await`. It also works after `close`.
        In a forked child, all counts start at 0.
        """
        return from_row(Stats, self._connection.get().stats())

    def _acquire(self, resource: str, options: Options) -> Start:
        return partial(self._native.acquire, text("resource", resource), Request(options))

    def _acquire_all(self, resources: Iterable[str], options: Options) -> Start:
        return partial(self._native.acquire_all, texts("resources", resources, "a list of names"), Request(options))


class LeaseHandle:
    """The owner of one lease or several. A lease is renewed only while its native object exists."""

    def __init__(self, natives: list[NativeLease]) -> None:
        self._natives = natives

    def should_stop(self) -> bool:
        """Returns whether the holder has received a stop notice. If so, save the state of the work, and release.

        The notice comes when the remaining validity drops to `notice`, after `max_hold`, on `close`, and on loss or
        release. It is final. `check` and fenced writes work until the lease is lost.
        This call reads the clock, and sends nothing.
        """
        if has_notice := any(native.should_stop() for native in self._natives):
            _log.flush()
        return has_notice

    def __reduce__(self) -> NoReturn:
        raise TypeError("a lease cannot be copied or sent to another process: pass `lease.grant()` instead")


class BaseLease(LeaseHandle):
    @property
    def _native(self) -> NativeLease:
        return self._natives[0]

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
        """The proof of the grant, which spares the store a question to the cluster. None in a forked child.

        `Store` sends it for you. HTTP/JSON needs `base64.b64encode(proof)`, and LEASEHOLD_PROOF needs `proof.hex()`.
        """
        return self._native.proof

    @property
    def state(self) -> Literal["held", "uncertain", "stopping", "lost"]:
        """The state at this moment.

        "held": The lease is valid, and the cluster answers renewals.
        "uncertain": The lease is valid, but a renewal is unanswered. Finish current work, and start nothing new.
        "stopping": The lease is valid, but the holder has a stop notice. See `should_stop`.
        "lost": The lease is permanently lost. That includes a release.
        """
        state, _ = self._native.state()
        if state in ("stopping", "lost"):
            _log.flush()
        return state

    @property
    def remaining(self) -> float:
        """The seconds for which the lease stays valid if no further renewal succeeds. 0 if it is lost."""
        return self._native.state()[1]

    def check(self) -> int:
        """Returns the token if the lease is valid now. Call it before each step that needs the lease.

        It reads the clock and sends nothing, so it is cheap, and correct even after a pause of the process.

        Raises:
            LeaseLost: The lease has expired, has been released, or belongs to the parent of this process.
        """
        return _log.flushing_on_loss(self._native.check)

    def grant(self) -> Grant:
        """Returns a dict that lets another process write with this token. Keep the lease until that process is done."""
        return self._native.grant()

    def _set_note(self, note: str) -> Call[object]:
        return _log.flushing_on_loss(self._native.set_note, text("note", note))

    def __repr__(self) -> str:
        return f"<{type(self).__name__} on {self.fenced_as!r}, token {self.token}, {self._native.state()[0]}>"


AnyLease = TypeVar("AnyLease", bound=BaseLease)


class BaseLeaseSet(LeaseHandle, Mapping[str, AnyLease]):
    _lease_class: type[AnyLease]

    def __init__(self, natives: list[NativeLease]) -> None:
        super().__init__(natives)
        self._leases = {native.resource: self._lease_class([native]) for native in natives}

    def check(self) -> None:
        """Raises `LeaseLost` unless all leases are valid now."""
        for native in self._natives:
            _log.flushing_on_loss(native.check)

    def __getitem__(self, resource: str) -> AnyLease:
        return self._leases[resource]

    def __iter__(self) -> Iterator[str]:
        return iter(self._leases)

    def __len__(self) -> int:
        return len(self._leases)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {list(self.values())}>"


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

        def read_settings() -> Settings:
            stores = _arguments.addresses("addresses", addresses, "LEASEHOLD_STORE")
            return Settings(stores, timeout, ca, cert, key, bearer_file)

        self._connection = Connection("store", _native.Store, read_settings, timeout)

    @property
    def _native(self) -> _native.Store:
        _log.start()
        return self._connection.get()


class BaseFencedStore:
    def __init__(self, store: BaseStore, lease: BaseLease | Grant) -> None:
        if not isinstance(lease, (BaseLease, dict)):
            expected = "the lease that `acquire` returns (after `await` for an AsyncClient), one of a set, or a Grant"
            raise wrong_type("lease", lease, expected)
        self._store = store
        self._lease = lease if isinstance(lease, BaseLease) else checked_grant(lease)
        # The handle of a grant remembers the newest revision. A fork replaces the native store.
        self._grant_handle: tuple[_native.Store, _native.FencedStore] | None = None

    @property
    def _native(self) -> _native.FencedStore:
        if isinstance(self._lease, BaseLease):
            return _log.flushing_on_loss(self._store._native.fenced, self._lease._native)
        store, handle = self._store._native, self._grant_handle
        if handle is None or handle[0] is not store:
            handle = self._grant_handle = store, store.fenced_by(self._lease)
        return handle[1]

    def _write(self, mutations: tuple[Mutation, ...]) -> Call[int]:
        for at, mutation in enumerate(mutations):
            if not isinstance(mutation, Mutation):
                raise wrong_type(f"mutations[{at}]", mutation, "a Mutation, such as Mutation.put(key, value)")
        return self._native.write(mutations)
