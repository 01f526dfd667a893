"""Writes the Rust library's log records to the logger "leasehold_client".

Rust queues the records, because its threads must not call Python. Each process has one writer that empties the queue:
a daemon thread, or a greenlet if gevent or eventlet has patched the threads.

A program may call `os._exit` as soon as it learns of a stop notice or a loss. So each call that reports one first
flushes the queue. A flush has a time limit, because a slow log handler must not hold back a stop notice.
"""

from __future__ import annotations

import _thread
import logging
import math
import os
import sys
import threading
import time
import traceback
from collections.abc import Callable
from functools import partial
from typing import ParamSpec, TypeVar

from . import _native
from ._errors import LeaseLost, logger

P = ParamSpec("P")
T = TypeVar("T")

# In seconds.
_FLUSH_LIMIT = 0.2
_FLUSH_LIMIT_AFTER_LOSS = 2
_GREENLET_INTERVAL = 0.1


def _write(level: int, text: str, created: float) -> None:
    try:
        if (log := logger()).isEnabledFor(level):
            record = log.makeRecord(log.name, level, __file__, 0, text, (), None)
            # The record may have waited for the GIL.
            record.created, record.msecs = created, float(int(created % 1 * 1000))
            log.handle(record)
    except Exception:
        # A faulty filter or handler must not end the writer.
        if logging.raiseExceptions:
            traceback.print_exc()


class _Writer:
    def __init__(self) -> None:
        self.log = _native.Log()
        self.is_started = False
        # Without a thread, the caller of `flush` writes the records.
        self.has_thread = False

    def start(self) -> None:
        library = _thread.start_new_thread.__module__.partition(".")[0]
        if library == "gevent":
            gevent = sys.modules[library]
            # A referenced timer would keep `gevent.wait()` from returning.
            gevent.spawn(self._poll, partial(gevent.sleep, ref=False))
        elif library == "eventlet":
            sys.modules[library].spawn_n(self._poll, sys.modules[library].sleep)
        else:
            threading.Thread(target=self._run, name="leasehold-log", daemon=True).start()
            self.has_thread = True

    def _run(self) -> None:
        while True:
            _write(*self.log.wait_for_record())

    def _poll(self, sleep: Callable[[float], object]) -> None:
        """A greenlet polls, because a forked child would inherit its wait for a file descriptor."""
        process = _native.this_process()
        while process == _native.this_process():
            self.write_queued(math.inf)
            sleep(_GREENLET_INTERVAL)

    def write_queued(self, seconds: float) -> None:
        deadline = time.monotonic() + seconds
        while time.monotonic() < deadline and (record := self.log.take()):
            _write(*record)


_writers: dict[object, _Writer] = {}


def start() -> None:
    """Starts the writer of this process, unless it has one."""
    process = _native.this_process()
    # No lock, because a fork could copy it while it is held.
    writer = _writers.get(process) or _writers.setdefault(process, _Writer())
    if not writer.is_started:
        try:
            writer.is_started = True
            writer.start()
        except BaseException as error:
            # The next call tries again. If no thread can start, each call writes the queued records itself.
            writer.is_started = False
            if not isinstance(error, RuntimeError):
                raise


def flush(limit: float = _FLUSH_LIMIT) -> None:
    """Waits until the queued records are written, for at most `limit` seconds."""
    if (writer := _writers.get(_native.this_process())) and (seconds := writer.log.begin_flush(limit)):
        if writer.has_thread:
            writer.log.wait_until_written(seconds)
        else:
            writer.write_queued(seconds)


def flush_loss() -> None:
    """Like `flush`, but with the longer limit for a loss."""
    flush(_FLUSH_LIMIT_AFTER_LOSS)


def flushing_on_loss(function: Callable[P, T], *args: P.args, **kwargs: P.kwargs) -> T:
    """Calls a native function. If it raises `LeaseLost`, the loss is logged first."""
    try:
        return function(*args, **kwargs)
    except LeaseLost:
        flush_loss()
        raise


def finish() -> None:
    """Writes all records, and stops the thread, because Python aborts if a daemon thread uses stderr at shutdown."""
    if writer := _writers.get(_native.this_process()):
        writer.has_thread = False
        writer.log.stop_writer(_FLUSH_LIMIT_AFTER_LOSS)
        writer.write_queued(math.inf)


# A child would inherit the lock of a stream that the thread is writing to.
os.register_at_fork(before=flush)
