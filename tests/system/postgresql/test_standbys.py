"""The store acknowledges a write only if the synchronous standbys have it, whatever PostgreSQL's commit reports."""

import os
import signal
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import pytest

from servers import add_standby, install
from stores import UNREPLICATED, Replica, append, log_of, reason, replicas, retried
from testkit import wait_for


@contextmanager
def busy_checkpointer(server):
    """Commits begin to wait for standbys only after the checkpointer has read the setting. A long fsync delays that."""
    [(pid,)] = server.sql("select pid from pg_stat_activity where backend_type = 'checkpointer'")
    os.kill(pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


def stop_waiting(server):
    """Empties the setting. The checkpoint returns only after the checkpointer has read it."""
    server.set_standby_names("")
    server.sql("checkpoint")


def test_a_write_is_not_acknowledged_while_commits_skip_the_wait_for_standbys(primary, standby, cluster):
    with replicas(cluster, primary.url("store")) as [replica]:
        store, token = replica.stub(), cluster.acquire("job")
        append(store, "job", token, 1, "a")
        write, read = lambda: append(store, "job", token, 2, "b"), lambda: log_of(store, "job", token)

        def expect_unknown(names, *calls):
            primary.set_standby_names(names)
            for call in calls:
                wait_for(lambda: reason(call) == "OUTCOME_UNKNOWN", f"an unknown outcome with {names}")

        stop_waiting(primary)
        with busy_checkpointer(primary):
            expect_unknown("nobody", write, read)
            expect_unknown("any 2 (*)", write, read)
            expect_unknown("FIRST 2 (*)", write)
            primary.set_standby_names("any 1 (*)")
            assert retried(write).revision == 2, "the standby has the write, although the commit has not waited"
            with standby.frozen():
                expect_unknown("*", write)
            standby.stop()
            expect_unknown("*", write, read)
        standby.start()
        assert retried(read) == "ab"


def test_a_write_is_not_acknowledged_if_the_setting_is_emptied_and_set_again_during_its_commit(primary, standby, cluster):
    with replicas(cluster, primary.url("store")) as [replica], ThreadPoolExecutor() as threads:
        store, token = replica.stub(), cluster.acquire("job")
        log_of(store, "job", token)
        standby.stop()
        answer = threads.submit(reason, lambda: append(store, "job", token, 1, "a"))
        [pid] = wait_for(primary.waiting_commits, "a commit that waits for the standby")
        os.kill(pid, signal.SIGSTOP)
        try:
            stop_waiting(primary)
            primary.set_standby_names("*")
        finally:
            os.kill(pid, signal.SIGCONT)
        assert answer.result() == "OUTCOME_UNKNOWN"
        standby.start()


def test_a_quorum_of_standbys_is_enough(primary, standby, cluster):
    add_standby(primary, "second")
    primary.set_standby_names("any 1 (*)")
    with replicas(cluster, primary.url("store")) as [replica], standby.frozen():
        assert append(replica.stub(), "job", cluster.acquire("job"), 1, "a").revision == 1


@pytest.mark.usefixtures("standby")
def test_a_store_that_cannot_see_the_standbys_says_what_to_do(primary, cluster):
    primary.sql("create role owner login", "create database owned owner owner")
    url = primary.url("owner", database="owned")
    install(url)
    assert "grant pg_read_all_stats to owner" in Replica(cluster, url).refusal()
    primary.sql("grant pg_read_all_stats to owner")
    with replicas(cluster, url) as [replica]:
        store, token = replica.stub(), cluster.acquire("job")
        append(store, "job", token, 1, "a")
        primary.sql("revoke pg_read_all_stats from owner")
        assert reason(lambda: append(store, "job", token, 2, "b")) in ("OUTCOME_UNKNOWN", "DATABASE_UNAVAILABLE")

    # The schema of version 0.1.0 lacks the function.
    primary.sql("drop function leasehold.wait_for_standbys")
    assert "install-sql" in Replica(cluster, primary.url("store")).refusal()
    assert Replica(cluster, primary.url("store"), UNREPLICATED).address()
    install(primary.url())
    assert Replica(cluster, primary.url("store")).address()
