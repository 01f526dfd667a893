"""The threads and tasks of `run_shards`. The Rust library decides which shards run."""

from __future__ import annotations

import inspect
import math
import threading
from collections.abc import Awaitable, Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import TYPE_CHECKING, Generic, TypeVar

from . import _decorator, _native
from ._arguments import wrong_type
from ._errors import Error, log_exception
from ._shared import AnyLease
from ._waiting import block_on, complete

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

# `stop` is polled, because `set` in a signal handler can deadlock with `wait` in the same thread.
_STOP_INTERVAL = 0.1

# An event loop has only weak references to its tasks, and the work can outlive `run_shards`.
_tasks: set[asyncio.Task[None]] = set()


class BaseShard(Generic[AnyLease]):
    _lease_class: type[AnyLease]

    def __init__(self, number: int, lease: _native.Lease) -> None:
        self.number = number
        self.lease = self._lease_class([lease])

    def should_stop(self) -> bool:
        """Returns whether the work has received a stop notice. If so, save its state, and return.

        Fenced writes still work, unless the lease is lost. This call sends nothing.
        """
        return self.lease.should_stop()

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.number} with {self.lease}>"


def check_arguments(work: object, stop: object, *, is_async: bool) -> None:
    if not callable(work):
        raise wrong_type("work", work, "a function that takes a shard")
    if any(map(inspect.iscoroutinefunction, (work, type(work).__call__))) != is_async:
        kind, client = ("an `async def` function", "Client") if is_async else ("a blocking function", "AsyncClient")
        name = getattr(work, "__qualname__", work)
        raise TypeError(f"work: got {name}, expected {kind} or a partial of one: change it, or use {client}.run_shards")
    if stop is not None and not hasattr(stop, "is_set"):
        raise wrong_type("stop", stop, "an Event")


@contextmanager
def _reporting(shard: _native.Shard, lease: _native.Lease) -> Iterator[None]:
    """Tells the worker how the work in the block has ended."""
    with closing(shard):
        try:
            yield
            shard.finish()
        except Exception:
            log_exception("the work on %s raised an exception", _native.quote(lease.fenced_as))


def run_threads(
    shards: _native.Shards,
    wrap: Callable[[int, _native.Lease], T],
    work: Callable[[T], object],
    stop: threading.Event | None,
) -> None:
    def run() -> None:
        if taken := shards.take():
            shard, lease = taken
            with _reporting(shard, lease):
                threading.current_thread().name = lease.fenced_as
                _decorator.reject_coroutine(work(wrap(shard.number, lease)))

    try:
        while not (stop and stop.is_set()):
            if block_on(shards.wait_grant(_STOP_INTERVAL if stop else math.inf)):
                # A daemon, so that the program can exit after a second interrupt. If the thread cannot start, the
                # worker leaves, because otherwise a part of its share would stay idle.
                threading.Thread(target=run, daemon=True).start()
        block_on(shards.leave())
    except BaseException:
        # The worker's own error must not replace the first exception.
        with suppress(Error, ValueError):
            block_on(shards.leave())
        raise


async def run_tasks(
    shards: _native.Shards,
    wrap: Callable[[int, _native.Lease], T],
    work: Callable[[T], Awaitable[object]],
    stop: asyncio.Event | None,
) -> None:
    # Imported lazily, because asyncio imports ssl, which gevent must patch first.
    import asyncio

    async def run() -> None:
        if taken := shards.take():
            shard, lease = taken
            with _reporting(shard, lease):
                await work(wrap(shard.number, lease))

    try:
        while not (stop and stop.is_set()):
            if await complete(shards.wait_grant(_STOP_INTERVAL if stop else math.inf)):
                _tasks.add(task := asyncio.create_task(run()))
                task.add_done_callback(_tasks.discard)
        await complete(shards.leave())
    except BaseException as error:
        with suppress(Error, ValueError):
            leaving = shards.leave()
            # A coroutine must not wait while the garbage collector closes it.
            if not isinstance(error, GeneratorExit):
                await complete(leaving)
        raise
