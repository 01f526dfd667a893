"""A prune that the fence begins by itself never fails the application's transaction."""

import json

import psycopg
import pytest


@pytest.fixture
def database(primary, accounts):
    """It has ten old marks, and the next new mark begins a prune."""
    primary.sql(
        "insert into leasehold.mark (resource, token) select 'order/' || n, n from generate_series(1, 10) as n",
        "select setval('leasehold.new_marks', 1008), setval('leasehold.prune_horizon', 100)",
        "create table plain as select 0 as n; grant all on plain to app",
    )
    return primary


def fence_and_prune(connection, resource="order/0", while_listing=lambda: None):
    """What a library sends."""
    lease = {"resource": resource, "token": 1000, "ttl_ms": 60_000, "is_shared": False, "has_begun": True}
    if connection.execute("select leasehold.fence_leases(%s)", (json.dumps([lease]),)).fetchone()[0]:
        while_listing()
        connection.execute("select leasehold.prune_at_commit('order/', '{}')")


def marks(server):
    return server.sql("select count(*) from leasehold.mark")[0][0]


def test_a_prune_that_fails_is_put_off(database):
    database.sql("alter table leasehold.prefix_floor add check (false)")
    with database.connect("app") as app:
        fence_and_prune(app)
    assert marks(database) == 11 and "has put off a prune" in database.process.output()


def test_an_idle_timeout_that_a_listing_could_exceed_is_extended(database):
    with database.connect("app") as app:
        app.execute("set idle_in_transaction_session_timeout = '2900ms'")
        shown = []
        fence_and_prune(app, while_listing=lambda: shown.extend(app.execute("show idle_in_transaction_session_timeout").fetchone()))
    assert shown == ["3s"] and marks(database) == 1


@pytest.mark.parametrize("place", ["before the fence", "after the fence"])
def test_with_immediate_constraints_a_prune_still_waits_for_the_commit(database, place):
    with database.connect("app") as app:
        app.execute("set constraints all immediate" if place == "before the fence" else "select")
        fence_and_prune(app)
        app.execute("set constraints all immediate")
        database.sql("select from leasehold.store for update nowait")
    assert marks(database) == 1


@pytest.mark.parametrize("others_begin", ["before the fence", "after the fence"])
def test_a_prune_makes_no_serializable_transaction_abort(database, others_begin):
    """PostgreSQL aborts a transaction that has read outdated rows if another one reads past its own write. A prune would read past its mark."""
    writer, pruner, victim = connections = [database.connect("app") for _ in range(3)]
    for connection in connections:
        connection.isolation_level = psycopg.IsolationLevel.SERIALIZABLE
    if others_begin == "after the fence":
        fence_and_prune(pruner)
    victim.execute("select leasehold.fence('order/new', 1001); table plain")
    writer.execute("update plain set n = 1")
    writer.commit()
    if others_begin == "before the fence":
        fence_and_prune(pruner)
    for connection in connections:
        connection.commit()
        connection.close()
    assert marks(database) == 12
