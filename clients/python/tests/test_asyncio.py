"""Tests of asyncio-specific behaviour: cancellation and event loops."""

import asyncio
import gc
import math
import weakref
from contextvars import ContextVar

import pytest
from leasehold_client import AsyncClient, AsyncStore, Held, Holder, LeaseLost

from testkit import wait_for


def test_one_client_serves_several_event_loops(client, resource):
    shared, store = AsyncClient(holder="service"), AsyncStore()

    async def increment():
        async with shared.acquire(resource, wait=math.inf) as lease:
            count = int(await store.fenced(lease).get("count") or 0)
            await store.fenced(lease).put("count", str(count + 1))
            await store.fenced(lease).delete("other")
            await lease.set_note("working")
            assert await shared.get(resource) == [Holder(name="service", token=lease.token, note="working", slot=None)]
            return count

    async def main():
        return await asyncio.gather(*(increment() for _ in range(10)))

    assert sorted(asyncio.run(main()) + asyncio.run(main())) == list(range(20))
    assert not client.get(resource)


@pytest.mark.parametrize("is_granted", [False, True])
def test_a_cancelled_acquire_does_not_leak_a_claim(cluster, client, resource, is_granted):
    async def main():
        first = client.acquire(resource)
        task = asyncio.create_task(waiter.acquire(resource, ttl=300, wait=math.inf, lock_delay=600))
        await asyncio.to_thread(cluster.wait_for_queue, resource, 1)
        if is_granted:
            # These calls block the loop, so the task cannot take its lease.
            first.release()
            wait_for(lambda: [holder.name for holder in client.get(resource)] == ["waiter"], "the grant")
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        first.release()

    waiter = AsyncClient(holder="waiter")
    asyncio.run(main())
    client.acquire(resource, wait=100)


def test_a_timeout_that_races_with_a_grant_does_not_leak_a_lease(client, resource):
    async def main():
        timeout, outcomes = 0.001, {"granted": 0, "timed out": 0}
        # The timeout adapts to the grant latency.
        while min(outcomes.values()) < 50:
            try:
                lease = await asyncio.wait_for(racer.acquire(resource, ttl=300, wait=100, lock_delay=600), timeout)
            except asyncio.TimeoutError:
                outcomes["timed out"] += 1
                timeout *= 1.3
            else:
                await lease.release()
                outcomes["granted"] += 1
                timeout /= 1.3

    racer = AsyncClient()
    asyncio.run(main())
    client.acquire(resource, wait=100)


def test_a_pending_acquire_is_cancelled_if_its_event_loop_is_closed(cluster, client, resource):
    _held = client.acquire(resource)
    loop = asyncio.new_event_loop()
    loop.create_task(AsyncClient().acquire(resource, ttl=300, wait=math.inf))
    loop.run_until_complete(asyncio.sleep(0))
    cluster.wait_for_queue(resource, 1)
    loop.close()
    gc.collect()
    cluster.wait_for_queue(resource, 0)


def test_cancellation_inside_async_with_abandons_the_lease(client, resource):
    async def main():
        with pytest.raises(asyncio.CancelledError):
            async with AsyncClient().acquire(resource, lock_delay=600):
                asyncio.current_task().cancel()
                await asyncio.sleep(600)

    asyncio.run(main())
    with pytest.raises(Held, match="lock-delay"):
        client.acquire(resource)


def test_a_cancelled_release_continues_in_the_background(client, resource):
    async def main():
        lease = await AsyncClient().acquire(resource, ttl=300, lock_delay=600)
        asyncio.current_task().cancel()
        await lease.release()

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
    client.acquire(resource, wait=100)


def test_exiting_async_with_raises_if_the_lease_was_lost(cluster, resource):
    async def main():
        async with AsyncClient() as client, client.acquire(resource, ttl=3) as lease:
            cluster.force_release(lease)
            assert await lease.wait_lost()

    with pytest.raises(LeaseLost):
        asyncio.run(main())


def test_an_observer_does_not_miss_changes_after_a_cancelled_await(client, resource):
    async def main():
        leaders = AsyncClient().observe(resource)
        assert await anext(leaders) is None
        with pytest.raises(asyncio.TimeoutError):
            await asyncio.wait_for(anext(leaders), 0.05)
        with client.acquire(resource) as lease:
            pass
        assert ((await anext(leaders)).token, await anext(leaders)) == (lease.token, None)

    asyncio.run(main())


def test_a_block_does_not_wait_for_its_own_resource_but_its_child_task_does(cluster, resource):
    async def main():
        client = AsyncClient(timeout=60)
        async with client.acquire(resource):
            with pytest.raises(Held, match="not reentrant"):
                await client.acquire(resource, wait=math.inf)
            child = asyncio.create_task(client.acquire(resource, wait=math.inf))
            await asyncio.to_thread(cluster.wait_for_queue, resource, 1)
        await (await child).release()

    asyncio.run(main())


def test_the_event_loop_does_not_keep_the_context_of_the_first_call(resource):
    async def handle():
        variable.set(request := asyncio.Event())
        await AsyncClient(timeout=60).get(resource)
        return weakref.ref(request)

    async def main():
        request = await asyncio.create_task(handle())
        await asyncio.sleep(0)
        gc.collect()
        assert request() is None

    variable = ContextVar("request")
    asyncio.run(main())
