"""The blocking API, for threads and greenlets."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from types import TracebackType
from typing import TYPE_CHECKING, Literal, ParamSpec, TypeVar, overload

from . import _decorator, _fence, _native, _shards
from ._arguments import Duration, Options, Request, ShardsRequest, flag, text, time_limit
from ._block import Block
from ._errors import Held
from ._native import Call
from ._shared import BaseClient, BaseFencedStore, BaseLease, BaseLeaseSet, BaseStore, LeaseHandle, logging_failure, statuses
from ._values import Entry, Grant, Holder, Mutation, ResourceStatus, from_row
from ._waiting import block_on

if TYPE_CHECKING:
    from typing_extensions import Unpack

P = ParamSpec("P")
T = TypeVar("T")
AnyHandle = TypeVar("AnyHandle", bound=LeaseHandle)

_current: ContextVar[Lease] = ContextVar("lease")


class Client(BaseClient):
    """A client of one Leasehold cluster.

    One client is enough for a program. All threads can share it, and it renews all its leases over one connection.
    It also works in a forked child, with its own connection and without the leases of the parent.

    Leaving `with` closes the client. A program that releases its leases need not close it.
    """

    def acquire(self, resource: str, **options: Unpack[Options]) -> Lease:
        """Acquires a lease, and renews it in the background until it is released or lost.

            with client.acquire("jobs/report", wait=600) as lease:
                write(report, token=lease.token)

        Durations are seconds or a timedelta, of at most 24 hours. An exception during the wait, such as
        KeyboardInterrupt, cancels the claim. For an election, pass `wait=math.inf` and the address as `note`.

        If an outage outlasts the client's `timeout`, the client logs the last error to "leasehold_client", as a
        warning and at most once a minute.

        Args:
            resource: The name to lock, such as "jobs/report".
            ttl: How long the lease lasts without a renewal. Others wait this long for a dead holder. It does not
                limit the duration of the work. Default: 30 s, or the cluster's `ttl_max` if that is less.
            wait: How long to wait in the queue, which is first come, first served. The default, 0, fails immediately if
                the resource is held. `math.inf` waits forever, even while the cluster cannot be reached.
            shared: Requests a read lock. Any number of clients can hold one, but never together with a writer.
            slots: Requests one slot of a semaphore of this size. All clients should use the same count.
            lock_delay: How long the resource stays locked after the lease has ended in any way but a release. This
                gives late writes time to reach storage that cannot check tokens.
            hold_at_least: Keeps the resource locked until this long after the grant, even after a release. So if
                several hosts start the same short job, only one runs it. Not allowed with `wait` or `shared`.
            notice: The holder gets a stop notice when only this much validity is left: see `Lease.should_stop`.
                Default: a tenth of the ttl. At most a third.
            max_hold: A time limit for hung work. This long after the call returns, the holder is told to stop and the
                renewals stop. The lease stays valid for the rest of its ttl. Default: no limit.
            note: Text for other clients, such as this holder's address: one line of at most 1,024 bytes.

        Raises:
            Held: The resource did not become free within `wait`. Leases are not reentrant, so a call in the `with`
                block of a lease on the same resource does not wait.
            Refused: The cluster refused for another reason, such as a missing permission.
            Unavailable: The cluster gave no definite response in time, or a lost lease or an unused grant of this
                client blocks the resource.
            ValueError: An argument is not allowed.
        """
        return _take(self._acquire(resource, options)(0), Lease)

    def acquire_all(self, resources: Iterable[str], **options: Unpack[Options]) -> LeaseSet:
        """Acquires all resources or none, with the options and errors of `acquire`. `wait` is the total limit.

        Each client takes the resources in byte order of their names, so two such calls cannot deadlock.
        """
        return _take(self._acquire_all(resources, options)(0), LeaseSet)

    @overload
    def locked(
        self, resource: str | Callable[..., str], *, skip_if_held: Literal[False] = False, **options: Unpack[Options]
    ) -> Callable[[Callable[P, T]], Callable[P, T]]: ...

    @overload
    def locked(
        self, resource: str | Callable[..., str], *, skip_if_held: bool, **options: Unpack[Options]
    ) -> Callable[[Callable[P, T]], Callable[P, T | None]]: ...

    def locked(
        self, resource: str | Callable[..., str], *, skip_if_held: bool = False, **options: Unpack[Options]
    ) -> Callable[[Callable[P, T]], Callable[P, T | None]]:
        """Returns a decorator that runs each call of a function in `with self.acquire(resource, **options)`.

            @client.locked("account/{account_id}", wait=60)
            def pay(account_id, amount):
                write(amount, token=client.current_lease().token)

        `resource` is a format string over the function's parameters, or a function with the same parameters. Put this
        decorator below that of a task queue. Generators are refused, because they run after their call has returned.

        Args:
            skip_if_held: If the resource is not free within `wait`, the call logs one line at info level and returns
                None. An outage still raises, and so does a `Held` from the function itself. A nested call also raises
                `Held`: one inside a block on the same resource in this thread or task, or under its `leasehold lock`.
        """
        flag("skip_if_held", skip_if_held)
        request = Request(options)

        def decorate(function: Callable[P, T]) -> Callable[P, T | None]:
            _decorator.check_function(function, is_async=False)
            name = _decorator.resource_namer(resource, function)

            def run(*args: P.args, **kwargs: P.kwargs) -> T | None:
                wanted, lease = name(*args, **kwargs), None
                try:
                    with _take(self._native.acquire(wanted, request, 0), Lease) as lease, _decorator.setting(_current, lease):
                        return _decorator.reject_coroutine(function(*args, **kwargs))
                except Held as refusal:
                    if not skip_if_held or lease is not None or self._native.is_nested(wanted, 0):
                        raise
                    _decorator.log_skip(function, refusal)
                    return None

            return _decorator.wrap(function, run)

        return decorate

    @staticmethod
    def current_lease() -> Lease:
        """Returns the lease of the innermost `locked` function in this thread or greenlet, or raises `LookupError`."""
        return _decorator.current(_current)

    def run_shards(
        self,
        group: str,
        count: int,
        work: Callable[[Shard], object],
        *,
        worker: str,
        ttl: Duration | None = None,
        notice: Duration | None = None,
        lock_delay: Duration = 0,
        note: str = "",
        at_most: int | None = None,
        stop_timeout: Duration = 300,
        stop: threading.Event | None = None,
    ) -> None:
        """Joins a group of workers, and calls `work` in a new thread for each shard that this worker gets.

            def work(shard):
                while not shard.should_stop():
                    process(shard.number, token=shard.lease.token)

            client.run_shards("orders", 64, work, worker=socket.gethostname())

        The workers share the shards evenly. Before a shard moves, its work is told to stop and must return. If the work
        raises or returns too early, that is logged to "leasehold_client". The shard then starts again after a
        backoff of 1 to 30 s. After repeated failures, healthy workers take over. Outages are logged there too, and do
        not end this call. After the first join, neither do refusals. `stats` counts idle shards, and ready workers.

        The worker leaves when `stop` is set, and before any exception propagates, such as KeyboardInterrupt or
        SystemExit. It asks all work to stop, waits for it, and releases the shards. A second interrupt ends this
        wait, and releases no shard whose work still runs. The threads are daemons, so the program can then exit.

        Args:
            group: The name of the group. Shard 3 of "orders" is the slot "orders#3".
            count: The number of shards. All workers must use the same count.
            work: A function that takes a `Shard`.
            worker: This worker's name. It must be unique in the group, and should stay the same after a restart.
            ttl, notice, lock_delay, note: As for `acquire`, for the lease of each shard.
            at_most: The maximum number of shards for this worker. With too few workers, shards then stay idle.
            stop_timeout: How long work may run after its stop notice. The client then stops renewing, so the shard is
                lost within its ttl, and another worker can take it. `math.inf` turns the limit off.
            stop: An event that makes the worker leave. A signal handler may set it.

        Raises:
            Refused: The cluster refused the first join, for example because of a missing permission.
            Error: The client was closed, and all work has stopped.
            RuntimeError: A thread could not start. Raise the system's limit, or pass `at_most`.
            ValueError: An argument is not allowed, or the group runs with another `count`.
        """
        _shards.check_arguments(work, stop, is_async=False)
        options = Options(ttl=ttl, notice=notice, lock_delay=lock_delay, note=note)
        request = ShardsRequest(group, count, worker, at_most, stop_timeout, options)
        _shards.run_threads(self._native.shards(request), Shard, work, stop)

    def get(self, resource: str) -> list[Holder]:
        """Returns the holders of a resource, oldest first and at most 101. The list is empty if there is none.

        For the name of a slot or shard, such as "orders#3", the list has only the holder of that slot.

        Raises:
            Refused: This client may not inspect the resource.
            Unavailable: The cluster gave no response in time.
        """
        return [from_row(Holder, holder) for holder in block_on(self._native.get(text("resource", resource)))]

    def list(self, prefix: str = "") -> list[ResourceStatus]:
        """Returns all resources in use whose names start with `prefix`, in byte order. Raises the errors of `get`."""
        return statuses(block_on(self._native.list(text("prefix", prefix))))

    def observe(self, resource: str) -> Iterator[Holder | None]:
        """Follows the holder of an exclusive lease or of one slot: the leader of an election, or the owner of a shard.

        The endless iterator first yields the current holder, or None if there is none. Then it waits for each change:
        another holder, another note, or None. After a long outage it skips to the current holder.

        The iterator raises the errors of `get`. `Unavailable` means that it was disconnected for the client's
        `timeout`, so the last holder may be out of date. Keep using the same iterator: it raises again after each
        further `timeout`, and yields the current holder after the outage.
        """
        return _Observer(self._native.observe(text("resource", resource)))

    def close(self) -> None:
        """Makes the waiting and later acquires fail with the reason "CLOSED", and gives each lease a stop notice.

        A lease stays valid, because its work may still run. It is renewed until you release it: at most until its
        `max_hold`, or else for two minutes. This call does not wait for that. `get` and `observe` keep working.

        Raises:
            Unavailable: The cluster has not confirmed the end of a claim in time. `with` only logs this.
        """
        block_on(self._native.close())

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with logging_failure("a client's leases", kind):
            self.close()


def _take(call: Call[list[_native.Lease]], owner: type[AnyHandle]) -> AnyHandle:
    try:
        return owner(block_on(call))
    except BaseException:
        # A signal handler can also raise just after the grant.
        _native.discard(call.result or [])
        raise


class _Observer(Iterator[Holder | None]):
    def __init__(self, native: _native.Observer) -> None:
        self._native = native

    def __next__(self) -> Holder | None:
        holder = block_on(self._native.next())
        return None if holder is None else from_row(Holder, holder)


class _BlockingLeaseHandle(LeaseHandle, Block):
    def fence(self, connection: object) -> None:
        """Fences the PostgreSQL transaction of `connection`, so that no earlier holder can write after this call.

            with client.acquire("account/7", wait=60) as lease, connection.transaction():
                lease.fence(connection)
                connection.execute("update accounts set balance = balance + 1 where id = 7")

        Call it first in each transaction, because earlier reads can be stale. It takes one round trip, also for a set.
        It waits for the open transaction of an earlier holder, for at most a ttl. The database ends this session if
        the transaction is then idle for longer than the ttl. docs/postgresql.md describes the set-up.

        If the call fails, it aborts the transaction, which cannot commit even if you catch the error.

        Args:
            connection: A connection or cursor of psycopg, psycopg2 or Django, or a Connection, Session or
                scoped_session of SQLAlchemy. A session is not flushed, and the objects that it has loaded are expired.
                For any other driver, pass a function of a statement and its one argument, whose placeholder is `%s`.
                It must run the statement in your transaction, and return the only value of the result.

        Raises:
            StaleToken: The database has rejected the token. It is a `LeaseLost`.
            LeaseLost: The client knows that the lease is over, before or after the statement.
            Error: The database lacks the fence, or has an older one. The reason is "FENCE_NOT_INSTALLED".
            TypeError: `connection` is something else, such as a pool, an engine or an async connection.
            ValueError: The connection is in autocommit mode; with psycopg2 or a function, the database rejects that
                instead (LH005). Or the session has modified or deleted objects, or sends reads and writes to
                different engines. Or the function did not return the result of its statement.
            Exception: Any other error of the driver, unchanged, such as a serialization failure.
        """
        _fence.fence(self._natives, connection)

    def wait_notice(self, timeout: Duration | None = None) -> bool:
        """Waits until `should_stop` is true, and returns True. Returns False if `timeout` passes first.

            while not lease.wait_notice(timeout=5):
                lead()
        """
        return block_on(_native.wait_notice(self._natives, time_limit(timeout)))

    def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released, and returns True. Returns False if `timeout` passes first."""
        return block_on(_native.wait_lost(self._natives, time_limit(timeout)))

    def release(self) -> None:
        """Ends the lease, and asserts that its work has stopped. So the next holder need not wait for the lock-delay.

        The lease is lost from the start of this call. A repeated release reports a loss only if the first one did.

        Raises:
            LeaseLost: The lease had already ended, so a part of the work may have run without it.
            Unavailable: The cluster gave no response in time. The client keeps trying until the lease has expired.
        """
        block_on(_native.end(self._natives, work_stopped=True))

    def abandon(self) -> None:
        """Like `release`, but the lock-delay applies. Use it if a write to the storage may still be in flight."""
        block_on(_native.end(self._natives, work_stopped=False))


class Lease(BaseLease, _BlockingLeaseHandle):
    """A lease from `Client.acquire`. Any thread can use it.

    Leaving `with` ends the lease:

    * Normally, it releases the lease. If the cluster does not answer, that is only logged, to "leasehold_client".
      The wait ends after the client's `timeout`, or earlier if the lease expires.
    * If the lease was lost meanwhile, it raises `LeaseLost`, because a part of the block ran without the lease.
    * After an exception, it abandons the lease and lets the exception propagate.

    Keep this object while the work runs. After its garbage collection, the client logs a warning and stops renewing.
    The lease then expires after its ttl, as it does after the exit of the program. It is not released, because the
    work may continue. In a forked child, the lease is lost, and ending it there sends nothing.
    """

    def set_note(self, note: str) -> None:
        """Replaces the note that other clients see. An empty string removes it.

        Raises:
            LeaseLost: The lease is over.
            Unavailable: The cluster gave no response in time. The note may still be set.
        """
        block_on(self._set_note(note))


class LeaseSet(BaseLeaseSet[Lease], _BlockingLeaseHandle):
    """The leases from `Client.acquire_all`: a mapping from each resource to its `Lease`, in byte order.

    A stop notice or loss of any lease applies to the whole set. `with`, `release` and `abandon` end all leases.
    After such a notice or loss, the cluster's history says "abandoned" for all of them.
    """

    _lease_class = Lease


class Shard(_shards.BaseShard[Lease]):
    """A shard, as passed to the `work` function of `Client.run_shards`.

    Attributes:
        number: The number of the shard, from 0.
        lease: Its `Lease`, for `Store.fenced` and for the token. The worker releases it after the work has returned.
    """

    _lease_class = Lease

    def wait_notice(self, timeout: Duration | None = None) -> bool:
        """Waits until `should_stop` is true, and returns True. Returns False if `timeout` passes first."""
        return self.lease.wait_notice(timeout)


class Store(BaseStore):
    """A client of the Leasehold store: a key-value store that refuses stale fencing tokens.

    Threads and forked children can share it, like a `Client`.
    """

    def fenced(self, lease: Lease | Grant) -> FencedStore:
        """Returns a handle for the keys of the lease's resource or slot. Each request carries the lease's token."""
        return FencedStore(self, lease)

    def get(self, resource: str, key: str) -> bytes | None:
        """Reads a value. Returns None if there is none.

        If this process holds the resource, the read is fenced, so no earlier holder can change the value afterwards.
        Otherwise the holder can change it at any time.
        """
        entry = self.entry(resource, key)
        return None if entry is None else entry.value

    def entry(self, resource: str, key: str) -> Entry | None:
        """Like `get`, but with the version."""
        row = block_on(self._native.get(text("resource", resource), text("key", key)))
        return row and from_row(Entry, row)

    def list(self, resource: str, prefix: str = "") -> list[Entry]:
        """Like `entry`, for all keys that start with `prefix`."""
        rows = block_on(self._native.list(text("resource", resource), text("prefix", prefix)))
        return [from_row(Entry, row) for row in rows]


class FencedStore(BaseFencedStore):
    """Reads and writes under one lease, from `Store.fenced`. Writes keep their order. A shared lease can only read.

    This object keeps its lease from being garbage collected.

    Each method can raise:
        StaleToken: The store has refused the token as too old. Nothing was written. It is a `LeaseLost`.
        VersionMismatch: A key does not have its `expected_version`. Nothing was written.
        LeaseLost: The client already knows that the lease is over. Nothing was written.
        Unavailable: No response came in time. A write may still be applied, but it never undoes a later one.
    """

    def get(self, key: str) -> bytes | None:
        """Returns a value, or None if there is none. No earlier holder can change it after this read."""
        entry = self.entry(key)
        return None if entry is None else entry.value

    def entry(self, key: str) -> Entry | None:
        """Like `get`, but with the version."""
        row = block_on(self._native.get(text("key", key)))
        return row and from_row(Entry, row)

    def list(self, prefix: str = "") -> list[Entry]:
        """Like `entry`, for all keys that start with `prefix`."""
        return [from_row(Entry, row) for row in block_on(self._native.list(text("prefix", prefix)))]

    def put(self, key: str, value: bytes | str, *, expected_version: int | None = None) -> int:
        """Sets a value, and returns its version. `Mutation` describes the arguments."""
        return self.write(Mutation.put(key, value, expected_version=expected_version))

    def append(self, key: str, value: bytes | str, *, expected_version: int | None = None) -> int:
        """Adds bytes to the end of a value, and returns its version."""
        return self.write(Mutation.append(key, value, expected_version=expected_version))

    def delete(self, key: str, *, expected_version: int | None = None) -> int:
        """Removes a key, if it exists. Returns the version of this write."""
        return self.write(Mutation.delete(key, expected_version=expected_version))

    def write(self, *mutations: Mutation) -> int:
        """Applies all mutations or none. Returns the new version of the changed keys."""
        return block_on(self._write(mutations))

    def once(self, run: str, work: Callable[[], object]) -> bool:
        """Calls `work`, unless the store has recorded this run as done. Returns whether it called `work`.

        `run` names one run of the job, such as its date. The record is the key "once/" followed by `run`. If `work`
        raises, or the process dies before the record is written, the next holder does the work again.
        """
        if record := block_on(self._native.once(text("run", run))):
            _decorator.reject_coroutine(work())
            block_on(record)
        return record is not None
