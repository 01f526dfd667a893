"""The steps of `fence`. The rule is in SQL, and the Rust library builds the arguments and interprets the errors."""

from __future__ import annotations

from collections.abc import Coroutine, Iterator
from contextlib import suppress

from . import _drivers, _log
from ._errors import LeaseLost
from ._native import Fence, Lease
from ._waiting import block_on, complete

# How long a cancelled task waits for the statement that aborts its transaction, in seconds.
_ABORT_TIMEOUT = 5.0


def fence(leases: list[Lease], connection: object) -> None:
    query = _drivers.blocking_query(connection)
    try:
        call = _check(leases)
        try:
            result = query(Fence.FENCE, call.argument(_drivers.proves_transaction(query)))
        except Exception as error:
            _raise_translated(call, error)
            raise
        if (prefixes := _prefixes(result)) and (listing := block_on(call.list(prefixes))):
            query(Fence.PRUNE, listing)
        _check(leases)
    except BaseException:
        # Failing is the purpose of this statement.
        with suppress(Exception):
            _discard(query(Fence.ABORT, Fence.ABORT_REASON))
        _drivers.mark_for_rollback(connection)
        raise


async def async_fence(leases: list[Lease], query: _drivers.AsyncQuery) -> None:
    from asyncio import CancelledError

    try:
        try:
            await _async_steps(leases, query)
        except (Exception, KeyboardInterrupt, SystemExit):
            await _abort(query)
            raise
    except CancelledError:
        await _abort_despite_cancellation(query)
        raise


async def _async_steps(leases: list[Lease], query: _drivers.AsyncQuery) -> None:
    call = _check(leases)
    try:
        result = await query(Fence.FENCE, call.argument(_drivers.proves_transaction(query)))
    except Exception as error:
        _raise_translated(call, error)
        raise
    if (prefixes := _prefixes(result)) and (listing := await complete(call.list(prefixes))):
        await query(Fence.PRUNE, listing)
    _check(leases)


async def _abort(query: _drivers.AsyncQuery) -> None:
    # Failing is the purpose of this statement.
    with suppress(Exception):
        _discard(await query(Fence.ABORT, Fence.ABORT_REASON))


async def _abort_despite_cancellation(query: _drivers.AsyncQuery) -> None:
    """Uses a task of its own, because a cancel scope of AnyIO cancels every further `await` of the caller."""
    import asyncio

    loop = asyncio.get_running_loop()
    deadline = loop.time() + _ABORT_TIMEOUT
    task = loop.create_task(_abort(query))
    while not task.done() and loop.time() < deadline:
        # The caller raises the first cancellation again.
        with suppress(asyncio.CancelledError):
            await asyncio.wait([task], timeout=deadline - loop.time())
    task.cancel()


def _check(leases: list[Lease]) -> Fence:
    """Raises `LeaseLost` unless all leases are valid.

    After the fence, this proves that the holder is the current one, even if the database has lost marks.
    """
    return _log.flushing_on_loss(Fence, leases)


def _prefixes(result: object) -> list[str]:
    # A connection can be set up to return text as bytes.
    if isinstance(result, (bytes, memoryview)):
        result = bytes(result).decode(errors="replace")
    if isinstance(result, str) and (prefixes := Fence.prefixes(result)) is not None:
        return prefixes
    remedy = "it must run the statement, and return the only value of its only row"
    if isinstance(result, Coroutine):
        remedy = "await the statement in an async function, and pass that to a lease of an AsyncClient"
    _discard(result)
    raise ValueError(f"connection: the function returned {result!r:.100}, expected a JSON array as text: {remedy}")


def _discard(result: object) -> None:
    """Avoids Python's warning about a coroutine that was never awaited, which would only repeat our error."""
    if isinstance(result, Coroutine):
        result.close()


def _raise_translated(call: Fence, error: Exception) -> None:
    """Raises this package's exception for a driver's error, if there is one."""
    causes = list(_with_causes(error))
    sqlstate = next(filter(None, map(_sqlstate, causes)), None)
    if replacement := call.on_error(sqlstate, "\n".join(map(str, causes))):
        if isinstance(replacement, LeaseLost):
            _log.flush_loss()
        raise replacement from error


def _with_causes(error: BaseException | None) -> Iterator[BaseException]:
    """Frameworks wrap the driver's error. A chain of causes can have a cycle."""
    seen = set()
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        yield error
        error = error.__cause__


def _sqlstate(error: BaseException) -> str | None:
    code = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
    if code is None and error.args and isinstance(error.args[0], dict):
        # pg8000 passes on the fields of the server's message.
        code = error.args[0].get("C")
    return code if isinstance(code, str) else None
