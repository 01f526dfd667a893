"""The option `cancel_on_notice`. It follows `asyncio.timeout`, with a stop notice in place of the deadline."""

from __future__ import annotations

import math
import sys
import traceback
from collections.abc import Callable
from typing import TYPE_CHECKING, Any
from weakref import WeakKeyDictionary

from . import _log, _native
from ._errors import LeaseLost
from ._waiting import on_completion

if TYPE_CHECKING:
    from asyncio import Task

_MESSAGE = "a lease has a stop notice"


class CancelScope:
    """Cancels the task that runs a block, at most once, when one of the block's leases has a stop notice.

    Only a callback of the event loop cancels the task. The task is then suspended inside the block, so the
    cancellation cannot arrive after the block.
    """

    def __init__(self, leases: list[_native.Lease]) -> None:
        self._leases = leases
        self._task: Task[Any] | None = None
        self._stop_watching: Callable[[], None] = lambda: None
        # The lease for which the task was cancelled.
        self._stopped: _native.Lease | None = None

    def enter(self) -> None:
        # Imported lazily, because asyncio imports ssl, which gevent must patch first.
        import asyncio

        if self._task:
            raise RuntimeError("a lease with cancel_on_notice can be in only one `async with` block: acquire it again")
        if not (task := asyncio.current_task()):
            raise RuntimeError("cancel_on_notice needs a task: enter the block in an asyncio task")
        self._task, self._earlier_requests = task, _cancelling(task)
        self._watch(task)

    def _watch(self, task: Task[Any]) -> None:
        if leases := self._unreleased():
            self._stop_watching = on_completion(_native.wait_notice(leases, math.inf), lambda: self._on_notice(task))

    def _unreleased(self) -> list[_native.Lease]:
        """A release also makes `should_stop` true, but it is no reason to cancel the block."""
        return [lease for lease in self._leases if not lease.is_ended]

    def _on_notice(self, task: Task[Any]) -> None:
        self._stopped = next((lease for lease in self._unreleased() if lease.should_stop()), None)
        if self._stopped:
            _cancel(task)
        else:
            self._watch(task)

    def exit(self, error: BaseException | None) -> LeaseLost | None:
        """Takes the block's exception, and returns the one that replaces it, if any."""
        self._stop_watching()
        stopped, self._stopped = self._stopped, None
        if not (stopped and self._task):
            return None
        import asyncio

        is_only_request = _uncancel(self._task) <= self._earlier_requests
        if error is None:
            return None
        # The notice has interrupted the work, even if another exception has replaced the cancellation.
        loss = stopped.report_interruption()
        _log.flush_loss()
        if is_only_request and isinstance(error, asyncio.CancelledError) and _is_for_notice(error):
            return loss
        return None


if sys.version_info >= (3, 11):

    def _cancel(task: Task[Any]) -> None:
        task.cancel(_MESSAGE)

    def _cancelling(task: Task[Any]) -> int:
        return task.cancelling()

    def _uncancel(task: Task[Any]) -> int:
        return task.uncancel()

    def _is_for_notice(error: BaseException) -> bool:
        return True

else:
    # Python 3.10 does not count the requests to cancel a task. So this module counts its own requests, and recognizes
    # all others by their message.
    _requests: WeakKeyDictionary[Task[Any], int] = WeakKeyDictionary()

    def _cancel(task: Task[Any]) -> None:
        _requests[task] = _cancelling(task) + 1
        task.cancel(_MESSAGE)

    def _cancelling(task: Task[Any]) -> int:
        return _requests.get(task, 0)

    def _uncancel(task: Task[Any]) -> int:
        _requests[task] -= 1
        return _requests[task]

    def _is_for_notice(error: BaseException) -> bool:
        earlier = error.__context__
        if not isinstance(earlier, type(error)):
            return error.args == (_MESSAGE,)
        # Awaiting a cancelled task raises a new error without a message. Its context is from the other task.
        own_frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
        is_passed_on = not earlier.__traceback__ or earlier.__traceback__.tb_frame not in own_frames
        return (is_passed_on or error.args == (_MESSAGE,)) and _is_for_notice(earlier)
