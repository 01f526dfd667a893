"""Both engines enforce and show the quotas of prefixes."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

from servers import start_primary
from shared_cluster import OK, SharedCluster, findings, mutation
from testkit import LEASEHOLD, wait_for

BILLING, JOB, FULL = "apps/billing/", "apps/billing/job", "TOO_MANY_BYTES"


def quota(size, prefix="apps/{namespace}/"):
    return f'[[quota]]\nprefix = "{prefix}"\nbytes = "{size}B"\n'


def size_of(key, value_size, resource=JOB):
    """The size of a key, as docs/reference/limits.md defines it."""
    return len(resource) + len(key) + value_size + 64


def usage(client, *arguments):
    return {row["prefix"]: row for row in client.rows("data", "usage", *arguments)[0]["prefixes"]}


def postgres_settings(directory):
    database = directory / "postgresql"
    database.mkdir()
    return f'engine = "postgres"\npostgres.url = {json.dumps(start_primary(database).url())}\npostgres.allow_unreplicated = true'


def start_cluster(directory, issuer, sections, *stores):
    cluster = SharedCluster(directory, issuer.section() + sections, has_store=False)
    for settings in stores:
        cluster.start_store(cluster.new_store(settings))
    cluster.wait_until_accepted(issuer.token())
    return cluster


@pytest.fixture(params=["embedded", "postgres"])
def engine(request, directory):
    return postgres_settings(directory) if request.param == "postgres" else ""


def test_a_quota_stops_only_the_growth_of_its_prefix_and_changes_without_a_restart(directory, issuer, engine):
    cluster = start_cluster(directory, issuer, "", engine)
    billing, search = cluster.member(issuer.token()), cluster.member(issuer.token("search"))
    lease, other = billing.acquire(JOB), search.acquire("apps/search/job")
    assert billing.write(lease, mutation("put", "a", 5000), mutation("put", "b", 5000)) == OK
    assert usage(cluster)[BILLING]["is_default_quota"] and findings(cluster, "NEAR_QUOTA") == []

    def set_quota(size, sections):
        cluster.set_access(issuer.section() + sections)
        wait_for(lambda: usage(cluster)[BILLING]["quota_bytes"] == size, "the new quota", timeout=60)

    stored = 2 * size_of("a", 5000)
    set_quota(stored, quota(stored))
    assert [billing.write(lease, mutation(*it)) for it in [("put", "c", 1), ("append", "a", 1), ("put", "a", 5001)]] == [FULL] * 3
    refused = billing.attempt("data", "put", JOB, "c", "value", "--token", lease["token"])
    assert refused.returncode and BILLING in refused.stderr
    assert billing.write(lease, mutation("put", "a", 5000)) == OK
    assert search.write(other, mutation("put", "a", 5000)) == OK
    for command in "status", "doctor":
        assert BILLING in str(findings(cluster, "NEAR_QUOTA", command))
        shown = search.attempt("--output=json", command)
        assert "node-1" in shown.stdout and "billing" not in shown.stdout + shown.stderr

    cluster.restart()
    assert usage(cluster)[BILLING]["bytes"] == stored and billing.write(lease, mutation("put", "c", 1)) == FULL

    # Above its quota, a team can still overwrite and delete.
    set_quota(6000, quota(stored) + quota(6000, BILLING))
    steps = [("put", "a", 5000), ("put", "c", 1), ("delete", "b"), ("put", "c", 1), ("put", "d", 5000)]
    assert [billing.write(lease, mutation(*it)) for it in steps] == [OK, FULL, OK, OK, FULL]
    set_quota(100_000, quota(100_000))
    assert billing.write(lease, mutation("put", "d", 5000)) == OK


def test_a_quota_counts_the_data_of_a_restore(directory, issuer, engine):
    cluster = start_cluster(directory, issuer, quota(6000), "")
    billing = cluster.member(issuer.token())
    lease = billing.acquire(JOB)
    assert billing.write(lease, mutation("put", "a", 5000)) == OK
    cluster.run("data", "backup", directory / "store.backup")
    cluster.stores.pop().stop()
    cluster.directory = directory / "new"
    cluster.directory.mkdir()
    store = cluster.new_store(engine).start(LEASEHOLD, **cluster.environment())
    billing.store = store.address
    wait_for(lambda: "listening" in store.process.output(), "a store that listens", store.process)
    # The refused write makes the empty store measure the prefix.
    wait_for(lambda: billing.write(lease) == "UNBOUND", "a store that accepts the team's token", store.process)
    cluster.run("data", "restore", directory / "store.backup")
    lease = billing.acquire(f"{JOB}-2")
    assert [billing.write(lease, mutation("put", "b", size)) for size in (5000, 100)] == [FULL, OK]


def test_usage_counts_many_keys_and_appended_values_and_shows_a_team_only_its_prefix(directory, issuer, engine):
    cluster = start_cluster(directory, issuer, quota(10 << 20), engine)
    billing, search = cluster.member(issuer.token()), cluster.member(issuer.token("search"))
    lease, log = billing.acquire(JOB), search.acquire("apps/search/log")
    for first in range(0, 20_500, 500):
        assert billing.write(lease, *(mutation("put", f"{number:05}", 3) for number in range(first, first + 500))) == OK
    for _ in range(10):
        assert search.write(log, mutation("append", "log", 70_001)) == OK
    expected = {BILLING: 20_500 * size_of("00000", 3), "apps/search/": size_of("log", 700_010, "apps/search/log")}
    rows = [{"prefix": prefix, "bytes": size, "quota_bytes": 10 << 20, "is_default_quota": False} for prefix, size in expected.items()]
    assert cluster.rows("data", "usage") == [{"prefixes": rows, "bytes": sum(expected.values())}]
    assert [" ".join(line.split()) for line in cluster.run("data", "usage").splitlines()] == [
        "PREFIX STORED QUOTA",
        "apps/billing/ 1.7 MiB 10.0 MiB",
        "apps/search/ 683.7 KiB 10.0 MiB",
        "(total) 2.4 MiB",
    ]
    assert search.rows("data", "usage", "apps/search/") == [{"prefixes": rows[1:], "bytes": rows[1]["bytes"]}]
    for prefix in [], ["apps/"], [BILLING]:
        assert "billing" not in search.attempt("data", "usage", *prefix).stdout
    assert search.attempt("data", "usage", BILLING).returncode == 77


def test_concurrent_writers_fill_a_quota_and_do_not_exceed_it(directory, issuer, engine):
    limit = 50 * size_of("00", 1000, f"{JOB}-0")
    cluster = start_cluster(directory, issuer, quota(limit), engine)
    billing = cluster.member(issuer.token())

    def write(number):
        lease = billing.acquire(f"{JOB}-{number}")
        return [billing.write(lease, mutation("put", f"{key:02}", 1000)) for key in range(10)]

    with ThreadPoolExecutor(8) as pool:
        outcomes = sum(pool.map(write, range(8)), [])
    assert (outcomes.count(OK), outcomes.count(FULL), usage(cluster)[BILLING]["bytes"]) == (50, 30, limit)


def test_two_stores_on_one_database_count_the_writes_and_deletes_of_each_other(directory, issuer):
    limit = 2 * size_of("a", 5000)
    cluster = start_cluster(directory, issuer, quota(limit), *[postgres_settings(directory)] * 2)
    first, second = cluster.member(issuer.token()), cluster.member(issuer.token())
    second.store = cluster.stores[1].address
    wait_for(lambda: second.reads() == {OK}, "the keys of the second store")
    lease = first.acquire(JOB)
    assert first.write(lease, mutation("put", "a", 5000)) == second.write(lease, mutation("put", "b", 5000)) == OK
    assert second.write(lease, mutation("put", "c", 1)) == FULL

    def is_refused():
        result = first.write(lease, mutation("put", "c", 1))
        assert second.write(lease, mutation("delete", "c")) == OK
        return result == FULL

    wait_for(is_refused, "the first store to count the writes of the second", pause=0.3)
    assert usage(first, BILLING)[BILLING]["bytes"] == usage(second, BILLING)[BILLING]["bytes"] == limit
    assert second.write(lease, mutation("delete", "a")) == OK
    wait_for(lambda: first.write(lease, mutation("put", "c", 5000)) == OK, "the first store to count the delete")
