"""Conditional writes, `once` and grants. Each test with the fixture `api` runs with `Store` and `AsyncStore`."""

import asyncio
import json
import sys

import pytest
from leasehold_client import AsyncStore, Entry, Grant, Mutation, StaleToken, Store, VersionMismatch, grant_from_env


@pytest.fixture(params=["blocking", "asyncio"])
def api(request):
    """A store, and the function that completes its calls."""
    return (Store(), lambda result: result) if request.param == "blocking" else (AsyncStore(), asyncio.run)


def test_a_write_with_a_wrong_version_changes_nothing(api, client, resource):
    store, run = api
    with client.acquire(resource) as lease:
        fenced = store.fenced(lease)
        first = run(fenced.put("a", "1", expected_version=0))
        entry = Entry(key="a", value=b"12", version=run(fenced.append("a", "2", expected_version=first)), token=lease.token)
        with pytest.raises(VersionMismatch):
            run(fenced.write(Mutation.put("b", ""), Mutation.delete("a", expected_version=first)))
        assert (run(fenced.list()), run(fenced.entry("a")), run(fenced.list("b"))) == ([entry], entry, [])
    assert run(store.list(resource)) == [entry]
    assert (run(store.get(resource, "a")), run(store.get(resource, "b"))) == (b"12", None)


def test_once_retries_only_a_run_that_failed(api, client, resource):
    store, run = api
    work = (lambda: None) if isinstance(store, Store) else (lambda: asyncio.sleep(0))
    with client.acquire(resource) as lease:
        with pytest.raises(ZeroDivisionError):
            run(store.fenced(lease).once("today", lambda: 1 / 0))
        assert run(store.fenced(lease).once("today", work))
        assert not run(store.fenced(lease).once("today", lambda: 1 / 0))


def test_the_store_accepts_a_grant_until_it_sees_a_newer_token(api, client, resource):
    store, run = api
    with client.acquire(resource) as lease:
        fenced = store.fenced(json.loads(json.dumps(lease.grant())))
        run(fenced.put("key", "first"))
    with client.acquire(resource) as lease:
        assert run(store.fenced(Grant(fenced_as=resource, token=lease.token)).get("key")) == b"first"
    with pytest.raises(StaleToken, check=lambda refusal: refusal.reason == "STALE_TOKEN"):
        run(fenced.put("key", "late"))


@pytest.mark.parametrize("has_grant", [False, True])
def test_concurrent_writes_keep_their_order(client, resource, has_grant):
    async def main(fenced):
        await asyncio.gather(*(fenced.append("log", bytes([number])) for number in range(200)))
        assert await fenced.get("log") == bytes(range(200))

    with client.acquire(resource) as lease:
        asyncio.run(main(AsyncStore().fenced(lease.grant() if has_grant else lease)))


def test_a_child_of_the_lock_command_writes_with_the_grant_from_its_environment(cluster, resource):
    source = "from leasehold_client import *; Store().fenced(grant_from_env()).put('key', 'value')"
    cluster.run("lock", resource, "--slots", 2, "--", sys.executable, "-c", source)
    assert Store().get(f"{resource}#0", "key") == b"value"
    with pytest.raises(ValueError, match="LEASEHOLD_"):
        grant_from_env()


def test_a_plain_read_under_leasehold_lock_shuts_out_the_earlier_holder(cluster, client, resource):
    with client.acquire(resource) as lease:
        earlier = Store().fenced(lease.grant())
        earlier.put("n", "0")
    program = f"import leasehold_client; assert leasehold_client.Store().get({resource!r}, 'n') == b'0'"
    cluster.run("lock", resource, "--", sys.executable, "-c", program)
    with pytest.raises(StaleToken):
        earlier.put("n", "1")
