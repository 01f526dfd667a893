"""What the fence does with the transaction around it: autocommit, pauses and isolation levels."""

import json
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from servers import bin_directory, fence, install, refused
from testkit import TIMEOUT, run, wait_for

FENCE, WRITE = "select leasehold.fence('r', 10)", "update plain set n = n + 1"


@pytest.fixture
def database(primary, accounts):
    primary.sql("create table plain as select 0 as n", "create sequence ids", "grant all on plain, ids to app")
    return primary


def fence_lease(connection, token, ttl_ms, resource="r", is_shared=False):
    """What a library sends."""
    lease = {"resource": resource, "token": token, "ttl_ms": ttl_ms, "is_shared": is_shared}
    connection.execute("select leasehold.fence_leases(%s)", (json.dumps([lease]),))


def wait_until_blocked(server, connection):
    wait_for(lambda: server.sql(f"select 1 from pg_locks where pid = {connection.info.backend_pid} and not granted"), "a blocked session")


@pytest.mark.safety
def test_a_fence_whose_transaction_ends_before_any_write_is_refused(database):
    lease = {"resource": "r", "token": 10, "ttl_ms": 60_000, "is_shared": False}
    database.sql("grant set on parameter session_replication_role to app")
    with database.connect("app", autocommit=True) as app:
        for statement, arguments, options in [
            (FENCE, None, {}),
            ("select leasehold.fence('r', %s)", (10,), {"prepare": False}),
            ("select leasehold.fence('r', %s)", (10,), {"prepare": True}),
            (f"{FENCE}, leasehold.fence('s', 10), n, nextval('ids') from plain", None, {}),
            ("select leasehold.fence_leases(%s)", (json.dumps([lease]),), {}),
            ("select leasehold.fence_leases(%s)", (json.dumps([lease | {"has_begun": False}]),), {}),
            (f"begin; {FENCE}; select from plain for update; commit", None, {}),
            (f"set local session_replication_role = replica; {FENCE}", None, {}),
        ]:
            assert "autocommit" in refused("LH005", lambda: app.execute(statement, arguments, **options)), statement
    assert database.sql("table leasehold.mark") == []


def test_a_fence_in_the_transaction_of_its_write_is_accepted(database):
    immediate = "set constraints all immediate"
    with database.connect("app", autocommit=True) as app:
        for statements in [
            [f"begin; {FENCE}; {WRITE}; commit"],
            [f"{FENCE}; {WRITE}"],
            [f"{WRITE} where leasehold.fence('r', 10)"],
            [f"do $$ begin perform leasehold.fence('r', 10); {WRITE}; end $$"],
            [f"begin; {FENCE}", f"{WRITE}; commit"],
            ["begin", immediate, f"{FENCE}, leasehold.fence('s', 10)", WRITE, "commit"],
            ["begin", FENCE, immediate, WRITE, "commit"],
            ["begin", "savepoint s", FENCE, "rollback to s", FENCE, WRITE, "commit"],
        ]:
            [app.execute(statement) for statement in statements]
        with app.pipeline():
            app.execute(FENCE)
            app.execute(WRITE)
        [app.execute(statement) for statement in ("begin", FENCE, "commit")]
    assert database.sql("select n, (select count(*) from leasehold.commit_check) from plain") == [(9, 0)]


@pytest.mark.safety
def test_a_shared_lease_permits_no_write_unless_an_exclusive_one_is_fenced_too(database):
    insert = "insert into accounts values (nextval('ids'), 1)"
    with database.connect("app") as app:
        fence_lease(app, 10, 60_000, is_shared=True)
        refused("LH004", lambda: app.execute(insert))
        app.rollback()
        # A table that is not protected is checked at the commit.
        fence_lease(app, 10, 60_000, is_shared=True)
        app.execute(WRITE)
        refused("LH006", app.commit)
        for kinds in (True, False), (False, True):
            [fence_lease(app, 10, 60_000, f"is shared: {is_shared}", is_shared) for is_shared in kinds]
            app.execute(insert)
            app.commit()
    assert database.sql("select count(*) from accounts") == [(2,)]


@pytest.mark.parametrize(
    "setting, without_ttl, with_ttl_of_2_minutes",
    [("0", "30s", "2min"), ("1d", "30s", "2min"), ("5min", "5min", "2min"), ("10s", "10s", "10s")],
)
def test_the_fence_limits_the_idle_time_of_its_own_transaction(database, setting, without_ttl, with_ttl_of_2_minutes):
    database.sql(f"alter role app set idle_in_transaction_session_timeout = '{setting}'")
    with database.connect("app") as app:
        found = []
        for step in lambda: fence(app, "r", 10), lambda: fence_lease(app, 10, 120_000), lambda: None:
            step()
            found += app.execute("show idle_in_transaction_session_timeout").fetchone()
            app.commit()
    assert found == [without_ttl, with_ttl_of_2_minutes, setting]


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


@pytest.mark.parametrize("token", [9, 10])
def test_a_fence_never_ends_the_transaction_of_a_holder_that_is_not_older(database, token):
    with database.connect("app") as holder, database.connect("app", options="-c lock_timeout=300ms") as waiter:
        fence(holder, "other", 1)
        fence(holder, "r", 10)
        refused("55P03", lambda: fence_lease(waiter, token, 50))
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


@pytest.mark.parametrize("level", ["read committed", "repeatable read", "serializable"])
@pytest.mark.safety
def test_a_commit_after_the_release_loses_no_update(database, level):
    def add_one(connection, token):
        connection.execute(f"set transaction isolation level {level}")
        fence_lease(connection, token, 60_000)
        connection.execute("update plain set n = %s", (connection.execute("table plain").fetchone()[0] + 1,))

    with database.connect("app") as first, database.connect("app") as second, ThreadPoolExecutor(1) as thread:
        add_one(first, 10)
        successor = thread.submit(add_one, second, 11)
        wait_until_blocked(database, second)
        first.commit()
        if level != "read committed":
            refused("40001", successor.result)
            second.rollback()
            successor = thread.submit(add_one, second, 11)
        successor.result()
    assert database.sql("table plain") == [(2,)]


@pytest.mark.parametrize("marks", ["new", "in a small table", "below the floor of another prefix, after a move"])
def test_serializable_transactions_on_different_resources_do_not_abort_each_other(database, marks):
    names = [f"order/{number}" for number in range(3)]
    if marks != "new":
        [database.fence(name, 1) for name in names]
        database.sql("select leasehold.prune('order/', 1, '{}', '')", "insert into leasehold.prefix_floor values ('other/', 100)", "analyze")
    if "move" in marks:
        # The transaction id of a server with a longer past.
        database.sql("select setval('leasehold.last_prune', 1000000)", "create database moved")
        script = run(bin_directory() / "pg_dump", database.url())
        run(bin_directory() / "psql", "--set=ON_ERROR_STOP=1", database.url(database="moved"), input=script)
    connections = [psycopg.connect(database.url("app", database="moved" if "move" in marks else "postgres")) for _ in names]
    for connection, name in zip(connections, names):
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
        fence(connection, name, 10)
    for connection in connections:
        connection.commit()
        connection.close()
