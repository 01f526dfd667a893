"""How a fence waits for the transaction that has fenced the same resource."""

from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from servers import fence, fence_lease, install, refused, wait_until_blocked
from testkit import TIMEOUT, wait_for

WRITE = "update plain set n = n + 1"


@pytest.fixture
def database(primary, accounts):
    primary.sql("create table plain as select 0 as n", "grant all on plain to app")
    return primary


def in_a_statement(connection):
    connection.pgconn.send_query(b"select pg_sleep(1000)")


def in_a_large_result(connection):
    connection.pgconn.send_query(b"select repeat('x', 1000) from generate_series(1, 100000)")


def in_a_copy(connection):
    connection.pgconn.send_query(b"copy plain from stdin")


def between_prepare_and_execute(connection):
    """As asyncpg does: a Parse and a Flush, but no Sync."""
    connection.pgconn.enter_pipeline_mode()
    connection.pgconn.send_prepare(b"", b"select 1")
    connection.pgconn.send_flush_request()
    connection.pgconn.flush()


@pytest.mark.parametrize("pause", [in_a_statement, in_a_large_result, in_a_copy, between_prepare_and_execute])
@pytest.mark.parametrize("has_mark", [False, True])
def test_a_successor_ends_the_transaction_of_a_holder_that_is_not_idle(database, pause, has_mark):
    if has_mark:
        database.fence("r", 9)
    old = database.connect("app")
    # With this ttl, the idle timeout cannot be what ends the session.
    fence_lease(old, 10, 3_600_000)
    fence_lease(old, 20, 3_600_000, "a later lease")
    old.execute(WRITE)
    pause(old)
    with database.connect("app", options=f"-c statement_timeout={TIMEOUT}s") as new:
        fence_lease(new, 11, 1_000)
        assert new.execute("select n, current_setting('lock_timeout') from plain").fetchone() == (0, "0")
    assert "has ended process" in database.process.output()
    old.close()


def test_a_successor_that_gives_up_before_the_ttl_gets_through_with_its_retries(database):
    def tries_once():
        try:
            return fence_lease(new, 11, 1_000) is None
        except psycopg.errors.QueryCanceled:
            new.rollback()

    old = database.connect("app")
    fence_lease(old, 10, 3_600_000)
    in_a_copy(old)
    with database.connect("app", options="-c statement_timeout=200ms") as new:
        wait_for(tries_once, "a fence that succeeds")
    old.close()


def test_a_holder_that_has_released_after_a_long_statement_can_still_commit(database):
    with database.connect("app") as holder, database.connect("app", options="-c lock_timeout=1ms") as new:
        fence_lease(holder, 10, 60_000)
        holder.execute(f"{WRITE}; select pg_sleep(3)")
        refused("55P03", lambda: fence_lease(new, 11, 3_000))
    assert database.sql("table plain") == [(1,)]


def test_a_successor_ends_an_old_holder_that_keeps_sending_statements(database):
    with database.connect("app") as new, ThreadPoolExecutor(1) as thread:
        old = database.connect("app")
        fence_lease(old, 10, 3_600_000)
        successor = thread.submit(fence_lease, new, 11, 1_000)
        with pytest.raises(psycopg.OperationalError):
            wait_for(lambda: not old.execute("select"), "the end of the session")
        successor.result()


@pytest.mark.parametrize("token, error", [(9, "55P03"), (10, "LH010")])
def test_a_fence_never_ends_the_transaction_of_a_holder_that_is_not_older(database, token, error):
    with database.connect("app") as holder, database.connect("app", options="-c lock_timeout=300ms") as waiter:
        fence(holder, "other", 1)
        fence(holder, "r", 10)
        refused(error, lambda: fence_lease(waiter, token, 50))
        holder.execute(WRITE)
    assert database.sql("table plain") == [(1,)]


def test_a_fence_that_may_not_end_the_old_holder_says_so(primary):
    primary.sql("create role owner login", "create role app login", "create database owned owner owner")
    install(primary.url("owner", database="owned"))
    with (
        psycopg.connect(primary.url("owner", database="owned"), autocommit=True) as owner,
        psycopg.connect(primary.url("app", database="owned")) as new,
    ):
        owner.execute("grant usage on schema leasehold to app; grant execute on function leasehold.fence to app")
        old = psycopg.connect(primary.url("app", database="owned"))
        fence_lease(old, 10, 3_600_000)
        said = refused("55P03", lambda: fence_lease(new, 11, 1_000))
        assert f"pg_terminate_backend({old.info.backend_pid})" in said and "grant pg_signal_backend to owner" in said, said
        new.rollback()
        primary.sql("grant pg_signal_backend to owner")
        fence_lease(new, 11, 1_000)
        old.close()


@pytest.mark.parametrize("ttl_ms", [400, 60_000])
@pytest.mark.parametrize("second_lock", ["a mark", "a row"])
def test_postgresql_detects_a_deadlock_that_includes_a_fence(database, ttl_ms, second_lock):
    def outcome(connection, work):
        try:
            work()
        except psycopg.Error as error:
            return error.sqlstate
        connection.commit()
        return "committed"

    options = f"-c statement_timeout={TIMEOUT}s"
    with database.connect("app", options=options) as a, database.connect("app", options=options) as b, ThreadPoolExecutor(2) as threads:
        read = lambda connection, resource, ttl: fence_lease(connection, 10, ttl, resource, is_shared=True, client=str(id(connection)))
        read(a, "orders", 3_600_000)
        take_second = lambda connection: (
            read(connection, "stock", 3_600_000) if second_lock == "a mark" else connection.execute("table plain for update")
        )
        take_second(b)
        first = threads.submit(outcome, a, lambda: take_second(a))
        wait_until_blocked(database, a)
        # PostgreSQL checks each wait once. So when that check of the first wait is over, only the fence can find the cycle.
        if second_lock == "a row":
            is_checked = f"select 1 from pg_locks where pid = {a.info.backend_pid} and waitstart < now() - interval '1.5s'"
            wait_for(lambda: database.sql(is_checked), "the deadlock check of the first wait")
        second = threads.submit(outcome, b, lambda: read(b, "orders", ttl_ms))
        assert sorted([first.result(), second.result()]) == ["40P01", "committed"]


@pytest.mark.parametrize("lease", [{}, {"is_shared": True, "client": "one"}], ids=["exclusive", "shared"])
@pytest.mark.parametrize("sees_sessions", [True, False])
def test_a_nested_transaction_under_the_same_lease_fails_and_the_outer_one_commits(database, lease, sees_sessions):
    if not sees_sessions:
        database.sql("drop schema leasehold cascade", "create role installer login", "grant create on database postgres to installer")
        install(database.url("installer"))
        database.sql("grant execute on function leasehold.fence to app")
    with database.connect("app") as outer, database.connect("app") as inner:
        # With this ttl, a slow machine cannot end the outer transaction first.
        fence_lease(outer, 10, 3_600_000, **lease)
        said = refused("LH010", lambda: fence_lease(inner, 10, 1_000, **lease))
        assert f"process {outer.info.backend_pid}" in said and "do not nest" in said, said
        inner.rollback()
    assert database.sql("select token from leasehold.mark") == [(10,)]


def test_a_nested_fence_fails_before_the_idle_timeout_could_end_the_outer_transaction(database):
    with database.connect("app") as outer, database.connect("app", options="-c lock_timeout=1ms") as inner:
        fence_lease(outer, 10, 3_600_000)
        idle = f"select extract(epoch from now() - state_change) from pg_stat_activity where pid = {outer.info.backend_pid}"
        wait_for(lambda: database.sql(idle)[0][0] > 2, "an idle transaction")
        # The outer transaction has used up about four fifths of this ttl.
        refused("LH010", lambda: fence_lease(inner, 10, int(1250 * database.sql(idle)[0][0])))
        inner.rollback()


@pytest.mark.parametrize("first", ["another reader", "a long statement of the same holder"])
def test_transactions_with_one_token_otherwise_take_turns(database, first):
    is_shared = first == "another reader"
    with database.connect("app") as holder, database.connect("app", options="-c lock_timeout=1500ms") as waiter:
        fence_lease(holder, 10, 3_600_000, is_shared=is_shared, client="one")
        if not is_shared:
            in_a_statement(holder)
            wait_for(lambda: database.sql("select 1 from pg_stat_activity where wait_event = 'PgSleep'"), "the statement")
        assert "lock timeout" in refused("55P03", lambda: fence_lease(waiter, 10, 100, is_shared=is_shared, client="two"))
        waiter.rollback()
        holder.close()


def test_a_fence_names_the_prepared_transaction_that_blocks_it(database):
    database.stop()
    database.start("max_prepared_transactions=2")
    for resource in "other", "r":
        database.sql("begin", f"select leasehold.fence('{resource}', 10)", f"prepare transaction 'xa''{resource}'")
    with database.connect("app", options=f"-c statement_timeout={TIMEOUT}s") as successor:
        said = refused("55P03", lambda: fence_lease(successor, 11, 500))
        successor.rollback()
        assert "rollback prepared 'xa''r'" in said, said
        database.sql("rollback prepared 'xa''r'")
        fence_lease(successor, 11, 60_000)


def test_a_wait_succeeds_if_the_holder_has_just_left(database):
    locks = "select count(*) from pg_locks where locktype = 'advisory'"
    assert database.sql("begin", "select leasehold.wait_for_holder('r', 10, '1s')", locks) == [(1,)]
