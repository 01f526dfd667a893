"""Adapters that run one statement in the application's transaction, for each PostgreSQL driver and framework.

No driver is imported here. If the application passes a connection, it has already imported the connection's class.
"""

from __future__ import annotations

import inspect
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

# Runs a statement whose only parameter is $1, and returns the only value of its result.
Query = Callable[[str, str], object]
AsyncQuery = Callable[[str, str], Awaitable[object]]

_BLOCKING = "a connection or cursor of psycopg, psycopg2 or Django, a Connection or Session of SQLAlchemy, or a function that runs a statement"
_ASYNC = (
    "a connection of asyncpg, an AsyncConnection or AsyncCursor of psycopg, an AsyncConnection or AsyncSession of SQLAlchemy, "
    "or an async function that runs a statement"
)


# The results of `_is`, which would otherwise take a tenth of a short transaction. `__class__` sees through tracing proxies.
_known: dict[tuple[type, str, tuple[str, ...]], bool] = {}


def _is(value: object, module: str, *classes: str) -> bool:
    key = value.__class__, module, classes
    if (found := _known.get(key)) is None:
        loaded = sys.modules.get(module)
        found = _known[key] = loaded is not None and any(isinstance(value, getattr(loaded, name, ())) for name in classes)
    return found


def _with_placeholder(statement: str) -> str:
    return statement.replace("$1", "%s")


def autocommit_error(remedy: str) -> ValueError:
    return ValueError(f"connection: got one in autocommit mode, where a fence protects nothing, expected one in a transaction: {remedy}")


def check_postgresql(name: str) -> None:
    if name != "postgresql":
        raise ValueError(f"connection: got one to {name}, expected one to PostgreSQL: for other databases, see docs/databases.md")


def _needs_sync(connection: Any) -> bool:
    """In a pipeline, only a sync shows whether an autocommit connection is in a transaction. A nested pipeline sends one."""
    return bool(connection.autocommit and connection.pgconn.pipeline_status)


def _psycopg_cursor(connection: Any, statement: str, prefix: str) -> tuple[Any, str]:
    """Returns a cursor of the connection's own class, which decides about prepared statements, and the SQL for it."""
    if connection.autocommit and connection.info.transaction_status.name == "IDLE":
        raise autocommit_error(f"call `fence` inside `{prefix}with connection.transaction()`")
    cursor = connection.cursor(row_factory=sys.modules["psycopg.rows"].tuple_row)
    return cursor, statement if _is(cursor, "psycopg", "RawCursor", "AsyncRawCursor") else _with_placeholder(statement)


def _psycopg(connection: Any, statement: str, argument: str) -> object:
    if _needs_sync(connection):
        with connection.pipeline():
            pass
    cursor, statement = _psycopg_cursor(connection, statement, "")
    with cursor:
        cursor.execute(statement, [argument])
        return cursor.fetchone()[0]


async def _async_psycopg(connection: Any, statement: str, argument: str) -> object:
    if _needs_sync(connection):
        async with connection.pipeline():
            pass
    cursor, statement = _psycopg_cursor(connection, statement, "async ")
    async with cursor:
        await cursor.execute(statement, [argument])
        return (await cursor.fetchone())[0]


def _psycopg2(connection: Any, statement: str, argument: str) -> object:
    # Only the database can refuse autocommit, because `with connection` overrides that mode and leaves no sign of it.
    with connection.cursor(cursor_factory=sys.modules["psycopg2.extensions"].cursor) as cursor:
        cursor.execute(_with_placeholder(statement), [argument])
        return cursor.fetchone()[0]


async def _asyncpg(connection: Any, statement: str, argument: str) -> object:
    if not connection.is_in_transaction() and not connection.is_closed():
        raise autocommit_error("call `fence` inside `async with connection.transaction()`")
    return await connection.fetchval(statement, argument)


def _sqlalchemy(source: Any, statement: str, argument: str) -> object:
    from ._sqlalchemy import query

    return query(source, statement, argument)


def _function(function: Callable[[str, str], object], statement: str, argument: str) -> object:
    return function(_with_placeholder(statement), argument)


async def _async_function(function: Callable[[str, str], object], statement: str, argument: str) -> object:
    result = _function(function, statement, argument)
    return await result if inspect.isawaitable(result) else result


def _is_function(value: object) -> bool:
    """Other callables, such as a sessionmaker or Django's `atomic()`, are passed by mistake."""
    return inspect.isroutine(value) or isinstance(value, partial)


def _django(connection: Any, statement: str, argument: str) -> object:
    check_postgresql(connection.vendor)
    if connection.get_autocommit():
        raise autocommit_error(f"call `fence` inside `with transaction.atomic(using={connection.alias!r})`")
    with connection.cursor() as cursor:
        cursor.execute(_with_placeholder(statement), [argument])
        return cursor.fetchone()[0]


def _django_connection(value: Any) -> Any:
    if _is(value, "django.db.backends.utils", "CursorWrapper"):
        return value.db
    # The caches have such a proxy too.
    is_proxy = _is(value, "django.utils.connection", "ConnectionProxy") and hasattr(value, "in_atomic_block")
    return value if is_proxy or _is(value, "django.db.backends.base.base", "BaseDatabaseWrapper") else None


def _find_blocking(value: Any) -> Query | None:
    if _is(value, "psycopg", "Cursor", "ServerCursor") or _is(value, "psycopg2.extensions", "cursor"):
        value = value.connection
    if _is(value, "psycopg", "Connection"):
        return partial(_psycopg, value)
    if _is(value, "psycopg2.extensions", "connection"):
        return partial(_psycopg2, value)
    if _is(value, "sqlalchemy", "Connection") or _is(value, "sqlalchemy.orm", "Session", "scoped_session"):
        return partial(_sqlalchemy, value)
    if (connection := _django_connection(value)) is not None:
        return partial(_django, connection)
    if _is_function(value) and not inspect.iscoroutinefunction(value):
        return partial(_function, value)
    return None


def _find_async(value: Any) -> AsyncQuery | None:
    if _is(value, "psycopg", "AsyncCursor", "AsyncServerCursor"):
        value = value.connection
    if _is(value, "sqlalchemy.ext.asyncio", "async_scoped_session"):
        value = value()
    if _is(value, "psycopg", "AsyncConnection"):
        return partial(_async_psycopg, value)
    # The connection proxy of a pool counts as an instance.
    if _is(value, "asyncpg", "Connection"):
        return partial(_asyncpg, value)
    if _is(value, "sqlalchemy.ext.asyncio", "AsyncConnection", "AsyncSession"):
        return partial(value.run_sync, _sqlalchemy)
    if _is_function(value):
        return partial(_async_function, value)
    return None


def _wrong_type(value: object, expected: str, remedy: str | None) -> TypeError:
    # Omit the value, because it may be a URL with a password.
    kind = f"{type(value).__module__}.{type(value).__qualname__}".removeprefix("builtins.")
    remedy = remedy or "begin a transaction and pass its connection, not a pool, an engine or a transaction object"
    return TypeError(f"connection: got {kind}, expected {expected}: {remedy}")


def blocking_query(connection: object) -> Query:
    if query := _find_blocking(connection):
        return query
    remedy = "an async connection or function needs a lease of an AsyncClient, and `await lease.fence(connection)`"
    raise _wrong_type(connection, _BLOCKING, remedy if _find_async(connection) else None)


def async_query(connection: object) -> AsyncQuery:
    if query := _find_async(connection):
        return query
    remedy = "a blocking connection needs a lease of a Client, not of an AsyncClient"
    raise _wrong_type(connection, _ASYNC, remedy if _find_blocking(connection) else None)


def proves_transaction(query: Query | AsyncQuery) -> bool:
    """Whether the adapter asks the driver itself. For the others, the database checks again that a transaction is open."""
    return isinstance(query, partial) and query.func in (_psycopg, _async_psycopg, _asyncpg)


def mark_for_rollback(connection: object) -> None:
    """Marks Django's `atomic` block for a rollback, as the ORM does after an error. It then runs no `on_commit` hooks."""
    if (django := _django_connection(connection)) is not None and django.in_atomic_block:
        django.set_rollback(True)
