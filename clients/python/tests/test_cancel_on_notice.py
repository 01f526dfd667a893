"""The option `cancel_on_notice`."""

import asyncio
import itertools
import math
from asyncio import CancelledError, create_task, current_task, sleep
from contextlib import suppress

import pytest
from leasehold_client import AsyncClient, AsyncStore, Client, Held, LeaseLost

from testkit import wait_for

FOREVER = 600
# Each sequence takes two blocks that are due to be cancelled, and the exception that they raise.
SEQUENCES = {}


def sequence(function):
    SEQUENCES[function.__name__] = function


@sequence
async def a_waiting_block_is_cancelled(block, _, stopped):
    with pytest.raises(stopped) as raised:
        async with block:
            await sleep(FOREVER)
    assert isinstance(raised.value.__context__, CancelledError)


@sequence
async def a_block_that_ends_first_is_not_cancelled(block, *_):
    async with block:
        pass


@sequence
async def a_block_that_swallows_the_cancellation_ends_normally(block, *_):
    async with block:
        with pytest.raises(CancelledError):
            await sleep(FOREVER)
        await sleep(0.01)


@sequence
async def an_error_of_the_cleanup_propagates(block, *_):
    with pytest.raises(KeyError):
        async with block:
            with suppress(CancelledError):
                await sleep(FOREVER)
            raise KeyError


@sequence
async def the_cancellation_reaches_awaited_tasks(block, _, stopped):
    children = [create_task(asyncio.wait_for(sleep(FOREVER), FOREVER)) for _ in range(2)]
    with pytest.raises(stopped):
        async with block:
            await asyncio.gather(*children, return_exceptions=True)
    assert all(child.cancelled() for child in children)


@sequence
async def a_task_group_in_the_block_is_cancelled(block, _, stopped):
    with pytest.raises(stopped):
        async with block, asyncio.TaskGroup() as group:
            child = group.create_task(sleep(FOREVER))
    assert child.cancelled()


@sequence
async def a_task_group_around_the_block_gets_its_error(block, _, stopped):
    async def work():
        async with block:
            await sleep(FOREVER)

    async def run():
        async with asyncio.TaskGroup() as group:
            group.create_task(work())
            group.create_task(sleep(FOREVER))

    with pytest.RaisesGroup(stopped):
        await create_task(run())


@sequence
async def the_outer_of_two_cancelled_blocks_raises(outer, inner, stopped):
    with pytest.raises(stopped):
        async with outer:
            with pytest.raises(CancelledError) as raised:
                async with inner:
                    await sleep(FOREVER)
            raise raised.value


@sequence
async def a_block_in_the_cleanup_of_another_raises_its_own_error(outer, inner, stopped):
    with pytest.raises(stopped):
        async with outer:
            try:
                await sleep(FOREVER)
            finally:
                with pytest.raises(stopped):
                    async with inner:
                        await sleep(FOREVER)


@sequence
async def a_cancellation_just_before_the_notice_stays_a_cancellation(block, *_):
    async def work():
        asyncio.get_running_loop().call_soon(current_task().cancel)
        async with block:
            await sleep(FOREVER)

    with pytest.raises(CancelledError):
        await create_task(work())


@sequence
async def a_cancellation_just_after_the_notice_stays_a_cancellation(block, *_):
    async def work():
        async with block:
            asyncio.get_running_loop().call_soon(current_task().cancel)
            await sleep(FOREVER)

    with pytest.raises(CancelledError):
        await create_task(work())


@sequence
async def a_cancellation_during_the_cleanup_stays_a_cancellation(block, *_):
    async def work():
        async with block:
            try:
                await sleep(FOREVER)
            finally:
                current_task().cancel()
                await sleep(FOREVER)

    with pytest.raises(CancelledError):
        await create_task(work())


async def run_with_leases(resource, name):
    """Runs a sequence, and returns the client's stats."""
    client = AsyncClient(timeout=60)
    blocks = [await client.acquire(f"{resource}/{at}", ttl=300, max_hold=0.001, cancel_on_notice=True) for at in range(2)]
    assert [await lease.wait_notice() for lease in blocks] == [True, True]
    await SEQUENCES[name](*blocks, LeaseLost)
    assert blocks[0].state == "lost"
    await client.close()
    return client.stats()


@pytest.mark.parametrize("kind", ["asyncio.timeout", "lease"])
@pytest.mark.parametrize("name", SEQUENCES)
def test_a_stop_notice_acts_like_the_deadline_of_asyncio_timeout(resource, name, kind):
    async def main():
        if kind == "lease":
            await run_with_leases(resource, name)
        else:
            await SEQUENCES[name](asyncio.timeout(0), asyncio.timeout(0), TimeoutError)
        # A leaked cancellation would arrive here.
        await sleep(0.01)
        assert current_task().cancelling() == 0

    asyncio.run(main())


@pytest.mark.parametrize(
    ("name", "losses"),
    [
        ("a_block_that_swallows_the_cancellation_ends_normally", 0),
        ("an_error_of_the_cleanup_propagates", 1),
        ("the_outer_of_two_cancelled_blocks_raises", 2),
    ],
)
def test_each_block_that_fails_after_its_cancellation_counts_as_a_loss(resource, name, losses):
    assert asyncio.run(run_with_leases(resource, name)).losses == losses


def test_a_notice_at_any_step_of_the_exit_leaks_no_cancellation(resource):
    async def is_cancelled(steps):
        try:
            async with client.acquire(resource, ttl=300, wait=60, max_hold=0.05, cancel_on_notice=True) as lease:
                await sleep(0)
                # This blocks the loop, so the notice is pending.
                wait_for(lease.should_stop, "the notice", pause=0.01)
                for _ in range(steps):
                    await sleep(0)
        except LeaseLost:
            return True
        finally:
            await sleep(0.01)
        return False

    async def main():
        assert not await is_cancelled(0)
        for steps in itertools.count(1):
            if await is_cancelled(steps):
                return

    client = AsyncClient(timeout=60)
    asyncio.run(main())


@pytest.mark.parametrize("form", ["acquire", "acquire_all", "locked"])
def test_a_cancelled_block_saves_its_state_and_then_abandons_the_lease(cluster, client, resource, form):
    holder, store = AsyncClient(timeout=60), AsyncStore(timeout=60)
    options = {"ttl": 15, "lock_delay": 600, "cancel_on_notice": True}

    async def work(lease):
        try:
            cluster.run("revoke", resource, "--token", lease.token, "--reason", "test", "--no-wait")
            await sleep(FOREVER)
        finally:
            await store.fenced(lease).put("state", "saved")

    @holder.locked(resource, **options)
    async def locked():
        await work(holder.current_lease())

    async def acquire():
        async with holder.acquire(resource, **options) as lease:
            await work(lease)

    async def acquire_all():
        async with holder.acquire_all(["a/" + resource, resource], **options) as leases:
            await work(leases[resource])

    with pytest.raises(LeaseLost, match="revoked") as raised:
        asyncio.run(locals()[form]())
    assert raised.value.metadata["resource"] == resource and isinstance(raised.value.__cause__, CancelledError)
    assert asyncio.run(store.get(resource, "state")) == b"saved"
    with pytest.raises(Held, match="lock-delay"):
        client.acquire(resource)


@pytest.mark.parametrize("ending", ["loss", "close"])
def test_a_sudden_loss_or_a_closed_client_cancels_the_block(cluster, resource, ending):
    async def main():
        client = AsyncClient(timeout=60)
        async with client.acquire(resource, ttl=6, wait=math.inf, cancel_on_notice=True) as lease:
            if ending == "loss":
                cluster.force_release(lease)
            else:
                await client.close()
            await sleep(FOREVER)

    pytest.raises(LeaseLost, asyncio.run, main())


def test_a_release_does_not_cancel_the_block_but_the_rest_of_the_set_still_can(cluster, resource):
    async def main():
        async with client.acquire(resource, cancel_on_notice=True) as lease:
            await lease.release()
            await sleep(0.01)
        async with client.acquire_all([a, b], ttl=6, cancel_on_notice=True) as leases:
            await leases[a].release()
            await sleep(0.01)
            cluster.force_release(leases[b])
            await sleep(FOREVER)

    client, a, b = AsyncClient(timeout=60), f"{resource}/a", f"{resource}/b"
    with pytest.raises(LeaseLost, match=b):
        asyncio.run(main())


def test_a_block_is_not_cancelled_by_default(resource):
    async def main():
        async with AsyncClient().acquire(resource, ttl=300, max_hold=0.001) as lease:
            await lease.wait_notice()
            await sleep(0.01)

    asyncio.run(main())


def test_a_cancelled_block_waits_for_the_cluster_only_until_its_lease_expires(cluster, resource, caplog):
    async def main():
        lease = await AsyncClient(timeout=FOREVER).acquire(resource, ttl=3, notice=1, cancel_on_notice=True)
        with cluster.frozen():
            async with asyncio.timeout(FOREVER / 10), lease:
                await sleep(FOREVER)

    pytest.raises(LeaseLost, asyncio.run, main())
    assert "no response before the lease expired" in caplog.text
    Client(timeout=60).acquire(resource, wait=100).release()
