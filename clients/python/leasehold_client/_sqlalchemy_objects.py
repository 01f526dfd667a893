"""Keeps a SQLAlchemy session from writing, under a fence, what was read without it."""

from __future__ import annotations

import weakref
from collections.abc import Callable
from typing import Any

from sqlalchemy import Connection, event, inspect, text
from sqlalchemy.orm import MANYTOONE, InstanceState, Session

_WRITTEN_TABLES = text(
    "select relname from pg_catalog.pg_locks join pg_catalog.pg_class on oid = relation "
    "where pid = pg_catalog.pg_backend_pid() and mode = 'RowExclusiveLock'"
)


def reject_pending_changes(session: Session) -> None:
    for instance in session.deleted:
        raise _stale_change(f"a deleted {type(instance).__name__}")
    for instance in session.dirty:
        _reject_changes(inspect(instance))


def reject_flushed_changes(session: Session, connection: Connection) -> None:
    """Any query can have flushed a change. No public attribute lists the flushed objects."""
    states: list[InstanceState[Any]] = []
    transaction = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:
        states += [state for state in [*transaction._dirty, *transaction._deleted] if state not in transaction._new]
        transaction = transaction.parent
    if not states:
        return
    # The list also has the parents of new objects, for which the flush has written nothing.
    written = set(connection.scalars(_WRITTEN_TABLES))
    for state in states:
        if any(table.name in written for table in state.mapper.tables):
            raise _stale_change(f"a flushed change of {state.class_.__name__}")


def expire(session: Session) -> None:
    """Like `expire_all`, but keeps the changes of collections, which link new objects to their parents."""
    if not session.dirty:
        session.expire_all()
        return
    for instance in session.identity_map.values():
        if unmodified := inspect(instance).unmodified:
            session.expire(instance, unmodified)


def guard_detached_objects(session: Session, is_fenced: Callable[[], bool]) -> None:
    """Objects from another session or from a cache can also arrive after the fence, by `add`, a cascade or `merge`."""

    def on_attach(session: Session, instance: object) -> None:
        if not is_fenced():
            return
        state: Any = inspect(instance)
        try:
            _reject_changes(state)
        finally:
            # Relationships stay, because the cascade follows them next.
            keys = {state.mapper.get_property_by_column(column).key for column in state.mapper.primary_key}
            if columns := set(state.mapper.column_attrs.keys()) - keys:
                session.expire(instance, columns)

    def merge(state: InstanceState[Any], *arguments: Any, **options: Any) -> object:
        """SQLAlchemy would copy all old values over the current ones."""
        session = reference()
        assert session is not None
        if not (state.detached and is_fenced()):
            return type(session)._merge(session, state, *arguments, **options)
        for related in [state, *(entry[2] for entry in state.mapper.cascade_iterator("merge", state))]:
            if related.modified:
                raise _stale_change(f"a changed {related.class_.__name__} to merge")
        return session.get_one(state.class_, state.identity, identity_token=state.identity_token)

    # A strong reference would keep a forgotten session, and so its connection, until the next garbage collection.
    reference = weakref.ref(session)
    event.listen(session, "detached_to_persistent", on_attach)
    # No event reports a merge.
    session._merge = merge  # type: ignore[method-assign,assignment]


def _reject_changes(state: Any) -> None:
    """Rejects changes of the object's own row. Assigning the cached value again is a change."""
    mapper = state.mapper
    keys = [*mapper.column_attrs.keys(), *(relation.key for relation in mapper.relationships if relation.direction is MANYTOONE)]
    unmodified = state.unmodified
    for key in keys:
        if key not in unmodified:
            raise _stale_change(f"a change of {state.class_.__name__}.{key}")


def _stale_change(what: str) -> ValueError:
    return ValueError(
        f"connection: the session has {what}, which may rest on a read without the fence: "
        "call `fence` first, and then load and change the object. Commit unrelated changes before that"
    )
