"""The plain data that calls take and return."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, TypedDict, TypeVar

from . import _native
from ._arguments import flag, integer, known_keys, text, wrong_type

_Value = TypeVar("_Value", "Holder", "Stats", "Entry")


@dataclass(frozen=True, kw_only=True)
class Holder:
    """A snapshot of a resource's holder. The holder may have lost its lease since.

    Attributes:
        name: The holder's human-readable name.
        token: The fencing token of its lease.
        note: The holder's note, such as its address. Empty if there is none.
        slot: The number of its slot, or None for other kinds of leases.
        revoked: Whether an operator has revoked its lease, which therefore ends soon. `observe` does not report this.
    """

    name: str
    token: int
    note: str
    slot: int | None
    revoked: bool = False


@dataclass(frozen=True, kw_only=True)
class ResourceStatus:
    """An item of `Client.list`.

    Attributes:
        resource: The name of the resource.
        holder: Its oldest holder, or None if there is none.
        holder_count: The number of its holders.
        queue_length: The number of claims that wait for it.
    """

    resource: str
    holder: Holder | None
    holder_count: int
    queue_length: int


@dataclass(frozen=True, kw_only=True)
class Stats:
    """A snapshot of one client's statistics in this process, from `Client.stats`.

    Attributes:
        held: The number of leases that are valid now.
        waiting: The number of acquires in progress.
        grants: The number of leases that acquires have returned so far.
        losses: The number of those leases that were lost, or whose block raised `LeaseLost` because of
            `cancel_on_notice`. Releasing, abandoning and closing are no losses.
        failed_renewals: The number of renewals that got an error or no response in time, per lease and attempt.
        wait_time: The total duration of the acquires that have ended, with any result, in seconds.
        min_remaining: The smallest remaining validity of the held leases, in seconds. None if there is no lease.
        running_shards: The number of shards of `run_shards` whose work runs, and has no stop notice.
        idle_shards: The number of this client's shards that make no progress: their work has failed and waits for its
            restart, or ignores its stop notice.
        unowned_shards: The number of shards that have no owner, in the groups of this client's workers. It can be 10 s old.
        ready_workers: The number of this client's workers that are members of their groups, and can run a shard. For a
            readiness probe.
    """

    held: int
    waiting: int
    grants: int
    losses: int
    failed_renewals: int
    wait_time: float
    min_remaining: float | None
    running_shards: int = 0
    idle_shards: int = 0
    unowned_shards: int = 0
    ready_workers: int = 0


@dataclass(frozen=True, kw_only=True)
class Entry:
    """A key of the store with its value.

    Attributes:
        version: Grows with each change of the key. Pass it as `expected_version` to make a write conditional.
        token: The fencing token of the last change.
    """

    key: str
    value: bytes
    version: int
    token: int


@dataclass(frozen=True, kw_only=True)
class Mutation:
    """A change of one key, for `FencedStore.write`. Create it with `put`, `append` or `delete`.

    With `expected_version`, the whole write is refused unless the key has this version. 0 means that the key must not
    exist. A str is stored as UTF-8.
    """

    _key: str
    _value: bytes | None
    _appends: bool
    _expected_version: int | None

    def __post_init__(self) -> None:
        text("key", self._key)
        if self._expected_version is not None:
            integer("expected_version", self._expected_version, 0)

    @classmethod
    def put(cls, key: str, value: bytes | str, *, expected_version: int | None = None) -> Mutation:
        """Sets a value."""
        return cls(_key=key, _value=_encode(value), _appends=False, _expected_version=expected_version)

    @classmethod
    def append(cls, key: str, value: bytes | str, *, expected_version: int | None = None) -> Mutation:
        """Adds bytes to the end of a value."""
        return cls(_key=key, _value=_encode(value), _appends=True, _expected_version=expected_version)

    @classmethod
    def delete(cls, key: str, *, expected_version: int | None = None) -> Mutation:
        """Removes a key, if it exists."""
        return cls(_key=key, _value=None, _appends=False, _expected_version=expected_version)


def from_row(cls: type[_Value], row: tuple[Any, ...]) -> _Value:
    """Converts a tuple of the native module, which has the order of the fields."""
    return cls(**dict(zip(cls.__dataclass_fields__, row, strict=True)))


def _encode(value: object) -> bytes:
    if not isinstance(value, (bytes, str)):
        raise wrong_type("value", value, "bytes or a str")
    return value.encode() if isinstance(value, str) else value


class _RequiredOfGrant(TypedDict):
    fenced_as: str
    token: int


class Grant(_RequiredOfGrant, total=False):
    """A token from another process, for `Store.fenced`. It is a plain dict, so it can be sent as JSON.

    It comes from `Lease.grant`, from `grant_from_env`, or by hand: `Grant(fenced_as="jobs/a", token=7)`.
    `proof` is in hex. A grant does not renew its lease, and does not know whether the lease has ended.
    """

    cluster_id: str
    proof: str
    shared: bool


def grant_from_env() -> Grant:
    """Returns the grant of the `leasehold lock` that runs this program.

    Raises:
        ValueError: LEASEHOLD_RESOURCE or LEASEHOLD_TOKEN is missing, or a variable is not valid.
    """
    return _native.grant_from_environment()


def checked_grant(grant: Grant) -> Grant:
    known_keys("grant", grant, Grant.__annotations__)
    return Grant(
        fenced_as=text("fenced_as", grant.get("fenced_as")),
        token=integer("token", grant.get("token"), 1),
        cluster_id=text("cluster_id", grant.get("cluster_id", "")),
        proof=text("proof", grant.get("proof", "")),
        shared=flag("shared", grant.get("shared", False)),
    )
