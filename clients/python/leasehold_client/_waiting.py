"""Waits for the calls of the native module. No call has a thread or a file descriptor of its own.

A call is a Rust future, which Python polls. Between two polls, a thread sleeps on a condition variable. The tasks or
greenlets of one event loop share a pipe instead, which Rust writes to. An exception during the wait drops the future,
which cancels the request.
"""

from __future__ import annotations

import atexit
import select
import sys
import threading
from collections.abc import Callable
from contextlib import suppress
from contextvars import Context
from importlib import import_module
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakValueDictionary

from . import _log
from ._errors import Error
from ._native import Call, Inbox, finish, this_process

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")

# Python runs signal handlers only between two sleeps of the main thread.
_MAIN_THREAD_SLEEP = 0.05
_OTHER_THREAD_SLEEP = 3600


def _poll(call: Call[T], inbox: Inbox | None) -> bool:
    """Returns whether the call has completed. If so, the log already has the events that led to its result."""
    try:
        if not _log.flushing_on_loss(call.poll, inbox, id(call)):
            return False
    except Error:
        _log.flush()
        raise
    _log.flush()
    return True


class _Waiters:
    """The calls that wait in one event loop. The loop calls `wake` when the inbox is readable."""

    def __init__(self) -> None:
        self.inbox = Inbox()
        self.wakers: dict[int, Callable[[], object]] = {}
        # Removes the inbox from the loop. None while the loop does not watch it.
        self.unwatch: Callable[[], object] | None = None

    def wake(self, *_: object) -> None:
        try:
            keys = self.inbox.take()
            # In a forked child, each inherited call wakes up and fails.
            self._wake(list(self.wakers) if keys is None else keys)
        except BaseException:
            # Wake all calls, because an exception from a signal handler may have lost some keys.
            self._wake(list(self.wakers))
            raise

    def _wake(self, keys: list[int]) -> None:
        for key in keys:
            if waker := self.wakers.get(key):
                waker()


# Weak, because a loop owns its waiters while it watches their inbox.
_waiters: WeakValueDictionary[object, _Waiters] = WeakValueDictionary()


def _waiters_of(loop: object) -> _Waiters:
    place = (this_process(), id(loop))
    return _waiters.get(place) or _waiters.setdefault(place, _Waiters())


class _Gevent:
    def __init__(self) -> None:
        self.hub = self.greenlet = sys.modules["gevent"].get_hub()
        self.semaphore: Any = import_module("gevent.lock").Semaphore

    def watch(self, file: int, wake: Callable[..., None]) -> Callable[[], object]:
        readable = 1
        watcher = self.hub.loop.io(file, readable)
        watcher.start(wake)
        return lambda: (watcher.stop(), watcher.close())


class _Eventlet:
    def __init__(self) -> None:
        self.hub = import_module("eventlet.hubs").get_hub()
        self.greenlet = self.hub.greenlet
        self.semaphore: Any = sys.modules["eventlet"].Semaphore

    def watch(self, file: int, wake: Callable[..., None]) -> Callable[[], object]:
        listener = self.hub.add(self.hub.READ, file, wake, wake, lambda: None)
        return lambda: self.hub.remove(listener)


def _greenlet_loop() -> _Gevent | _Eventlet | None:
    """Returns this thread's event loop, if gevent or eventlet has patched `select`."""
    library = select.select.__module__.partition(".")[0]
    loop = _Gevent() if library == "gevent" else _Eventlet() if library == "eventlet" else None
    # A signal handler can run in the loop's own greenlet, which cannot switch. It blocks the thread instead.
    return loop if loop and loop.greenlet is not sys.modules["greenlet"].getcurrent() else None


def _block_greenlet(call: Call[T], loop: _Gevent | _Eventlet) -> None:
    waiters, woken = _waiters_of(loop.hub), loop.semaphore(0)
    try:
        waiters.wakers[id(call)] = woken.release
        waiters.unwatch = waiters.unwatch or loop.watch(waiters.inbox.fileno(), waiters.wake)
        while not _poll(call, waiters.inbox):
            woken.acquire()
    finally:
        waiters.wakers.pop(id(call), None)
        # A watched file descriptor would keep `gevent.wait()` from returning.
        if not waiters.wakers and (unwatch := waiters.unwatch) is not None:
            waiters.unwatch = None
            unwatch()


def block_on(call: Call[T]) -> T:
    """Blocks this thread or greenlet until the call has completed."""
    try:
        if loop := _greenlet_loop():
            _block_greenlet(call, loop)
        else:
            is_main = threading.get_ident() == threading.main_thread().ident
            while not _poll(call, None):
                call.sleep(_MAIN_THREAD_SLEEP if is_main else _OTHER_THREAD_SLEEP)
        return call.result
    finally:
        call.cancel()


def _watch_inbox(loop: asyncio.AbstractEventLoop) -> _Waiters:
    waiters = _waiters_of(loop)
    if not waiters.unwatch:
        # The reader outlives this caller, so it must not keep the caller's context.
        Context().run(loop.add_reader, waiters.inbox.fileno(), waiters.wake)
        # The loop removes its readers when it is closed.
        waiters.unwatch = lambda: None
    return waiters


async def complete(call: Call[T]) -> T:
    """Suspends this task until the call has completed."""
    # Imported lazily, because asyncio imports ssl, which gevent must patch first.
    import asyncio

    waiters, woken = _watch_inbox(asyncio.get_running_loop()), asyncio.Event()
    try:
        waiters.wakers[id(call)] = woken.set
        while not _poll(call, waiters.inbox):
            await woken.wait()
            woken.clear()
        return call.result
    finally:
        call.cancel()
        waiters.wakers.pop(id(call), None)


def on_completion(call: Call[T], callback: Callable[[], None]) -> Callable[[], None]:
    """Makes the running event loop call `callback` after the call has completed or failed. Returns a cancel function."""
    import asyncio

    loop = asyncio.get_running_loop()
    waiters = _watch_inbox(loop)

    def cancel() -> None:
        call.cancel()
        waiters.wakers.pop(id(call), None)

    def poll() -> None:
        with suppress(Error):
            if id(call) not in waiters.wakers or not _poll(call, waiters.inbox):
                return
        cancel()
        callback()

    waiters.wakers[id(call)] = poll
    loop.call_soon(poll)
    return cancel


def flush() -> None:
    """Waits for pending releases and cancellations. Keeps other leases, because daemon threads may still use them."""
    if call := finish():
        block_on(call)


# These run in reverse order.
atexit.register(_log.finish)
atexit.register(flush)
