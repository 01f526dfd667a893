"""What the fence does with the transaction around it: autocommit, lease kinds and isolation levels."""

import itertools
import json
import re
from concurrent.futures import ThreadPoolExecutor

import psycopg
import pytest

from servers import bin_directory, fence, fence_lease, refused, token_in, wait_until_blocked
from testkit import run

FENCE, WRITE = "select leasehold.fence('r', 10)", "update plain set n = n + 1"


@pytest.fixture
def database(primary, accounts):
    primary.sql("create table plain as select 0 as n", "create sequence ids", "grant all on plain, ids to app")
    return primary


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


@pytest.mark.safety
def test_immediate_constraints_let_no_reader_write_wherever_they_are_set(database):
    immediate = "set constraints all immediate"
    with database.connect("app") as app:
        for steps in itertools.permutations(["fence", immediate, WRITE, f"savepoint s; {immediate}; release s"]):
            for writes in True, False:
                for step in steps:
                    fence_lease(app, 10, 60_000, is_shared=True) if step == "fence" else app.execute(
                        step if writes or step != WRITE else "table plain"
                    )
                refused("LH006", app.commit) if writes else app.commit()
    assert database.sql("select n, (select count(*) from leasehold.commit_check) from plain") == [(0, 0)]


def test_a_serializable_read_is_no_write(database):
    with database.connect("app", options="-c default_transaction_isolation=serializable") as app:
        fence_lease(app, 10, 60_000, is_shared=True)
        app.execute("table plain")
        app.commit()
        app.autocommit = True
        refused("LH005", lambda: app.execute(f"{FENCE}, n from plain"))


def test_a_read_only_transaction_is_told_why_it_cannot_be_fenced(database, standby):
    assert "this transaction is read-only" in refused("LH007", lambda: database.sql("begin read only", FENCE))
    assert "standby" in refused("LH007", lambda: standby.fence("r", 10))


def test_a_rejection_has_the_tag_and_also_the_words_that_the_libraries_of_0_2_0_look_for(database):
    database.sql("select leasehold.raise_floor(7)")
    database.fence("r", 10)
    for code, token, limit in ("LH001", 9, 10), ("LH003", 6, 7):
        said = refused(code, lambda: database.fence("r", token))
        assert re.search(rf"token {token} of r\D+{limit}\b.* \[leasehold {code} token={token} limit={limit}\]\n", said), said


def test_a_token_from_the_future_is_rejected_unless_the_floor_shows_that_the_cluster_is_ahead(database):
    now = token_in(hours=0)
    for mistyped in 10 * now, token_in(hours=25), 2**63 - 1:
        assert "raise_floor" in refused("LH008", lambda: database.fence("r", mistyped))
    assert database.fence("r", now)
    assert "reset-mark" not in refused("LH001", lambda: database.fence("r", now - 1))
    assert database.fence("r", token_in(hours=23))
    assert "reset-mark" in refused("LH001", lambda: database.fence("r", now))
    database.sql(f"select leasehold.raise_floor({2 * now})")
    assert database.fence("r", 2 * now + 1)
    refused("LH008", lambda: database.fence("r", 20 * now))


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
