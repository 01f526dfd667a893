"""`__exit__` and `__aexit__` for leases.

A signal handler can raise before the first line of a Python method, as Celery's soft time limit does. The traceback
would then keep the lease alive. So the lease must end in native code. But that code must not call Python for the wait,
because CPython ends daemon threads by unwinding their stacks, which crashes in a Rust frame.

So these two methods are classes: the native constructor ends the leases and returns, and then Python waits.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from types import MethodType
from typing import TYPE_CHECKING, Any

from . import _native
from ._cancel import CancelScope
from ._shared import LeaseHandle, logging_failure
from ._waiting import block_on, complete


class _Method:
    """Binds a class to an object, as Python binds a function."""

    def __init__(self, method: type) -> None:
        self._method = method

    def __get__(self, owner: object, _: object = None) -> Callable[..., object]:
        return self._method if owner is None else MethodType(self._method, owner)


class _Exit(_native.Exit):
    def __init__(self, owner: LeaseHandle, passing: type[BaseException] | None, *_: object) -> None:
        leases = ", ".join(f"{_native.quote(lease.resource)} (token {lease.token})" for lease in owner._natives)
        self.logging_failure = logging_failure(leases, passing)
        # A generator or coroutine must not wait while the garbage collector closes it.
        self.waits = passing is not GeneratorExit


class _BlockingExit(_Exit):
    def __init__(self, *arguments: Any) -> None:
        super().__init__(*arguments)
        if self.waits:
            with self.logging_failure:
                block_on(self.call)

    def __bool__(self) -> bool:
        """Lets the block's exception propagate."""
        return False


class _AsyncExit(_Exit):
    def __init__(self, owner: Any, passing: type[BaseException] | None, error: BaseException | None, *_: object) -> None:
        super().__init__(owner, passing)
        self.error = error
        self.replacement = owner._scope and owner._scope.exit(error)

    def __await__(self) -> Generator[Any, None, None]:
        if self.waits:
            with self.logging_failure:
                yield from complete(self.call).__await__()
        if self.replacement:
            raise self.replacement from self.error


class Block(_native.Block):
    """Context manager mixin for a class that keeps its leases in `_natives`."""

    if TYPE_CHECKING:
        def __exit__(self, *error: object) -> None: ...
    else:
        __exit__ = _Method(_BlockingExit)


class AsyncBlock:
    """Provides `__aexit__` for a class that keeps its leases in `_natives`."""

    _scope: CancelScope | None = None

    if TYPE_CHECKING:
        async def __aexit__(self, *error: object) -> None: ...
    else:
        __aexit__ = _Method(_AsyncExit)
