"""The default quota on a small disk. Needs root, because the store mounts a tmpfs in its own mount namespace."""

import itertools
import shutil

import pytest

from shared_cluster import OK, SharedCluster, findings, mutation
from testkit import wait_for

MIB, FULL = 1 << 20, "TOO_MANY_BYTES"


def start_cluster(directory, issuer, mebibytes):
    """Returns the cluster, and a function that measures its store's disk."""
    cluster = SharedCluster(directory, issuer.section(), has_store=False)
    store = cluster.new_store()
    mount = f'mount -t tmpfs -o size={mebibytes}m,mode=700 none {store.data} && exec "$@"'
    cluster.start_store(store, "unshare", "--mount", "sh", "-c", mount, "sh")
    cluster.wait_until_accepted(issuer.token())
    disk = lambda: shutil.disk_usage(f"/proc/{store.process.pid}/root{store.data}")
    assert disk().total == mebibytes * MIB
    return cluster, disk


@pytest.mark.parametrize(
    ("mebibytes", "writes"), [(100, [(1, 1_000_000), (1, 30_000), (20, 1000)]), (32, [(500, 1), (20, 1)])], ids=["large", "tiny"]
)
def test_a_team_that_writes_until_it_is_refused_does_not_stop_another(directory, issuer, mebibytes, writes):
    cluster, _ = start_cluster(directory, issuer, mebibytes)
    billing, search = cluster.member(issuer.token()), cluster.member(issuer.token("search"))
    lease, keys = billing.acquire("apps/billing/dump"), map(str, itertools.count())
    for count, size in writes:
        while (result := billing.write(lease, *(mutation("put", next(keys), size) for _ in range(count)))) == OK:
            pass
        assert result == FULL
    assert int(next(keys)) > 20
    search.run("once", "apps/search/nightly", "--run=today", "--", "true")
    assert search.write(search.acquire("apps/search/job"), mutation("put", "key", 500_000)) == OK
    assert "apps/billing/" in str(findings(cluster, "NEAR_QUOTA", "doctor"))


def test_a_team_can_use_the_space_that_an_unlimited_client_has_filled_and_freed(directory, issuer):
    cluster, disk = start_cluster(directory, issuer, 200)
    operator, billing = cluster.member(None), cluster.member(issuer.token())
    dump, lease, keys = operator.acquire("dump"), billing.acquire("apps/billing/job"), []
    while disk().free > 0.05 * disk().total and operator.write(dump, mutation("put", str(len(keys)), 500_000)) == OK:
        keys.append(str(len(keys)))
    assert disk().free < 0.1 * disk().total
    for key in keys:
        assert operator.write(dump, mutation("delete", key)) == OK
    for key in range(60):
        wait_for(lambda: billing.write(lease, mutation("put", str(key), 500_000)) == OK, f"room for value {key}", timeout=60, pause=0.5)
    assert "compacting the database" in cluster.stores[0].process.output()


def test_a_neighbour_that_takes_the_free_space_does_not_stop_a_larger_team(directory, issuer):
    cluster, disk = start_cluster(directory, issuer, 100)
    billing, search = cluster.member(issuer.token()), cluster.member(issuer.token("search"))
    large, dump, keys = search.acquire("apps/search/index"), billing.acquire("apps/billing/dump"), map(str, itertools.count())
    assert {search.write(large, mutation("put", next(keys), 1_000_000)) for _ in range(36)} == {OK}
    while (result := billing.write(dump, mutation("put", next(keys), 1_000_000))) == OK:
        pass
    assert result == FULL and disk().free < 36_000_000
    search.run("once", "apps/search/nightly", "--run=today", "--", "true")
