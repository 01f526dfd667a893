"""The API for asyncio."""

from __future__ import annotations

from collections.abc import AsyncIterator, Coroutine, Generator
from types import TracebackType
from typing import Any

from . import _native
from ._arguments import Duration, Request, text
from ._shared import BaseClient, BaseFencedStore, BaseLease, BaseStore, Holder, logging_failure
from ._waiting import complete


class AsyncClient(BaseClient):
    """`Client` for asyncio. It belongs to no event loop, and it renews its leases even while the loop is blocked.

    Every call can be cancelled at any time.
    """

    def acquire(
        self,
        resource: str,
        *,
        ttl: Duration | None = None,
        wait: Duration = 0,
        shared: bool = False,
        slots: int | None = None,
        lock_delay: Duration = 0,
        note: str = "",
    ) -> Acquisition:
        """Acquires a lease, with the arguments and errors of `Client.acquire`. Use it with `async with` or `await`.

            async with client.acquire("jobs/report", wait=600) as lease:
                await write(report, token=lease.token)

        A cancellation ends the claim, even if the cluster has just granted it.
        """
        return Acquisition(self._acquire(Request(resource, ttl, wait, shared, slots, lock_delay, note)))

    async def _acquire(self, request: Request) -> AsyncLease:
        return AsyncLease(await complete(self._native.acquire(request)))

    async def get(self, resource: str) -> list[Holder]:
        """Returns the holders of a resource. See `Client.get`."""
        return [Holder(*holder) for holder in await complete(self._native.get(text("resource", resource)))]

    def observe(self, resource: str) -> AsyncIterator[Holder | None]:
        """Follows the holder of an exclusive lease, with `async for`. See `Client.observe`."""
        return _Observer(self._native.observe(text("resource", resource)))

    async def close(self) -> None:
        """Abandons all leases of this client, and ends its acquires. See `Client.close`."""
        await complete(self._native.close())

    async def __aenter__(self) -> AsyncClient:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        with logging_failure("a client's leases"):
            await self.close()


class _Observer(AsyncIterator[Holder | None]):
    """Not a generator, because a cancelled step would end that."""

    def __init__(self, native: _native.Observer) -> None:
        self._native = native

    async def __anext__(self) -> Holder | None:
        holder = await complete(self._native.next())
        return None if holder is None else Holder(*holder)


class AsyncLease(BaseLease):
    """`Lease` for asyncio. Leaving `async with` ends it in the same way, and a cancellation counts as an exception.

    A loss does not cancel the task that holds the lease. Call `check`, or await `wait_lost` beside the work.
    """

    async def wait_lost(self, timeout: Duration | None = None) -> bool:
        """Waits until the lease is lost or released, and returns True. Returns False if `timeout` passes first."""
        return await complete(self._wait_lost(timeout))

    async def set_note(self, note: str) -> None:
        """Replaces the note that other clients see. See `Lease.set_note`."""
        await complete(self._set_note(note))

    async def release(self) -> None:
        """Ends the lease without its lock-delay. See `Lease.release`. If cancelled, it goes on in the background."""
        if call := self._end(work_stopped=True):
            await complete(call)

    async def abandon(self) -> None:
        """Like `release`, but the lock-delay applies. Use it if a request of the work may still be under way."""
        if call := self._end(work_stopped=False):
            await complete(call)

    async def __aenter__(self) -> AsyncLease:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if call := self._leave(kind):
            with logging_failure(self.resource):
                await complete(call)


class Acquisition(Coroutine[Any, Any, AsyncLease]):
    """The result of `AsyncClient.acquire`: a coroutine that also works with `async with`."""

    def __init__(self, coroutine: Coroutine[Any, Any, AsyncLease]) -> None:
        self._coroutine = coroutine

    def __await__(self) -> Generator[Any, None, AsyncLease]:
        return self._coroutine.__await__()

    def send(self, value: Any, /) -> Any:
        return self._coroutine.send(value)

    def throw(self, *error: Any) -> Any:
        return self._coroutine.throw(*error)

    def close(self) -> None:
        self._coroutine.close()

    async def __aenter__(self) -> AsyncLease:
        self._lease = await self._coroutine
        return self._lease

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        await self._lease.__aexit__(kind, error, traceback)


class AsyncStore(BaseStore):
    """`Store` for asyncio."""

    def fenced(self, lease: AsyncLease) -> AsyncFencedStore:
        """Returns the keys of the lease's resource or slot. Each request for them carries the lease's token."""
        return AsyncFencedStore(self, lease)


class AsyncFencedStore(BaseFencedStore):
    """`FencedStore` for asyncio, with the same errors. A cancelled write may be applied, but not after a later one."""

    async def get(self, key: str) -> bytes | None:
        """Returns a value, or None if there is none. No earlier holder can change it after this read."""
        return await complete(self._get(key))

    async def put(self, key: str, value: bytes | str) -> None:
        """Sets a value. A str is stored as UTF-8."""
        await complete(self._put(key, value))

    async def delete(self, key: str) -> None:
        """Removes a key, if it exists."""
        await complete(self._delete(key))
