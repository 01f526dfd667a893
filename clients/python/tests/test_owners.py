"""Which objects keep a lease: the lease itself, sets, fenced stores, `with` blocks and decorated functions."""

import asyncio
import gc
import re
import subprocess
import sys
from contextlib import AsyncExitStack

import pytest
from leasehold_client import AsyncClient, Held, Holder, LeaseLost, ResourceStatus, Store


@pytest.fixture
def no_cycle_collection():
    gc.collect()
    gc.disable()
    yield
    gc.enable()


def test_only_a_garbage_collected_lease_warns_and_expires(client, resource, caplog, no_cycle_collection):
    async def forget():
        await asynchronous.acquire(f"{resource}/async", ttl=3)

    asynchronous = AsyncClient()
    fenced = Store().fenced(client.acquire(f"{resource}/fenced", ttl=3))
    kept = client.acquire_all([f"{resource}/kept", f"{resource}/set"], ttl=3)[f"{resource}/kept"]
    asyncio.run(forget())
    with pytest.raises(ZeroDivisionError):
        print(client.acquire(f"{resource}/error", ttl=3), 1 / 0)
    forgotten = [f"{resource}/{name}" for name in ("set", "async", "error")]
    client.acquire_all(forgotten, wait=60).release()
    assert [record.args[0] for record in caplog.records] == forgotten
    assert re.search(r"/set \(token \d+\) was garbage collected", caplog.text)
    fenced.put("key", "value")
    kept.release()


def test_garbage_collection_does_not_release_a_lease(client, resource):
    client.acquire(resource, ttl=300)
    with pytest.raises(Held):
        client.acquire(resource, wait=0.2)


@pytest.mark.parametrize("block", ["with Client()", "async with AsyncClient()"])
def test_an_exception_from_a_signal_handler_on_block_exit_does_not_leak_the_lease(start, block):
    program = start(f"""
        import asyncio, _thread
        signal.signal(signal.SIGALRM, lambda *_: 1 / 0)
        async def work():
            global lease, is_finished
            signals = map(_thread.interrupt_main, [signal.SIGALRM])
            {block}.acquire(resource, ttl=300) as lease:
                # Python does not run signal handlers after an operator, so the signal is pending at the end of the
                # block.
                is_finished = None in signals
        raises(ZeroDivisionError, lambda: asyncio.run(work()))
        assert is_finished and lease.state == "lost"
        Client().acquire(resource, wait=100).release()
    """)
    program.finish()


def test_the_interpreter_can_exit_while_daemon_threads_exit_with_blocks(start):
    start("""
        lease, has_left = Client().acquire(resource), threading.Event()
        def work():
            while True:
                with lease:
                    pass
                has_left.set()
        for _ in range(8):
            threading.Thread(target=work, daemon=True).start()
        has_left.wait()
    """).finish()


def test_exiting_with_a_held_lease_does_not_print_a_warning(cluster, resource):
    program = f"import leasehold_client; lease = leasehold_client.Client().acquire({resource!r})"
    ended = subprocess.run([sys.executable, "-c", program], env=cluster.environment(), capture_output=True)
    assert (ended.returncode, ended.stderr) == (0, b"")


def test_the_decorator_refuses_a_resource_name_that_contains_a_memory_address(client):
    with pytest.raises(ValueError, match="differs in each process"):
        client.locked("orders/{order}")(lambda order: None)(object())


def test_an_exit_stack_ends_its_leases_and_propagates_exceptions(client, resource):
    async def main():
        async with AsyncExitStack() as stack:
            stack.enter_context(client.acquire(f"{resource}/a"))
            await stack.enter_async_context(AsyncClient().acquire_all([f"{resource}/b"]))
            raise KeyError

    pytest.raises(KeyError, asyncio.run, main())
    assert not client.list(resource)


def test_a_lease_set_reports_one_lost_lease_and_releases_the_others(cluster, client, resource):
    a, b = f"{resource}/a", f"{resource}/b"
    with pytest.raises(LeaseLost, match=b), client.acquire_all([b, a, b], ttl=3, lock_delay=600) as leases:
        assert list(leases) == [a, b] and not leases.should_stop()
        assert client.list(a) == [
            ResourceStatus(resource=a, holder=Holder(name="test", token=leases[a].token, note="", slot=None), holder_count=1, queue_length=0)
        ]
        cluster.force_release(leases[b])
        assert leases.wait_notice() and leases.wait_lost() and leases.should_stop() and not leases[a].should_stop()
        pytest.raises(LeaseLost, leases.check)
    client.acquire(a).release()


def test_a_holder_can_still_write_and_release_after_a_stop_notice(client, resource):
    with client.acquire(resource, ttl=300, max_hold=0.01) as lease:
        assert lease.wait_notice() and lease.state == "stopping" and not lease.wait_lost(0)
        Store().fenced(lease).put("state", "saved")


def test_each_call_of_a_locked_function_has_its_own_lease(client, resource):
    @client.locked(resource + "/{depth}")
    def descend(depth=1):
        return [*(descend(depth - 1) if depth else []), client.current_lease().resource]

    assert descend() == [f"{resource}/0", f"{resource}/1"]
    assert not client.list(resource)
    pytest.raises(LookupError, client.current_lease)


def test_each_task_in_a_locked_coroutine_has_its_own_lease(resource):
    client, both = AsyncClient(), asyncio.Barrier(2)

    @client.locked(lambda name: f"{resource}/{name}")
    async def work(name):
        await both.wait()
        return client.current_lease().resource

    async def main():
        assert await asyncio.gather(work("a"), work(name="b")) == [f"{resource}/a", f"{resource}/b"]
        assert not await client.list(resource)

    asyncio.run(main())
