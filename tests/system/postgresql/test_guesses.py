"""The store decides on a guess of the rows, so that a transaction takes one round trip. The database checks the guess."""

import re
import threading

from conformance.smoke import store_pb
from servers import link_to
from stores import UNREPLICATED, append, confirmed, fenced, log_of, reason, replicas
from testkit import TIMEOUT


def put(store, resource, token, key, expected_version=None):
    mutation = store_pb.Mutation(put=store_pb.Put(key=key, value=b"v"), expected_version=expected_version)
    request = store_pb.WriteRequest(**fenced(resource, token), mutations=[mutation])
    return confirmed(lambda: store.Write(request, timeout=TIMEOUT)).revision


def test_writes_and_fenced_reads_take_one_round_trip_to_the_database(primary, standby, cluster):
    is_counting = threading.Event()

    def on_connect():
        """While `is_counting` is set, the responses in a transaction arrive only after the store has sent its commit."""
        has_ended = threading.Event()
        has_ended.set()

        def on_request(chunk):
            for command in re.findall(rb"begin isolation|commit[;\0]", chunk):
                has_ended.clear() if command.startswith(b"begin") else has_ended.set()

        def on_response(_):
            while is_counting.is_set() and not has_ended.wait(0.05):
                pass

        return on_request, on_response

    with link_to(primary, on_connect) as link, replicas(cluster, link.url("store")) as [replica]:
        store, token = replica.stub(), cluster.acquire("r")
        for _ in range(5):
            put(store, "r", token, "k")
        is_counting.set()
        try:
            put(store, "r", token, "k", expected_version=put(store, "r", token, "k"))
            put(store, "r", token, "new", expected_version=0)
            append(store, "r", token, 1, "a")
            append(store, "r", token, 2, "b")
            assert log_of(store, "r", cluster.acquire("r")) == "ab"
            assert reason(lambda: put(store, "r", token, "k")) == "STALE_TOKEN"
            put(store, "new", cluster.acquire("new"), "k")
        finally:
            is_counting.clear()


def test_no_response_depends_on_a_row_that_has_changed_since_the_store_saw_it(primary, cluster):
    with replicas(cluster, *2 * [primary.url("store")], settings=[UNREPLICATED]) as stores:
        store, other = [replica.stub() for replica in stores]
        tokens = {name: cluster.acquire(name) for name in ("mark", "unknown", "value", "prefix", "floor")}
        newer = cluster.acquire("newer")
        primary.sql(f"insert into leasehold.prefix_floor values ('elsewhere', {newer})")

        def after_right_guesses(resource):
            for _ in range(8):
                put(store, "newer", newer, "k")
            return reason(lambda: put(store, resource, tokens[resource], "theirs", expected_version=0))

        put(other, "value", tokens["value"], "theirs")
        for resource in "mark", "value", "prefix", "floor":
            put(store, resource, tokens[resource], "k")
        primary.fence("mark", newer)
        primary.fence("unknown", newer)
        primary.sql(f"insert into leasehold.prefix_floor values ('pre', {newer})")
        found = [after_right_guesses(resource) for resource in ("mark", "unknown", "value", "prefix")]
        assert found == ["STALE_TOKEN", "STALE_TOKEN", "VERSION_MISMATCH", "BELOW_FLOOR"]
        primary.sql(f"select setval('leasehold.floor', {newer})")
        assert reason(lambda: put(store, "floor", tokens["floor"], "theirs")) == "BELOW_FLOOR"
        assert primary.sql("select resource from leasehold.value where key = 'theirs'") == [("value",)]
    assert "ERROR" not in primary.process.output(), "a wrong guess is no error"
