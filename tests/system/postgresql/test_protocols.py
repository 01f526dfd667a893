"""Ways to fence data in PostgreSQL that look right and are wrong, each caught by an interleaving. The fence itself passes all.

An old holder has token 33, its successor 34. Whatever the order of their steps, the data of the successor must remain.
"""

import itertools
import threading
import time

import psycopg
import pytest

from testkit import TIMEOUT


def change(connection, token, value):
    """Without a value, deletes the row."""
    if value is None:
        connection.execute("delete from tried.data")
    else:
        connection.execute(
            "insert into tried.data values (1, %s, %s) on conflict (id) do update set token = excluded.token, value = excluded.value", (token, value)
        )


def the_mark_is_read_before_the_transaction(connection, token, value, pause):
    if connection.execute("select token from tried.mark").fetchone()[0] <= token:
        pause()
        with connection.transaction():
            connection.execute("update tried.mark set token = %s", (token,))
            change(connection, token, value)
            pause()


def one_statement_reads_the_mark_and_changes_the_data(connection, token, value, pause):
    """After waiting for the row lock, the statement still reads the old high-water mark from its snapshot."""
    with connection.transaction():
        changed = connection.execute(
            "update tried.data set token = %s, value = %s where exists (select 1 from tried.mark where token <= %s)", (token, value or "", token)
        ).rowcount
        if changed:
            connection.execute("update tried.mark set token = greatest(token, %s)", (token,))
            if value is None:
                change(connection, token, value)
        pause()


def the_mark_is_kept_beside_the_data(connection, token, value, pause):
    """A deleted row has no mark."""
    with connection.transaction():
        if value is None:
            connection.execute("delete from tried.data where token <= %s", (token,))
        else:
            connection.execute(
                "insert into tried.data values (1, %s, %s) on conflict (id) do update set token = excluded.token, "
                "value = excluded.value where data.token <= excluded.token",
                (token, value),
            )
        pause()


def the_fence_has_a_transaction_of_its_own(connection, token, value, pause):
    with connection.transaction():
        connection.execute("select leasehold.fence('tried', %s)", (token,))
    pause()
    with connection.transaction():
        change(connection, token, value)
        pause()


def the_fence_comes_first_in_the_transaction(connection, token, value, pause):
    with connection.transaction():
        connection.execute("select leasehold.fence('tried', %s)", (token,))
        pause()
        change(connection, token, value)
        pause()


WRONG = [
    the_mark_is_read_before_the_transaction,
    one_statement_reads_the_mark_and_changes_the_data,
    the_mark_is_kept_beside_the_data,
    the_fence_has_a_transaction_of_its_own,
]


def keeps_the_data_of_the_successor(server, protocol, old_comes_first, point, value):
    """One holder stops at one of its pauses until the other one has finished, or waits for it."""
    with server.connect(autocommit=True) as admin, server.connect(autocommit=True) as first, server.connect(autocommit=True) as second:
        admin.execute(
            "truncate tried.data, tried.mark; insert into tried.data values (1, 32, 'before'); insert into tried.mark values (32);"
            "set leasehold.is_pruning = on; delete from leasehold.mark where resource = 'tried'"
        )
        holders = [(33, "late"), (34, value)] if old_comes_first else [(34, value), (33, "late")]
        errors, pauses = [], itertools.count()

        def run(connection, holder, pause):
            try:
                protocol(connection, *holder, pause)
            except psycopg.Error as error:
                errors.append(error.sqlstate)

        other = threading.Thread(target=run, args=(second, holders[1], lambda: None))

        def pause():
            if next(pauses) != point:
                return
            other.start()
            deadline = time.monotonic() + TIMEOUT
            waits = "select 1 from pg_stat_activity where pid = %s and wait_event_type = 'Lock'"
            while other.is_alive() and not admin.execute(waits, (second.info.backend_pid,)).fetchone():
                assert time.monotonic() < deadline, "the other holder neither ends nor waits"

        run(first, holders[0], pause)
        if other.ident is None:
            other.start()
        other.join()
        assert set(errors) <= {"LH001"}, errors
        row = admin.execute("select token, value from tried.data").fetchone()
        return row == (None if value is None else (34, value))


@pytest.mark.parametrize("protocol", [*WRONG, the_fence_comes_first_in_the_transaction])
@pytest.mark.safety
def test_only_the_correct_protocol_survives_every_interleaving(primary, protocol):
    primary.sql(
        "create schema tried", "create table tried.mark (token bigint)", "create table tried.data (id int primary key, token bigint, value text)"
    )
    cases = itertools.product([True, False], [0, 1], ["new", None])
    broken = [case for case in cases if not keeps_the_data_of_the_successor(primary, protocol, *case)]
    assert bool(broken) == (protocol in WRONG), broken
