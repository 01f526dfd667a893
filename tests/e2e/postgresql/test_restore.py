"""`leasehold data restore` into a running store, with both engines."""

import json
import random
import subprocess

import pytest

from conformance.smoke import channel, store_pb, store_rpc
from servers import fence, refused
from stores import Replica
from testkit import LEASEHOLD, TIMEOUT, Client, Daemon, wait_for

RESOURCES = [f"account/{number}" for number in range(6)]


def stub(address):
    return store_rpc.StoreServiceStub(channel(address))


def status(address):
    return stub(address).Status(store_pb.StatusRequest(), timeout=TIMEOUT, wait_for_ready=True)


def values(address):
    return [list(stub(address).List(store_pb.ListRequest(resource=name, page_size=1000), timeout=TIMEOUT).entries) for name in RESOURCES]


@pytest.fixture
def backup(directory, cluster, embedded):
    """The file of a backup with several parts, its values, and their token. The old store is not used afterwards."""
    token = int(cluster.run("acquire", "writer", "--ttl", "1h"))
    for name in RESOURCES:
        puts = [store_pb.Mutation(put=store_pb.Put(key=str(key), value=random.randbytes(1_100))) for key in range(1_000)]
        stub(embedded).Write(store_pb.WriteRequest(resource=name, token=token, mutations=puts), timeout=TIMEOUT)
    Client([], embedded).run("data", "backup", directory / "store.backup")
    return directory / "store.backup", values(embedded), token


def start_restore(client, file, parts):
    """Starts a restore from a pipe, and feeds it until the store has about `parts` sevenths of the file."""
    data, previous = file.read_bytes(), status(client.store).restore_id
    restore = subprocess.Popen(
        [LEASEHOLD, "data", "restore", "-", "--timeout=1m"], env=client.environment(), stdin=subprocess.PIPE, stderr=subprocess.PIPE
    )
    restore.stdin.write(data[: max(1_000, len(data) * parts // 7)])
    restore.stdin.flush()
    wait_for(lambda: (found := status(client.store)).restore_id != previous and found.keys >= 900 * (parts - 1), "a restore that has begun")
    return restore, data[max(1_000, len(data) * parts // 7) :]


@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_a_restore_survives_kills_and_accepts_no_late_write(directory, primary, cluster, backup, engine):
    (file, saved, token), daemon = backup, Daemon(directory, "new", "store", "")

    def start_store():
        if engine == "embedded":
            return daemon.start(LEASEHOLD).process, Client(cluster.endpoints, daemon.address)
        replica = Replica(directory, primary.url("store"), "postgres.allow_unreplicated = true")
        return replica, Client(cluster.endpoints, replica.address())

    store, client = start_store()
    cluster_id = cluster.rows("status")[-1]["cluster_id"]
    for parts, kills_store in [(0, False), (6, True), (3, False)]:
        restore, _ = start_restore(client, file, parts)
        restore.kill()
        restore.communicate()
        if kills_store:
            store.kill()
            store.wait()
            store, client = start_store()
        assert status(client.store).is_restore_unfinished
        for command in [("data", "adopt", cluster_id), ("cluster", "init", *cluster.endpoints)]:
            assert json.loads(client.attempt("--output=json", *command).stderr)["reason"] == "RESTORE_UNFINISHED"
        assert client.attempt("data", "put", RESOURCES[0], "late", "x", "--token", token).returncode == 69

    paused, rest = start_restore(client, file, 4)
    during = int(cluster.run("acquire", "during", "--ttl", "1h"))
    [restored] = client.rows("data", "restore", file, "--timeout=1m")
    assert restored == {"keys": 6_000, "cluster_id": cluster_id, "backup_cluster_id": "test", "floor": during + 1}
    assert b"another restore has replaced this one" in paused.communicate(rest)[1] and paused.returncode == 1
    assert values(client.store) == saved
    for late in token, during:
        assert client.attempt("data", "put", RESOURCES[0], "late", "x", "--token", late).returncode == 73
    [written] = client.rows("data", "put", RESOURCES[0], "0", "new", "--token", int(cluster.run("acquire", "after")))
    assert written["revision"] > 1 << 40
    assert "needs an empty store" in client.attempt("data", "restore", file).stderr


def test_a_restore_never_makes_the_fence_of_an_application_accept_a_stale_token(directory, primary, cluster, backup):
    file, _, token = backup
    client = Client(cluster.endpoints, Replica(directory, primary.url("store"), "postgres.allow_unreplicated = true").address())
    restore, _ = start_restore(client, file, 5)
    newer = int(cluster.run("acquire", "newer"))
    used = {RESOURCES[0]: newer, RESOURCES[1]: token, "own": newer}
    with primary.connect(autocommit=True) as application:
        assert all(fence(application, *mark) for mark in used.items()) and status(client.store).resources > len(used)
        second, _ = start_restore(client, file, 0)
        wait_for(lambda: status(client.store).resources == len(used), "the discard")
        assert status(client.store).floor == 0, "the discarded backup may have been from a cluster with larger tokens"
        for resource, mark in used.items():
            refused("LH001", lambda: fence(application, resource, mark - 1))
    for process in restore, second:
        process.kill()
        process.communicate()
    primary.sql("truncate leasehold.value, leasehold.mark")
    client.run("data", "adopt", cluster.rows("status")[-1]["cluster_id"])
