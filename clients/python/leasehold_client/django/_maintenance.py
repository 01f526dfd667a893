# mypy: disable-error-code="import-untyped"
"""Maintenance mode. It is only ever set for a transaction, because a pooler would hand a session's setting to other clients."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from typing import Any

from django.db import DEFAULT_DB_ALIAS, connections, transaction

_TURN_ON = "set local leasehold.maintenance = on"
# libpq's PQTRANS_IDLE.
_NO_TRANSACTION = 0
# The statements that can change rows, and that do the same in a transaction. `create index concurrently` would fail there.
_MAY_CHANGE_ROWS = re.compile(
    r"(\s|--[^\n]*\n|/\*([^*]|\*(?!/))*\*/)*(select|with|insert|update|delete|merge|truncate|do(?!.*\b(commit|rollback)\b))\b",
    re.IGNORECASE | re.DOTALL,
)


@contextmanager
def maintenance(using: str = DEFAULT_DB_ALIAS) -> Iterator[None]:
    """Like `transaction.atomic(using)`, but protected tables accept the block's changes without a fence.

        with maintenance():
            Account.objects.filter(balance__lt=0).update(balance=0)

    It excludes no lease holder. Other connections stay guarded, and so does an enclosing transaction after the block.
    """
    connection = connections[using]
    with transaction.atomic(using):
        if connection.vendor != "postgresql":
            yield
            return
        with connection.cursor() as cursor:
            cursor.execute("select coalesce(current_setting('leasehold.maintenance', true), '')")
            [previous] = cursor.fetchone()
            cursor.execute(_TURN_ON)
        yield
        # A rollback restores the setting by itself.
        if not connection.needs_rollback:
            with connection.cursor() as cursor:
                cursor.execute("select set_config('leasehold.maintenance', %s, true)", [previous])


def maintenance_in_each_transaction(using: str) -> AbstractContextManager[object]:
    """Maintenance mode for code that begins and commits its own transactions, as `migrate` does."""
    connection = connections[using]
    if connection.vendor != "postgresql":
        return nullcontext()
    if not connection.get_autocommit():
        return maintenance(using)
    wrapper: AbstractContextManager[object] = connection.execute_wrapper(_execute_in_maintenance)
    return wrapper


def _execute_in_maintenance(execute: Callable[..., object], sql: Any, params: object, many: bool, context: dict[str, Any]) -> object:
    connection = context["connection"]
    driver = connection.connection
    if driver.info.transaction_status != _NO_TRANSACTION:
        return execute(sql, params, many, context)
    is_autocommit = connection.get_autocommit()
    text = sql.as_string(driver) if hasattr(sql, "as_string") else str(sql)
    if is_autocommit and not _MAY_CHANGE_ROWS.match(text):
        return execute(sql, params, many, context)
    with transaction.atomic(connection.alias) if is_autocommit else nullcontext():
        # A cursor of Django would call this function again.
        with connection.wrap_database_errors, driver.cursor() as cursor:
            cursor.execute(_TURN_ON)
        return execute(sql, params, many, context)
