"""After a move by logical replication, which leaves out sequences, the subscriber rejects every token that the publisher has rejected."""

import gzip
import itertools
import json

import pytest

from servers import Server, bin_directory, fence, fence_lease, install, refused, token_in
from stores import UNREPLICATED, append, log_of, reason, replicas, start_embedded, status
from testkit import ROOT, run, wait_for

STEPS = itertools.count(1)


def psql(server, script):
    run(bin_directory() / "psql", "--no-psqlrc", "--set=ON_ERROR_STOP=1", server.url(), input=script)


def publish(server):
    server.stop()
    server.start("wal_level=logical")
    server.sql("create table progress (step int primary key)", "create publication everything for all tables")
    return server


@pytest.fixture
def publisher(primary):
    return publish(primary)


def new_subscriber(publisher, schema):
    subscriber = Server(publisher.directory, "subscriber").create().start("wal_retrieve_retry_interval=100ms", "max_sync_workers_per_subscription=3")
    subscriber.sql("create role store login")
    if schema == "pg_dump":
        psql(subscriber, run(bin_directory() / "pg_dump", "--schema-only", "--no-publications", publisher.url()))
    else:
        install(subscriber.url())
        subscriber.sql("create table progress (step int primary key)")
    return subscriber


def subscribe(publisher, subscriber):
    subscriber.sql(f"create subscription everything connection '{publisher.url()}' publication everything with (disable_on_error)")
    wait_for_rows(subscriber, "select 1 from pg_subscription_rel having bool_and(srsubstate = 'r')")
    return subscriber


def catch_up(publisher, subscriber):
    step = next(STEPS)
    publisher.sql(f"insert into progress values ({step})")
    wait_for_rows(subscriber, f"select 1 from progress where step = {step}")


def wait_for_rows(subscriber, query):
    def has_rows():
        assert subscriber.sql("select subenabled from pg_subscription") == [(True,)], subscriber.process.output()
        return subscriber.sql(query)

    wait_for(has_rows, "the subscriber")


def assert_floor(server, resource, floor):
    refused("LH003", lambda: server.fence(resource, floor - 1))
    with server.connect() as connection:
        assert fence(connection, resource, floor)
        connection.rollback()


# Each sets the floor of a/1 to the token.
RAISES = {
    "raise_floor": "select leasehold.raise_floor({token})",
    "truncate": "insert into leasehold.mark values ('a/1', {token} - 1); truncate leasehold.mark",
    "truncate in a bulk load": "set session_replication_role = replica; insert into leasehold.mark values ('a/1', {token} - 1); truncate leasehold.mark",
    "prune": "insert into leasehold.mark values ('a/1', {token} - 1); select leasehold.prune('a/', {token}, '{{}}', '')",
    "prune and truncate": "insert into leasehold.prefix_floor values ('', {token}); truncate leasehold.prefix_floor",
    "truncate of all tables": "insert into leasehold.mark values ('a/1', {token} - 1); "
    "truncate leasehold.mark, leasehold.value, leasehold.prefix_floor, leasehold.store, leasehold.binding, leasehold.saved_floor",
}


@pytest.mark.safety
@pytest.mark.parametrize("schema", ["pg_dump", "install-sql"])
def test_a_subscriber_follows_the_floors(publisher, schema):
    publisher.sql("select leasehold.raise_floor(50)")
    subscriber = subscribe(publisher, new_subscriber(publisher, schema))
    assert_floor(subscriber, "a/1", 50)
    assert subscriber.sql("table leasehold.store") == publisher.sql("table leasehold.store")
    for token, script in zip(itertools.count(100, 100), RAISES.values()):
        publisher.sql(script.format(token=token))
        catch_up(publisher, subscriber)
        for server in publisher, subscriber:
            assert_floor(server, "a/1", token)
        assert subscriber.sql("table leasehold.saved_floor") == publisher.sql("table leasehold.saved_floor"), script


@pytest.mark.parametrize("how", ["truncate", "prune", "truncate of all tables"])
def test_the_initial_copy_has_the_floors(publisher, how):
    publisher.sql(RAISES[how].format(token=100))
    assert_floor(subscribe(publisher, new_subscriber(publisher, "install-sql")), "a/1", 100)


def test_a_floor_from_the_schema_of_0_2_0_arrives_and_its_migration_waits_for_no_application(directory):
    publisher = Server(directory, "primary").create().start()
    psql(publisher, gzip.decompress((ROOT / "tests/system/fixtures/0.2.0/postgresql.sql.gz").read_bytes()).decode())
    publish(publisher)
    [(floor,)] = publisher.sql("select last_value from leasehold.floor")
    with publisher.connect() as application:
        fence(application, "open", floor)
        application.execute("select from leasehold.store, leasehold.prefix_floor")
        install(publisher.url())
    assert_floor(subscribe(publisher, new_subscriber(publisher, "pg_dump")), "a/1", floor)


@pytest.mark.parametrize("schema", ["pg_dump", "install-sql"])
def test_a_lowered_floor_arrives(publisher, cluster, schema):
    wrong = token_in(0) * 10
    publisher.sql(f"select leasehold.raise_floor({wrong})", f"insert into leasehold.prefix_floor values ('a/', {wrong})")
    subscriber = subscribe(publisher, new_subscriber(publisher, schema))
    [lowered] = cluster.rows("data", "lower-floor", "--mistyped", "--database", publisher.url())
    catch_up(publisher, subscriber)
    for resource in "a/1", "b":
        assert_floor(subscriber, resource, lowered["floor"])
    refused("LH008", lambda: subscriber.fence("b", wrong))


def test_the_floors_of_a_store_arrive_and_the_store_moves_with_them(directory, publisher, cluster):
    embedded = start_embedded(cluster)
    cluster.run("--store", embedded.address, "data", "put", "r", "log", "restored", "--token", cluster.acquire("r"))
    cluster.run("--store", embedded.address, "data", "backup", directory / "store.backup")
    embedded.stop()
    subscriber = subscribe(publisher, new_subscriber(publisher, "pg_dump"))
    with replicas(cluster, publisher.url("store"), settings=[UNREPLICATED], binds=False) as [replica]:
        for before, command in [
            ("select", ["restore", directory / "store.backup"]),
            ("update leasehold.binding set tables = ''", ["adopt", cluster.id]),
            (f"select leasehold.raise_floor({token_in(1)})", ["lower-floor", "--mistyped"]),
        ]:
            old = cluster.acquire("r")
            publisher.sql(before)
            [result] = cluster.client(replica).rows("data", *command)
            catch_up(publisher, subscriber)
            assert result["floor"] > old
            assert_floor(subscriber, "a/1", result["floor"])
        assert status(replica.stub()).highest_prefix_floor == 0
        old = cluster.acquire("r")
        append(replica.stub(), "r", old, 1, "x" * 5_000)
        append(replica.stub(), "r", old, 2, ", in a piece")
    catch_up(publisher, subscriber)
    subscriber.sql("drop subscription everything")
    with replicas(cluster, subscriber.url("store"), settings=[UNREPLICATED], binds=False) as [replica]:
        assert reason(lambda: append(replica.stub(), "r", old, 3, ", late")) == "UNBOUND"
        cluster.client(replica).run("data", "adopt", cluster.id)
        assert log_of(replica.stub(), "r") == "restored" + "x" * 5_000 + ", in a piece"


def test_a_publication_of_all_tables_makes_no_fence_fail(publisher):
    publisher.sql("select setval('leasehold.new_marks', 1008), setval('leasehold.prune_horizon', 8)")
    assert publisher.fence("a/old", 5) and publisher.fence("a/old", 6, 1)
    with publisher.connect() as application:
        fence_lease(application, 9, 60_000, "a/shared", is_shared=True, client="1")
        application.commit()
        publisher.sql("select setval('leasehold.new_marks', 1008)")
        fence_lease(application, 10, 60_000, "a/new")
        application.execute("select leasehold.prune_at_commit('a/', %s)", [json.dumps({})])
    refused("LH003", lambda: publisher.fence("a/old", 6))


def test_the_installation_mends_the_triggers_after_a_load_without_triggers(publisher):
    subscriber = new_subscriber(publisher, "pg_dump")
    for table in "prefix_floor", "saved_floor":
        subscriber.sql(f"alter table leasehold.{table} disable trigger all", f"alter table leasehold.{table} enable trigger all")
    install(subscriber.url())
    publisher.sql("select leasehold.raise_floor(50)", RAISES["prune"].format(token=100))
    subscribe(publisher, subscriber)
    assert_floor(subscriber, "b", 50)
    assert_floor(subscriber, "a/1", 100)


def test_an_installation_in_a_bulk_load_keeps_the_row_of_a_store(primary):
    primary.sql("update leasehold.store set cluster_id = 'test-1'", "alter database postgres set session_replication_role = replica")
    before = primary.sql("table leasehold.store")
    install(primary.url())
    assert primary.sql("table leasehold.store") == before
