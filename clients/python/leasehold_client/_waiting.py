"""Waits for the calls of the native module.

A call is a Rust future. Python polls it, and in between waits for a pipe, which Rust writes to. So signal handlers,
greenlets and asyncio work as with any other file. An exception during the wait drops the future, which cancels the
request.
"""

from __future__ import annotations

import atexit
import logging
import select
from typing import TYPE_CHECKING, TypeVar
from weakref import WeakValueDictionary

from ._native import Call, Inbox, finish, this_process

if TYPE_CHECKING:
    import asyncio

T = TypeVar("T")


def _poll(call: Call[T], inbox: Inbox, key: int) -> bool:
    """Returns whether the call is over. Logs its warning, because Rust's threads must not call Python."""
    if call.poll(inbox, key):
        return True
    if warning := call.take_warning():
        logging.getLogger("leasehold_client").warning("%s; still trying", warning)
    return False


def _wait_until_readable(file: int) -> None:
    if hasattr(select, "poll"):
        poller = select.poll()
        poller.register(file, select.POLLIN)
        poller.poll()
    else:
        # eventlet removes `poll`. Its `select` also takes files above 1,023, unlike that of Python.
        select.select([file], [], [])


def block_on(call: Call[T]) -> T:
    """Blocks this thread or greenlet until the call is over."""
    try:
        # Each call has its own pipe, so that threads, greenlets, signal handlers and forks share nothing.
        inbox = Inbox()
        while not _poll(call, inbox, 0):
            _wait_until_readable(inbox.fileno())
            inbox.take()
        return call.result
    finally:
        call.cancel()


class _Waiters:
    """The calls that wait in one event loop. They share one pipe, because there can be thousands."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self.inbox = Inbox()
        self.futures: dict[int, asyncio.Future[None]] = {}
        loop.add_reader(self.inbox.fileno(), self._wake)

    def _wake(self) -> None:
        for key in self.inbox.take():
            future = self.futures.get(key)
            if future is not None and not future.done():
                future.set_result(None)


# Weak, because the loop owns its waiters until it is closed.
_waiters: WeakValueDictionary[object, _Waiters] = WeakValueDictionary()


async def complete(call: Call[T]) -> T:
    """Suspends this task until the call is over."""
    # Not at the top, because asyncio imports ssl, which gevent must patch first.
    import asyncio

    try:
        loop, key = asyncio.get_running_loop(), id(call)
        place = (this_process(), id(loop))
        waiters = _waiters.get(place) or _waiters.setdefault(place, _Waiters(loop))
        while not _poll(call, waiters.inbox, key):
            waiters.futures[key] = loop.create_future()
            try:
                await waiters.futures[key]
            finally:
                del waiters.futures[key]
        return call.result
    finally:
        call.cancel()


@atexit.register
def _finish() -> None:
    """Completes the releases and cancellations that are under way. Ends no lease, because daemon threads may work."""
    if call := finish():
        block_on(call)
