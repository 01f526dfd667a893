"""`leasehold data restore` into a running store, with both engines."""

import json
import random
import subprocess

import pytest

from conformance.smoke import store_pb
from servers import fence, refused
from stores import UNREPLICATED, Replica, confirmed, fenced, start_embedded, status, stub
from testkit import LEASEHOLD, TIMEOUT, Client, Daemon, wait_for

RESOURCES = [f"account/{number}" for number in range(6)]


def values(address):
    return [list(stub(address).List(store_pb.ListRequest(resource=name, page_size=1000), timeout=TIMEOUT).entries) for name in RESOURCES]


@pytest.fixture
def backup(directory, cluster):
    """The file of a backup with several parts, its values, and their tokens. The old store is stopped."""
    old, tokens = start_embedded(cluster), [cluster.acquire(name) for name in RESOURCES]
    for name, token in zip(RESOURCES, tokens):
        puts = [store_pb.Mutation(put=store_pb.Put(key=str(key), value=random.randbytes(1_100))) for key in range(1_000)]
        confirmed(lambda: stub(old.address).Write(store_pb.WriteRequest(**fenced(name, token), mutations=puts), timeout=TIMEOUT))
    Client([], old.address).run("data", "backup", directory / "store.backup")
    saved = values(old.address)
    old.stop()
    return directory / "store.backup", saved, tokens


def start_restore(client, file, parts):
    """Starts a restore from a pipe, and feeds it until the store has about `parts` sevenths of the file."""
    data, previous = file.read_bytes(), status(stub(client.store)).restore_id
    restore = subprocess.Popen(
        [LEASEHOLD, "data", "restore", "-", "--timeout=1m"], env=client.environment(), stdin=subprocess.PIPE, stderr=subprocess.PIPE
    )
    restore.stdin.write(data[: max(1_000, len(data) * parts // 7)])
    restore.stdin.flush()
    wait_for(lambda: (found := status(stub(client.store))).restore_id != previous and found.keys >= 900 * (parts - 1), "a restore that has begun")
    return restore, data[max(1_000, len(data) * parts // 7) :]


@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_a_restore_survives_kills_and_accepts_no_late_write(directory, primary, cluster, backup, engine):
    (file, saved, [token, *_]), daemon = backup, Daemon(directory, "new", "store", "")

    def start_store():
        if engine == "embedded":
            return daemon.start(LEASEHOLD, **cluster.environment()).process, Client(cluster.endpoints, daemon.address)
        replica = Replica(cluster, primary.url("store"), UNREPLICATED)
        return replica, Client(cluster.endpoints, replica.address())

    store, client = start_store()
    for parts, kills_store in [(0, False), (6, True), (3, False)]:
        restore, _ = start_restore(client, file, parts)
        restore.kill()
        restore.communicate()
        if kills_store:
            store.kill()
            store.wait()
            store, client = start_store()
        assert status(stub(client.store)).is_restore_unfinished
        for command in [("data", "adopt", cluster.id), ("cluster", "init", "--single", *cluster.endpoints)]:
            assert json.loads(client.attempt("--output=json", *command).stderr)["reason"] == "RESTORE_UNFINISHED"
        assert client.attempt("data", "put", RESOURCES[0], "late", "x", "--token", token).returncode == 69

    paused, rest = start_restore(client, file, 4)
    during = cluster.acquire(RESOURCES[0])
    [restored] = client.rows("data", "restore", file, "--timeout=1m")
    assert restored.pop("floor") > during
    assert restored == {"keys": 6_000, "cluster_id": cluster.id, "backup_cluster_id": cluster.id}
    assert b"another restore has replaced this one" in paused.communicate(rest)[1] and paused.returncode == 1
    assert values(client.store) == saved
    for late in token, during:
        assert client.attempt("data", "put", RESOURCES[0], "late", "x", "--token", late).returncode == 73
    [written] = client.rows("data", "put", RESOURCES[0], "0", "new", "--token", cluster.acquire(RESOURCES[0]))
    assert written["revision"] > 1 << 40
    assert "needs an empty store" in client.attempt("data", "restore", file).stderr


@pytest.mark.safety
def test_a_restore_never_makes_the_fence_of_an_application_accept_a_stale_token(primary, cluster, backup):
    file, _, tokens = backup
    client = Client(cluster.endpoints, Replica(cluster, primary.url("store"), UNREPLICATED).address())
    restore, _ = start_restore(client, file, 5)
    newer = cluster.acquire(RESOURCES[0])
    used = {RESOURCES[0]: newer, RESOURCES[1]: tokens[1], "own": newer}
    with primary.connect(autocommit=True) as application:
        assert all(fence(application, *mark) for mark in used.items()) and status(stub(client.store)).resources > len(used)
        second, _ = start_restore(client, file, 0)
        wait_for(lambda: status(stub(client.store)).resources == len(used), "the discard")
        assert status(stub(client.store)).floor == 0, "the discarded backup may have been from a cluster with larger tokens"
        for resource, mark in used.items():
            refused("LH001", lambda: fence(application, resource, mark - 1))
    for process in restore, second:
        process.kill()
        process.communicate()
    primary.sql("truncate leasehold.value, leasehold.mark")
    client.run("data", "adopt", cluster.id)
