"""`locked(..., skip_if_held=True)` skips a call only for the work of another holder."""

import asyncio
import logging
import sys
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest
from leasehold_client import AsyncClient, Client, Held, Unavailable

from testkit import LEASEHOLD, free_port, run


@pytest.fixture(params=["blocking", "asyncio"])
def skipping(request):
    """Returns `work` as a blocking function under `locked`, of either kind of client."""

    def skipping(resource, work, settings=None, **options):
        if request.param == "blocking":
            return Client(**settings or {}).locked(resource, skip_if_held=True, **options)(lambda: work())

        @AsyncClient(**settings or {}).locked(resource, skip_if_held=True, **options)
        async def call():
            return work()

        return lambda: asyncio.run(call())

    return skipping


@pytest.mark.parametrize("wait", [0, 0.01])
def test_a_call_is_skipped_with_one_log_line_while_another_client_holds_the_lease(client, resource, skipping, caplog, wait):
    call = skipping(resource, lambda: "ran", wait=wait)
    lease = client.acquire(resource)
    with caplog.at_level(logging.INFO, "leasehold_client"):
        assert call() is None
    [record] = [record for record in caplog.records if record.message.startswith("skipped ")]
    assert (record.levelname, record.exc_info) == ("INFO", None) and resource in record.message
    lease.release()
    assert call() == "ran"


def test_a_call_is_skipped_during_hold_at_least(resource, skipping):
    call = skipping(resource, lambda: "ran", hold_at_least=600)
    assert (call(), call()) == ("ran", None)


def test_an_outage_is_not_skipped(resource, skipping):
    with pytest.raises(Unavailable):
        skipping(resource, print, {"endpoints": f"127.0.0.1:{free_port()}", "timeout": 0.05})()


def test_a_refusal_that_the_function_raises_is_not_skipped(client, resource, skipping):
    with client.acquire(f"{resource}/other"), pytest.raises(Held, match="other"):
        skipping(resource, lambda: client.acquire(f"{resource}/other"))()


@pytest.mark.parametrize("wait", [0, 0.01])
def test_another_thread_skips_but_a_nested_call_raises(client, resource, wait):
    call = client.locked(resource, skip_if_held=True, wait=wait)(lambda work: work())
    with ThreadPoolExecutor() as threads:
        assert call(lambda: [threads.submit(call, list).result()]) == [None]
    with pytest.raises(Held, match="not reentrant"):
        call(lambda: call(list))
    with Client().acquire(resource), pytest.raises(Held):
        call(list)


def test_another_task_skips_but_a_nested_call_raises(resource):
    @AsyncClient().locked(resource, skip_if_held=True)
    async def call(work):
        return [await work()]

    assert asyncio.run(call(lambda: asyncio.create_task(call(list)))) == [None]
    with pytest.raises(Held, match="not reentrant"):
        asyncio.run(call(lambda: call(list)))


def test_a_call_under_the_lock_command_for_its_resource_raises(resource):
    source = f"""
        import leasehold_client
        try:
            leasehold_client.Client().locked("{resource}", skip_if_held=True)(lambda: None)()
        except leasehold_client.Held:
            print("raised")
    """
    assert "raised" in run(LEASEHOLD, "lock", resource, "--", sys.executable, "-c", textwrap.dedent(source))


def test_only_a_call_that_can_be_skipped_has_none_in_its_type(directory):
    source = """
        from typing_extensions import assert_type
        from leasehold_client import AsyncClient, Client

        def count(feed: str) -> int: return 1
        async def async_count(feed: str) -> int: return 1

        async def main(client: Client, async_client: AsyncClient) -> None:
            assert_type(client.locked("a", wait=1)(count)("a"), int)
            assert_type(client.locked("a", skip_if_held=True)(count)("a"), int | None)
            assert_type(await async_client.locked("a", wait=1)(async_count)("a"), int)
            assert_type(await async_client.locked("a", skip_if_held=True)(async_count)("a"), int | None)
            (await async_client.acquire("a")).fence(object())  # type: ignore[unused-coroutine]
    """
    (directory / "typed.py").write_text(textwrap.dedent(source))
    run(sys.executable, "-m", "mypy", "--strict", "--cache-dir", f"{sys.prefix}/mypy", "typed.py", cwd=directory)
