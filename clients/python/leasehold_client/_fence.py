"""The steps of `fence`. The rule is in SQL, and the Rust library builds the arguments and interprets the errors."""

from __future__ import annotations

from . import _drivers, _log
from ._errors import LeaseLost
from ._native import Fence, Lease
from ._waiting import block_on, complete


def fence(leases: list[Lease], connection: object) -> None:
    query = _drivers.blocking_query(connection)
    try:
        call = _log.flushing_on_loss(Fence, leases)
        try:
            prefixes = query(Fence.FENCE, call.argument(_drivers.proves_transaction(query)))
        except Exception as error:
            _raise_translated(call, error)
            raise
        if prefixes and (listing := block_on(call.list(_text(prefixes)))):
            query(Fence.PRUNE, *listing)
    except BaseException:
        _drivers.mark_for_rollback(connection)
        raise


async def async_fence(leases: list[Lease], query: _drivers.AsyncQuery) -> None:
    call = _log.flushing_on_loss(Fence, leases)
    try:
        prefixes = await query(Fence.FENCE, call.argument(_drivers.proves_transaction(query)))
    except Exception as error:
        _raise_translated(call, error)
        raise
    if prefixes and (listing := await complete(call.list(_text(prefixes)))):
        await query(Fence.PRUNE, *listing)


def _text(value: object) -> str:
    """A connection can be set up to return text as bytes."""
    return bytes(value).decode(errors="replace") if isinstance(value, (bytes, memoryview)) else str(value)


def _raise_translated(call: Fence, error: Exception) -> None:
    """Raises this package's exception for a driver's error, if there is one."""
    # Django and SQLAlchemy wrap the driver's error.
    for source in (error.__cause__, error):
        sqlstate = getattr(source, "sqlstate", None) or getattr(source, "pgcode", None)
        if isinstance(sqlstate, str) and (replacement := call.on_error(sqlstate, str(source))):
            if isinstance(replacement, LeaseLost):
                _log.flush_loss()
            raise replacement from error
