"""The adapter for SQLAlchemy, whose sessions cache objects and can use several connections.

The async classes get here through `run_sync`. This module is imported only after the application has imported SQLAlchemy.
"""

from __future__ import annotations

import json
import weakref
from contextlib import suppress
from functools import cache
from typing import Any

from sqlalchemy import Connection, Engine, MetaData, Table, TextClause, Transaction, event, select, text, update
from sqlalchemy.orm import Session, scoped_session
from sqlalchemy.orm.session import _sessions

from . import _sqlalchemy_objects as _objects
from ._drivers import autocommit_error, check_postgresql
from ._native import Fence

_FENCE_EACH = 'call `lease.fence(session.connection(bind_arguments={"mapper": Model}))` for each database that the transaction uses'
_SAVEPOINT_COMMANDS = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")

# Statements that are never run. They show where a session would send a write and a read.
_TABLE = Table("leasehold", MetaData())
_UPDATE = update(_TABLE)
_SELECT = select(_TABLE)

# The transaction or savepoint in which a connection has fenced each resource and token.
_fences: weakref.WeakKeyDictionary[Connection, dict[tuple[str, int], weakref.ref[Transaction]]] = weakref.WeakKeyDictionary()


def query(source: Connection | Session | scoped_session[Session], statement: str, argument: str) -> object:
    if isinstance(source, scoped_session):
        source = source()
    if isinstance(source, Connection):
        connection = source
        is_split = False
        sessions = _sessions_of(connection)
    else:
        # This comes first, because a session may keep to the writer once it has been asked about a write.
        is_split = _splits_reads_and_writes(source)
        bind = _default_bind(source)
        # A statement on the session itself could flush its pending changes before the fence.
        connection = source.connection(bind_arguments={"bind": bind})
        sessions = _sessions_of(connection) if bind is connection else [source]
    check_postgresql(connection.dialect.name)
    if getattr(connection.connection.dbapi_connection, "autocommit", False):
        raise autocommit_error("use an isolation_level other than AUTOCOMMIT")
    for session in sessions:
        _confine(session, connection)
    if statement != Fence.FENCE:
        return _execute(connection, statement, argument)
    if is_split:
        raise ValueError(
            "connection: got a session that sends reads and writes to different engines, expected one that runs both in the "
            "fenced transaction: use a session that is bound to the primary, such as `Session(primary_engine)`"
        )
    return _fence(connection, sessions, argument)


@cache
def _clause(statement: str) -> TextClause:
    return text(statement.replace("$1", ":argument"))


def _execute(connection: Connection, statement: str, argument: str) -> object:
    options: dict[str, Any] = {"stream_results": False, "yield_per": None}
    return connection.scalar(_clause(statement), {"argument": argument}, execution_options=options)


def _fence(connection: Connection, sessions: list[Session], argument: str) -> object:
    """Runs the fence, and discards what the sessions have read without these leases."""
    fences = _open_fences(connection)
    leases = {(lease["resource"], lease["token"]) for lease in json.loads(argument)} - fences.keys()
    stale_sessions = sessions if leases else []
    for session in stale_sessions:
        _objects.reject_pending_changes(session)
        # What the session has flushed under an earlier fence is safe.
        if not any(map(_open_fences, _connections_of(session))):
            _objects.reject_flushed_changes(session, connection)
    result = _execute(connection, Fence.FENCE, argument)
    for session in stale_sessions:
        _objects.expire(session)
    transaction = connection.get_nested_transaction() or connection.get_transaction()
    assert transaction is not None
    _fences[connection] = fences | dict.fromkeys(leases, weakref.ref(transaction))
    return result


def _open_fences(connection: Connection) -> dict[tuple[str, int], weakref.ref[Transaction]]:
    fences = _fences.get(connection, {}).items()
    return {lease: reference for lease, reference in fences if (transaction := reference()) and transaction.is_active}


def _connections_of(session: Session) -> set[Connection]:
    transaction = session.get_transaction()
    # Only SQLAlchemy 2.1 has the public attribute `connections`.
    return {entry[0] for entry in list(transaction._connections.values())} if transaction else set()


def _sessions_of(connection: Connection) -> list[Session]:
    # Other threads use their sessions meanwhile. So this works on copies, and only reads.
    sessions = (reference() for reference in _sessions.valuerefs())
    return [session for session in sessions if session is not None and _uses(session, connection)]


def _uses(session: Session, connection: Connection) -> bool:
    return session.bind is connection or connection in getattr(session, "binds", {}).values() or connection in _connections_of(session)


def _default_bind(session: Session) -> Engine | Connection:
    try:
        return session.get_bind()
    except Exception as error:
        raise ValueError(f"connection: got a session without a default engine, expected one connection: {_FENCE_EACH}") from error


def _splits_reads_and_writes(session: Session) -> bool:
    if type(session).get_bind is Session.get_bind:
        return False
    was_flushing = session._flushing
    try:
        # SQLAlchemy's manual routes by this attribute.
        session._flushing = True
        binds = [session.get_bind()]
        session._flushing = False
        binds += [session.get_bind(clause=_UPDATE), session.get_bind(clause=_SELECT), session.get_bind()]
    except Exception:
        # This session routes only its own tables. `_Confinement` stops a statement that it sends elsewhere.
        return False
    finally:
        session._flushing = was_flushing
    return len(set(binds)) > 1


def _confine(session: Session, connection: Connection) -> None:
    confinement = session.info.get(_Confinement)
    if confinement is None:
        confinement = session.info[_Confinement] = _Confinement()
        event.listen(session, "after_begin", confinement.on_begin)
        _objects.guard_detached_objects(session, confinement.is_fenced)
    confinement.allow(connection)
    for other in _connections_of(session) - {connection}:
        confinement.watch(other)


class _Confinement:
    """Keeps a session off its other PostgreSQL connections while it has a fenced transaction."""

    def __init__(self) -> None:
        self._transactions: weakref.WeakSet[Transaction] = weakref.WeakSet()

    def allow(self, connection: Connection) -> None:
        self._transactions.add(connection.get_transaction() or connection.begin())

    def is_fenced(self) -> bool:
        return bool(self._fenced_connections())

    def on_begin(self, session: Session, transaction: object, connection: Connection) -> None:
        if self.is_fenced():
            self.watch(connection)

    def watch(self, connection: Connection) -> None:
        """Only a statement is an error, because the application needs the connection itself in order to fence it."""
        if connection.dialect.name == "postgresql" and not event.contains(connection, "before_cursor_execute", self._on_statement):
            event.listen(connection, "before_cursor_execute", self._on_statement)

    def _fenced_connections(self) -> list[Connection]:
        return [transaction.connection for transaction in self._transactions if transaction.is_active]

    def _on_statement(self, connection: Connection, cursor: object, statement: str, *rest: object) -> None:
        fenced = self._fenced_connections()
        if not fenced or connection in fenced or statement.startswith(_SAVEPOINT_COMMANDS):
            return
        for other in fenced:
            # Failing is the purpose of this statement.
            with suppress(Exception):
                _execute(other, Fence.ABORT, "the session has used a connection without a fence")
        raise ValueError(
            f"connection: the session has a fenced transaction, but sends this statement to another connection, to the database "
            f"{connection.engine.url.database!r}, which is not fenced: {_FENCE_EACH}, or use a separate session for that database"
        )
