"""Appends to long values, which the store keeps in pieces."""

import os

import grpc
import pytest

from conformance.smoke import store_pb
from servers import install, refused
from stores import UNREPLICATED, append, confirmed, fenced, log_of, replicas
from testkit import TIMEOUT

PIECES = "from leasehold.value where resource = '' and strpos(key, chr(1)) > 0"


@pytest.fixture
def store(primary, cluster):
    with replicas(cluster, primary.url("store"), settings=[UNREPLICATED]) as [replica]:
        yield replica.stub()


def text(length):
    """Text that PostgreSQL cannot compress."""
    return os.urandom(length // 2).hex()


def write(store, token, **mutation):
    request = store_pb.WriteRequest(**fenced("r", token), mutations=[store_pb.Mutation(**mutation)])
    confirmed(lambda: store.Write(request, timeout=TIMEOUT))


@pytest.mark.parametrize("length", [0, 20_000, 900_000])
def test_no_append_of_100_bytes_writes_more_than_16_kib_of_wal(primary, cluster, store, length, long):
    # The first change of each page after a checkpoint would also log that page.
    primary.sql("alter system set full_page_writes = off", "alter system set autovacuum = off", "select pg_reload_conf()", "checkpoint")
    token, expected = cluster.acquire("r"), text(length)
    write(store, token, put=store_pb.Put(key="log", value=expected.encode()))
    with primary.connect(autocommit=True) as admin:
        position = lambda: admin.execute("select pg_current_wal_insert_lsn() - '0/0'").fetchone()[0]
        for sequence in range(1, 1400 if long else 100):
            before, line = position(), text(100)
            append(store, "r", token, sequence, line)
            assert position() - before <= 16 << 10, f"append {sequence}"
            expected += line
    assert log_of(store, "r") == log_of(store, "r", token) == expected


def test_a_put_and_a_delete_remove_the_pieces(primary, cluster, store):
    token = cluster.acquire("r")
    for change, left in [({"put": store_pb.Put(key="log", value=b"new")}, "new"), ({"delete": store_pb.Delete(key="log")}, "")]:
        for _ in range(3):
            append(store, "r", token, 0, text(2000))
        assert primary.sql(f"select count(*) {PIECES}") == [(2,)]
        write(store, token, **change)
        assert (primary.sql(f"select count(*) {PIECES}"), log_of(store, "r")) == ([(0,)], left)


def test_a_page_counts_the_bytes_of_pieces(cluster, store):
    token = cluster.acquire("r")
    for key in "abcd":
        for length in 2_000, 1_000_000:
            write(store, token, append=store_pb.Append(key=key, value=b"x" * length))
    page = store.List(store_pb.ListRequest(resource="r"), timeout=TIMEOUT)
    assert [(entry.key, len(entry.value)) for entry in page.entries] == [(key, 1_002_000) for key in "abc"]


def test_a_value_that_has_lost_a_piece_is_not_returned(primary, cluster, store):
    token = cluster.acquire("r")
    for _ in range(2):
        append(store, "r", token, 0, text(2000))
    primary.sql(f"delete {PIECES}")
    with pytest.raises(grpc.RpcError, match="is damaged"):
        log_of(store, "r")


def test_an_older_store_works_until_the_first_piece_is_written(primary, cluster, store):
    # A store of version 0.1.0 reads this column in each transaction.
    old_store, token = lambda: primary.sql("set role store", "select server_id from leasehold.location"), cluster.acquire("r")
    append(store, "r", token, 0, text(900_000))
    assert old_store()
    append(store, "r", token, 0, "more")
    write(store, token, delete=store_pb.Delete(key="log"))
    install(primary.url())
    assert "upgrade this store" in refused("P0001", old_store)
