"""The parts of `run_shards` that only Python has. `tests/conformance` tests how the workers share the shards."""

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest
from leasehold_client import AsyncClient, Error, Store

from testkit import wait_for

# After the stop notice, the work waits for the file "save".
WORKERS = {
    "threads": """
        signal.signal(signal.SIGINT, signal.default_int_handler)
        def work(shard):
            print("started")
            shard.wait_notice()
            print("notice")
            while not os.path.exists("save"):
                time.sleep(0.01)
            Store().fenced(shard.lease).put("state", "saved")
        run = lambda: Client().run_shards(resource, 1, work, worker="a", ttl=60, lock_delay=60)
        raises(KeyboardInterrupt, run)
    """,
    "tasks": """
        import asyncio
        signal.signal(signal.SIGINT, signal.default_int_handler)
        async def work(shard):
            print("started")
            await shard.wait_notice()
            print("notice")
            while not os.path.exists("save"):
                await asyncio.sleep(0.01)
            await AsyncStore().fenced(shard.lease).put("state", "saved")
        run = AsyncClient().run_shards(resource, 1, work, worker="a", ttl=60, lock_delay=60)
        raises(KeyboardInterrupt, lambda: asyncio.run(run))
    """,
}


def interrupt(worker):
    worker.expect("started")
    worker.send_signal(signal.SIGINT)
    worker.expect("notice")


@pytest.mark.parametrize("kind", WORKERS)
def test_ctrl_c_lets_the_callback_save_state_and_releases_the_shard(client, directory, resource, start, kind):
    interrupt(worker := start(WORKERS[kind]))
    (directory / "save").touch()
    assert worker.finish().split() == ["started", "notice"]
    with client.acquire(resource, slots=1) as lease:
        assert Store().fenced(lease).get("state") == b"saved"


def test_a_second_ctrl_c_exits_without_a_release(client, resource, start):
    interrupt(worker := start(WORKERS["threads"]))
    worker.send_signal(signal.SIGINT)
    worker.finish()
    [owner] = client.get(f"{resource}#0")
    assert (owner.name, owner.slot) == ("a", 0) and next(client.observe(f"{resource}#0")) == owner


def test_callback_tracebacks_and_worker_warnings_are_logged(caplog, client, resource):
    with ThreadPoolExecutor() as threads, client:
        worker = threads.submit(client.run_shards, resource, 1, lambda shard: 1 / 0, worker="a")
        wait_for(lambda: len(caplog.records) >= 2, "two log records")
    failure, warning, *_ = caplog.records
    assert failure.name == warning.name == "leasehold_client" and failure.exc_info[0] is ZeroDivisionError
    assert warning.levelname == "WARNING" and resource in warning.message
    assert isinstance(worker.exception(), Error) and worker.exception().reason == "CLOSED"


def test_a_worker_leaves_its_group_if_a_thread_cannot_start(client, monkeypatch, resource):
    def refuse(thread):
        raise RuntimeError("can't start new thread")

    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(RuntimeError, match="new thread"):
        client.run_shards(resource, 20, print, worker="a", lock_delay=60)
    assert not client.list(resource)


def test_a_worker_with_a_blocked_event_loop_gives_new_shards_back_until_the_loop_runs(client, resource):
    async def main():
        stop, started, rival = asyncio.Event(), asyncio.Queue(), client.acquire(resource, slots=2)

        async def work(shard):
            started.put_nowait(shard.number)
            await shard.wait_notice()

        worker = asyncio.create_task(AsyncClient().run_shards(resource, 2, work, worker="a", ttl=6, stop=stop))
        assert await started.get() == 1
        # These calls block the event loop.
        rival.release()
        note = lambda: client.get(f"{resource}/workers/a")[0].note
        wait_for(lambda: note() == "shards=2 capacity=1" and not client.get(f"{resource}#0"), "the release of the shard")
        assert await started.get() == 0
        stop.set()
        await worker

    asyncio.run(asyncio.wait_for(main(), 120))


def test_a_worker_refuses_a_callback_of_the_wrong_type(client, resource):
    with pytest.raises(TypeError, match="use AsyncClient.run_shards"):
        client.run_shards(resource, 1, partial(asyncio.sleep, 0), worker="a")
    with pytest.raises(TypeError, match="use Client.run_shards"):
        asyncio.run(AsyncClient().run_shards(resource, 1, print, worker="a"))
