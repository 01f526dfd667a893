"""The API for asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Generator, Iterable
from contextvars import ContextVar
from functools import partial
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, ParamSpec, TypeVar, overload

from . import _decorator, _drivers, _fence, _native, _shards
from ._arguments import Duration, Options, Request, ShardsRequest, flag, text, time_limit
from ._block import AsyncBlock
from ._cancel import CancelScope
from ._errors import Held
from ._shared import BaseClient, BaseFencedStore, BaseLease, BaseLeaseSet, BaseStore, LeaseHandle, Start, logging_failure, statuses
from ._values import Entry, Grant, Holder, Mutation, ResourceStatus, from_row
from ._waiting import complete

if TYPE_CHECKING:
    import asyncio

    from typing_extensions import Self, Unpack

P = ParamSpec("P")
T = TypeVar("T")
AnyHandle = TypeVar("AnyHandle", bound="_AsyncLeaseHandle")

_current: ContextVar[AsyncLease] = ContextVar("lease")


class AsyncClient(BaseClient):
    """`Client` for asyncio. It is not tied to an event loop, and it renews its leases even while the loop is blocked.

    Every call can be cancelled at any time.
    """

    def acquire(
        self, resource: str, *, cancel_on_notice: bool = False, **options: Unpack[Options]
    ) -> Acquisition[AsyncLease]:
        """Acquires a lease, with the arguments and errors of `Client.acquire`. Use it with `async with` or `await`.

            async with client.acquire("jobs/report", wait=600) as lease:
                await write(report, token=lease.token)

        A cancellation ends the claim, even if the cluster has just granted it.

        Args:
            cancel_on_notice: Cancels the lease's `async with` block on a stop notice or a loss, as `asyncio.timeout`
                does at its deadline. The block gets a `CancelledError`, and can still write in `finally` until the
                lease is lost. `async with` then abandons the lease, and raises `LeaseLost`, which is logged and counted
                as a loss. A cancellation from elsewhere stays a `CancelledError`. Without such a block, this option has
                no effect.
        """
        flag("cancel_on_notice", cancel_on_notice)
        return Acquisition(_take(self._acquire(resource, options), AsyncLease, cancel_on_notice))

    def acquire_all(
        self, resources: Iterable[str], *, cancel_on_notice: bool = False, **options: Unpack[Options]
    ) -> Acquisition[AsyncLeaseSet]:
        """Acquires all resources or none. See `Client.acquire_all`, and `acquire` for `cancel_on_notice`."""
        flag("cancel_on_notice", cancel_on_notice)
        return Acquisition(_take(self._acquire_all(resources, options), AsyncLeaseSet, cancel_on_notice))

    @overload
    def locked(
        self,
        resource: str | Callable[..., str],
        *,
        skip_if_held: Literal[False] = False,
        cancel_on_notice: bool = False,
        **options: Unpack[Options],
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T]]]: ...

    @overload
    def locked(
        self,
        resource: str | Callable[..., str],
        *,
        skip_if_held: bool,
        cancel_on_notice: bool = False,
        **options: Unpack[Options],
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T | None]]]: ...

    def locked(
        self,
        resource: str | Callable[..., str],
        *,
        skip_if_held: bool = False,
        cancel_on_notice: bool = False,
        **options: Unpack[Options],
    ) -> Callable[[Callable[P, Awaitable[T]]], Callable[P, Coroutine[Any, Any, T | None]]]:
        """Returns a decorator that runs each call of an `async def` function under a lease.

        See `Client.locked`, and `acquire` for `cancel_on_notice`.
        """
        flag("skip_if_held", skip_if_held)
        flag("cancel_on_notice", cancel_on_notice)
        request = Request(options)

        def decorate(function: Callable[P, Awaitable[T]]) -> Callable[P, Coroutine[Any, Any, T | None]]:
            _decorator.check_function(function, is_async=True)
            name = _decorator.resource_namer(resource, function)

            async def run(*args: P.args, **kwargs: P.kwargs) -> T | None:
                wanted, lease = name(*args, **kwargs), None
                start = partial(self._native.acquire, wanted, request)
                try:
                    async with Acquisition(_take(start, AsyncLease, cancel_on_notice)) as lease:
                        with _decorator.setting(_current, lease):
                            return await function(*args, **kwargs)
                except Held as refusal:
                    if not skip_if_held or lease is not None or self._native.is_nested(wanted, _task_id()):
                        raise
                    _decorator.log_skip(function, refusal)
                    return None

            return _decorator.wrap(function, run)

        return decorate

    @staticmethod
    def current_lease() -> AsyncLease:
        """Returns the lease of the innermost `locked` function in this task, or raises `LookupError`."""
        return _decorator.current(_current)

    async def run_shards(
        self,
        group: str,
        count: int,
        work: Callable[[AsyncShard], Awaitable[object]],
        *,
        worker: str,
        ttl: Duration | None = None,
        notice: Duration | None = None,
        lock_delay: Duration = 0,
        note: str = "",
        at_most: int | None = None,
        stop_timeout: Duration = 300,
        stop: asyncio.Event | None = None,
    ) -> None:
        """Runs the `async def` function `work` in a new task for each shard of this worker. See `Client.run_shards`.

        A cancellation makes the worker leave, as `stop` does. The work is asked to stop, not cancelled, so it can
        still save its state. A second cancellation ends the wait, and releases no shard whose work still runs.

        If the event loop is blocked for a third of the ttl, the worker releases the shards whose tasks have not
        started. It claims no more until the loop runs again.

        Await this call before the main task ends, because `asyncio.run` then cancels all tasks, including the
        shards' tasks. It also does so after SystemExit, a second Ctrl-C, or any Ctrl-C in Python 3.10. Cancelled work
        counts as failed. So for a clean shutdown, set `stop` from a signal handler.
        """
        _shards.check_arguments(work, stop, is_async=True)
        options = Options(ttl=ttl, notice=notice, lock_delay=lock_delay, note=note)
        request = ShardsRequest(group, count, worker, at_most, stop_timeout, options)
        await _shards.run_tasks(self._native.shards(request), AsyncShard, work, stop)

    async def get(self, resource: str) -> list[Holder]:
        """Returns the holders of a resource. See `Client.get`."""
        return [from_row(Holder, holder) for holder in await complete(self._native.get(text("resource", resource)))]

    async def list(self, prefix: str = "") -> list[ResourceStatus]:
        """Returns all resources in use whose names start with `prefix`. See `Client.list`."""
        return statuses(await complete(self._native.list(text("prefix", prefix))))

    def observe(self, resource: str) -> AsyncIterator[Holder | None]:
        """Follows the holder of an exclusive lease or of one slot, with `async for`. See `Client.observe`."""
        return _Observer(self._native.observe(text("resource", resource)))

    async def close(self) -> None:
        """Ends the acquires of this client, and gives each lease a stop notice. See `Client.close`."""
        await complete(self._native.close())

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with logging_failure("a client's leases", kind):
            await self.close()


def _task_id() -> int:
    # Imported lazily, because asyncio imports ssl, which gevent must patch first.
    from asyncio import current_task

    return id(current_task())


async def _take(start: Start, owner: type[AnyHandle], cancel_on_notice: bool) -> AnyHandle:
    call = start(_task_id())
    try:
        handle = owner(await complete(call))
        if cancel_on_notice:
            handle._scope = CancelScope(handle._natives)
        return handle
    except BaseException:
        # A signal handler can also raise just after the grant.
        _native.discard(call.result or [])
        raise


class _Observer(AsyncIterator[Holder | None]):
    """The iterator of `observe`. Not a generator, because an error or a cancellation would terminate a generator."""

    def __init__(self, native: _native.Observer) -> None:
        self._native = native

    async def __anext__(self) -> Holder | None:
        holder = await complete(self._native.next())
        return None if holder is None else from_row(Holder, holder)


class _AsyncLeaseHandle(LeaseHandle, AsyncBlock):
    def fence(self, connection: object) -> Coroutine[Any, Any, None]:
        """Fences the PostgreSQL transaction of `connection`. See `Lease.fence`. Without `await`, nothing is fenced.

            async with client.acquire("account/7", wait=60) as lease, connection.transaction():
                await lease.fence(connection)
                await connection.execute("update accounts set balance = balance + 1 where id = 7")

        Args:
            connection: A connection of asyncpg or of its pool, an AsyncConnection or AsyncCursor of psycopg, or an
                AsyncConnection, AsyncSession or async_scoped_session of SQLAlchemy. For any other driver, pass an
                async function that runs one statement, whose placeholder is `%s`.
        """
        # Not `async def`, because blocking code would never await the error for its blocking connection.
        coroutine = _fence.async_fence(self._natives, _drivers.async_query(connection))
        # Python's warning about a missing `await` shows this name.
        coroutine.__qualname__ = f"{type(self).__name__}.fence"  # type: ignore[attr-defined]
        return coroutine

    async def wait_notice(self, timeout: Duration | None = None) -> bool:
        """Waits until `should_stop` is true, and returns True. Returns False if `timeout` passes first."""
        return await complete(_native.wait_notice(self._natives, time_limit(timeout)))

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released, and returns True. Returns False if `timeout` passes first."""
        return await complete(_native.wait_lost(self._natives, time_limit(timeout)))

    async def release(self) -> None:
        """Ends the lease without its lock-delay. See `Lease.release`. If cancelled, it continues in the background."""
        await complete(_native.end(self._natives, work_stopped=True))

    async def abandon(self) -> None:
        """Like `release`, but the lock-delay applies. Use it if a write to the storage may still be in flight."""
        await complete(_native.end(self._natives, work_stopped=False))

    async def __aenter__(self) -> Self:
        _native.enter(self._natives, _task_id())
        if self._scope:
            self._scope.enter()
        return self


class AsyncLease(BaseLease, _AsyncLeaseHandle):
    """`Lease` for asyncio. Leaving `async with` ends it in the same way, and a cancellation counts as an exception.

    A stop notice or a loss cancels the block only with `cancel_on_notice`. Otherwise call `should_stop`, or await
    `wait_notice` concurrently.
    """

    async def set_note(self, note: str) -> None:
        """Replaces the note that other clients see. See `Lease.set_note`."""
        await complete(self._set_note(note))


class AsyncLeaseSet(BaseLeaseSet[AsyncLease], _AsyncLeaseHandle):
    """`LeaseSet` for asyncio."""

    _lease_class = AsyncLease


class AsyncShard(_shards.BaseShard[AsyncLease]):
    """`Shard` for asyncio."""

    _lease_class = AsyncLease

    async def wait_notice(self, timeout: Duration | None = None) -> bool:
        """Waits until `should_stop` is true, and returns True. Returns False if `timeout` passes first."""
        return await self.lease.wait_notice(timeout)


class Acquisition(AsyncBlock, Coroutine[Any, Any, AnyHandle]):
    """The result of `AsyncClient.acquire` and `acquire_all`: a coroutine that also works with `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, AnyHandle]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, AnyHandle]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> AnyHandle:
        owner = await self._coroutine
        self._natives, self._scope = owner._natives, owner._scope
        return await owner.__aenter__()


class AsyncStore(BaseStore):
    """`Store` for asyncio."""

    def fenced(self, lease: AsyncLease | Grant) -> AsyncFencedStore:
        """Returns a handle for the keys of the lease's resource or slot. Each request carries the lease's token."""
        return AsyncFencedStore(self, lease)

    async def get(self, resource: str, key: str) -> bytes | None:
        """Reads a value. Returns None if there is none. See `Store.get`."""
        entry = await self.entry(resource, key)
        return None if entry is None else entry.value

    async def entry(self, resource: str, key: str) -> Entry | None:
        """Like `get`, but with the version."""
        row = await complete(self._native.get(text("resource", resource), text("key", key)))
        return row and from_row(Entry, row)

    async def list(self, resource: str, prefix: str = "") -> list[Entry]:
        """Like `entry`, for all keys that start with `prefix`."""
        rows = await complete(self._native.list(text("resource", resource), text("prefix", prefix)))
        return [from_row(Entry, row) for row in rows]


class AsyncFencedStore(BaseFencedStore):
    """`FencedStore` for asyncio, with the same errors. A cancelled write may be applied, as after `Unavailable`."""

    async def get(self, key: str) -> bytes | None:
        """Returns a value, or None if there is none. No earlier holder can change it after this read."""
        entry = await self.entry(key)
        return None if entry is None else entry.value

    async def entry(self, key: str) -> Entry | None:
        """Like `get`, but with the version."""
        row = await complete(self._native.get(text("key", key)))
        return row and from_row(Entry, row)

    async def list(self, prefix: str = "") -> list[Entry]:
        """Like `entry`, for all keys that start with `prefix`."""
        return [from_row(Entry, row) for row in await complete(self._native.list(text("prefix", prefix)))]

    async def put(self, key: str, value: bytes | str, *, expected_version: int | None = None) -> int:
        """Sets a value, and returns its version. `Mutation` describes the arguments."""
        return await self.write(Mutation.put(key, value, expected_version=expected_version))

    async def append(self, key: str, value: bytes | str, *, expected_version: int | None = None) -> int:
        """Adds bytes to the end of a value, and returns its version."""
        return await self.write(Mutation.append(key, value, expected_version=expected_version))

    async def delete(self, key: str, *, expected_version: int | None = None) -> int:
        """Removes a key, if it exists. Returns the version of this write."""
        return await self.write(Mutation.delete(key, expected_version=expected_version))

    async def write(self, *mutations: Mutation) -> int:
        """Applies all mutations or none. Returns the new version of the changed keys."""
        return await complete(self._write(mutations))

    async def once(self, run: str, work: Callable[[], Awaitable[object]]) -> bool:
        """Awaits `work()`, unless the store has recorded this run as done. See `FencedStore.once`."""
        if record := await complete(self._native.once(text("run", run))):
            await work()
            await complete(record)
        return record is not None
