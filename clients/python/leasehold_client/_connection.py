"""The native client behind a `Client` or a `Store`. It is replaced after a fork and by a test cluster."""

from __future__ import annotations

import atexit
import os
from collections.abc import Callable
from contextlib import suppress
from typing import Any, ClassVar, Generic, Literal, TypeVar
from weakref import WeakSet

from . import _native
from ._arguments import Duration, Request, Settings, ShardsRequest
from ._values import Grant, Mutation, checked_grant

Native = TypeVar("Native")


def _warm_up() -> None:
    """Runs each native conversion once, because a fork during its first use would deadlock the child."""
    settings = Settings([], 1, ca="-", cert="-", key="-", bearer_file="-")
    samples = (settings, Request({}), ShardsRequest("", 1, "", None, 1, {}), Mutation.delete(""))
    _native.warm_up(samples, checked_grant(Grant(fenced_as="", token=1)))
    # The error path has lazy statics too.
    with suppress(TypeError):
        _native.discard(0)  # type: ignore[arg-type]


_warm_up()
os.register_at_fork(after_in_child=_native.count_fork)
atexit.register(_native.begin_exit)


class Connection(Generic[Native]):
    instances: ClassVar[WeakSet[Connection[Any]]] = WeakSet()
    # Set by the pytest plugin, because pytest imports the application before a test cluster exists.
    defers_errors: ClassVar[bool] = False

    def __init__(
        self,
        server: Literal["node", "store"],
        create: Callable[[Settings], Native],
        read_settings: Callable[[], Settings],
        timeout: Duration,
    ) -> None:
        self.server = server
        self.settings: Settings | None = None
        self._create = create
        self._read_settings = read_settings
        self._timeout = timeout
        self._by_process: dict[object, Native] = {}
        try:
            self.get()
        except ValueError:
            if not self.defers_errors:
                raise
        self.instances.add(self)

    def get(self) -> Native:
        self.settings = self.settings or self._read_settings()
        process = _native.this_process()
        # No lock, because a fork could copy it while it is held. All threads get the same result of `setdefault`.
        return self._by_process.get(process) or self._by_process.setdefault(process, self._create(self.settings))

    def redirect(self, address: str) -> None:
        """Sends all later calls to a server of a test cluster."""
        self.settings = Settings([address], self._timeout)
        self._by_process = {}
