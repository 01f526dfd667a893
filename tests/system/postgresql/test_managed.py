"""The fence and the store on a stand-in for a managed service: no superuser, no visible standby, and the refusals of Aurora."""

import re
import signal

import pytest

from servers import Server, fence, install, refused
from stores import UNREPLICATED, Replica, append, log_of, reason, replicas, retried
from test_store import promote_copy
from test_witness import final_reason, write_and_publish
from testkit import block

# The functions that Aurora refuses, with their result types.
REFUSED = {
    "pg_current_wal_lsn()": "pg_lsn",
    "pg_current_wal_insert_lsn()": "pg_lsn",
    "pg_current_wal_flush_lsn()": "pg_lsn",
    "pg_walfile_name(pg_lsn)": "text",
    "pg_control_checkpoint()": "record",
    "pg_stat_get_wal_senders()": "record",
}


def start_managed(directory, error):
    """A server whose administrator has installed the fence, and granted what the manual says."""
    server = Server(directory, "managed").create().start()
    for function, result in REFUSED.items():
        # PostgreSQL calls a built-in function by its OID, so the replacement must be a new function.
        server.sql(
            f"alter function {function} rename to unused_{function.partition('(')[0]}",
            f"create function pg_catalog.{function} returns {result} language plpgsql as $$ begin raise {error}; end $$",
        )
    server.sql("create role admin login createrole createdb", "grant create on database postgres to admin")
    install(server.url("admin"))
    with server.connect("admin") as admin:
        admin.execute("create role store login")
        admin.execute(re.search(r"-c '(.*?)'", block("kubernetes.md", "install-sql"), re.S)[1])
    return server


@pytest.mark.parametrize("error", ["object_not_in_prerequisite_state", "feature_not_supported"])
def test_the_store_works_without_a_superuser_and_without_wal_functions_and_notices_a_restore(directory, cluster, error):
    server = start_managed(directory, error)
    assert "managed service" in Replica(cluster, server.url("store")).refusal()
    with replicas(cluster, server.url("store"), settings=[UNREPLICATED]) as [replica]:
        store, old = replica.stub(), cluster.acquire("job")
        write_and_publish(cluster, store, "job", old, 1, "old")
        # A failover on shared storage looks like a crash.
        server.process.stop(signal.SIGQUIT)
        server.start()
        write_and_publish(cluster, store, "job", old, 2, ", kept")
        cluster.client(replica).run("data", "prune", "other/")

        restore = promote_copy(server)
        write_and_publish(cluster, store, "job", cluster.acquire("job"), 1, ", lost")
        assert reason(lambda: append(store, "job", old, 3, ", late")) == "STALE_TOKEN"
        restore()
        assert final_reason(lambda: append(store, "job", old, 3, ", late")) == "UNBOUND"

        with server.connect("admin") as admin:
            admin.execute("select leasehold.raise_floor(%s)", [cluster.acquire("floor")])
            admin.commit()
            refused("LH003", lambda: fence(admin, "job", old))
        new = cluster.acquire("job")
        retried(lambda: append(store, "job", new, 1, ", new"))
        assert log_of(store, "job") == "old, kept, new"


def test_a_store_asks_for_install_sql_if_an_earlier_schema_calls_a_refused_function(directory, cluster):
    server = start_managed(directory, "object_not_in_prerequisite_state")
    server.sql("create or replace function leasehold.timeline() returns bigint return (pg_current_wal_lsn() - '0/0')::bigint")
    assert "install-sql" in Replica(cluster, server.url("store"), UNREPLICATED).refusal()
