"""The log, the stats and the history. `tests/conformance` tests the contents of the log lines and of the counters."""

import asyncio
import dataclasses
import logging
import math
import re
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest
from leasehold_client import AsyncClient, Client, LeaseLost, Stats

from testkit import wait_for

PATCHES = {
    "threads": "",
    "gevent": "from gevent import monkey; monkey.patch_all()",
    "eventlet": "import eventlet; eventlet.monkey_patch()",
}
# `lose` loses all leases of the program at once, as a suspension of the machine does.
LOSE = "from leasehold_client import _native; lose = lambda: _native.suspend(400_000)"
UNUSED = Stats(held=0, waiting=0, grants=0, losses=0, failed_renewals=0, wait_time=0, min_remaining=None)


def losses(program):
    """How often the program has logged the loss of each resource."""
    return Counter(re.findall(r"lease lost: .*paused.* resource=(\S+) token=\d+", program.output()))


@pytest.mark.parametrize("library", PATCHES)
def test_a_notice_and_a_loss_are_logged_by_default_although_the_program_never_polls(resource, start, library):
    program = start(f"""
        {PATCHES[library]}
        {LOSE}
        client = Client(timeout=60)
        leases = client.acquire(resource, ttl=300), client.acquire("hung/" + resource, ttl=300, max_hold=0.01)
        while not os.path.exists("lose"):
            time.sleep(0.01)
        lose()
        time.sleep(600)
    """)
    wait_for(lambda: re.search("stop notice: .*max_hold.* resource=hung/", program.output()), "the notice", program)
    program.log.with_name("lose").touch()
    wait_for(lambda: len(losses(program)) == 2, "the losses", program)
    assert set(losses(program).values()) == {1} and program.output().count("stop notice") == 1


@pytest.mark.parametrize("library", PATCHES)
@pytest.mark.parametrize(
    "ending",
    [
        "lease.should_stop(); os._exit(0)",
        "lease.state; os._exit(0)",
        "lease.wait_notice(); os._exit(0)",
        "raises(LeaseLost, lease.check); os._exit(0)",
        "raises(LeaseLost, lease.release); os._exit(0)",
        "raises(LeaseLost, lambda: fenced.get('key')); os._exit(0)",
        "sys.exit()",
    ],
)
def test_a_loss_is_logged_although_the_program_exits_immediately(start, library, ending):
    program = start(f"""
        {PATCHES[library]}
        {LOSE}
        lease = Client(timeout=60).acquire(f"exit/{{time.time_ns()}}", ttl=300)
        fenced = Store().fenced(lease)
        lose()
        {ending}
    """)
    program.finish()
    assert list(losses(program).values()) == [1]


def test_each_of_thousands_of_losses_is_logged_once(resource, start):
    program = start(f"""
        import asyncio
        {LOSE}
        async def main():
            client, leases = AsyncClient(timeout=60), []
            for first in range(0, 2000, 100):
                leases += await asyncio.gather(*(client.acquire(f"{{resource}}/{{at}}", ttl=300) for at in range(first, first + 100)))
            lose()
            assert all([await lease.wait_lost() for lease in leases]) and client.stats().losses == 2000
        asyncio.run(main())
    """)
    program.finish()
    assert losses(program) == {f"{resource}/{at}": 1 for at in range(2000)}


@pytest.mark.parametrize("library", PATCHES)
def test_a_forked_child_logs_and_counts_only_its_own_leases(resource, start, library):
    program = start(f"""
        {PATCHES[library]}
        {LOSE}
        client = Client(timeout=60)
        lost = client.acquire(resource, ttl=300)
        lose()
        lost.remaining
        kept = client.acquire("kept/" + resource, ttl=300)
        if not (child := os.fork()):
            assert client.stats() == {UNUSED}
            own = client.acquire("child/" + resource, ttl=300)
            lose()
            time.sleep(600)
        while not os.path.exists("end"):
            time.sleep(0.01)
        os.kill(child, signal.SIGKILL)
        assert (client.stats().held, client.stats().losses) == (1, 1)
    """)
    wait_for(lambda: f"child/{resource}" in losses(program), "the child's loss", program)
    program.log.with_name("end").touch()
    program.finish()
    assert losses(program) == {resource: 1, f"child/{resource}": 1}


def test_the_error_and_the_log_name_the_node_that_did_not_respond(cluster, client, resource, caplog):
    lease = client.acquire(resource, ttl=3)
    with cluster.frozen():
        lease.wait_lost()
    with pytest.raises(LeaseLost) as raised:
        lease.release()
    records = wait_for(lambda: [it for it in caplog.records if f"resource={resource} token={lease.token}" in it.getMessage()], "the log")
    assert [(it.name, it.levelname) for it in records] == [("leasehold_client", "WARNING"), ("leasehold_client", "ERROR")]
    for text in (str(raised.value), records[-1].getMessage()):
        assert any(address in text for address in cluster.endpoints), text


def test_a_pause_of_the_process_is_the_cause_of_its_loss(client, resource, start):
    program = start("""
        lease = Client().acquire(resource, ttl=2)
        print("held")
        input()
        print(raises(LeaseLost, lease.check))
    """)
    program.expect("held")
    program.send_signal(signal.SIGSTOP)
    client.acquire(resource, wait=100).release()
    program.send_signal(signal.SIGCONT)
    program.resume()
    assert "paused" in program.finish().splitlines()[-1] and losses(program) == {resource: 1}


def test_a_hung_or_faulty_log_handler_stops_neither_notices_nor_later_records(client, resource):
    class Handler(logging.Handler):
        def emit(self, record):
            if resource in record.getMessage():
                handled.append(record)
                resumed.wait()
                raise RuntimeError("the handler fails on purpose")

    handled, resumed, logger = [], threading.Event(), logging.getLogger("leasehold_client")
    logger.addHandler(handler := Handler())
    try:
        for name in "ab":
            with client.acquire(f"{resource}/{name}", ttl=300, max_hold=0.001) as lease:
                assert lease.wait_notice() and lease.should_stop()
                wait_for(lambda: len(handled) == 1, "the hung handler")
        resumed.set()
        wait_for(lambda: len(handled) == 2, "the second record")
    finally:
        resumed.set()
        logger.removeHandler(handler)


def test_stats_need_no_thread_or_connection(start):
    start(f"""
        assert Client("127.0.0.1:1").stats() == AsyncClient("127.0.0.1:1").stats() == {UNUSED}
        assert len(os.listdir("/proc/self/task")) == 1
    """).finish()


def test_stats_are_a_frozen_snapshot_and_outlive_close(cluster, resource):
    with ThreadPoolExecutor() as threads, Client(timeout=60) as client:
        held = client.acquire(resource, ttl=300)
        threads.submit(client.acquire, resource, wait=math.inf)
        cluster.wait_for_queue(resource, 1)
        stats = client.stats()
    held.release()
    assert (
        stats == dataclasses.replace(UNUSED, held=1, waiting=1, grants=1, wait_time=stats.wait_time, min_remaining=stats.min_remaining)
        and 0 < stats.min_remaining < 300
    )
    assert client.stats() == dataclasses.replace(UNUSED, grants=1, wait_time=client.stats().wait_time)
    assert client.stats().wait_time > stats.wait_time > 0
    with pytest.raises(dataclasses.FrozenInstanceError):
        stats.held = 0


def test_the_history_tells_finished_work_from_work_that_was_given_up(cluster, client, resource):
    async def cancelled():
        async with AsyncClient().acquire(f"{resource}/cancelled", max_hold=0.001, cancel_on_notice=True):
            await asyncio.sleep(600)

    def generator():
        with client.acquire(f"{resource}/generator"):
            yield

    for name, options in {"finished": {}, "short": {"hold_at_least": 0.01}}.items():
        with client.acquire(f"{resource}/{name}", **options):
            pass
    with suppress(KeyError), client.acquire(f"{resource}/failed"):
        raise KeyError
    with client.acquire(f"{resource}/stopped", max_hold=0.001) as lease:
        lease.wait_notice()
    client.acquire(f"{resource}/abandoned").abandon()
    with Client() as other:
        closed = other.acquire(f"{resource}/closed")
    closed.release()
    pytest.raises(LeaseLost, asyncio.run, cancelled())
    next(generator())
    client.acquire(f"{resource}/collected", ttl=1)

    expected = {"finished": "released", "short": "released", "collected": "expired"}
    expected |= dict.fromkeys(["failed", "stopped", "abandoned", "closed", "cancelled", "generator"], "abandoned")
    wait_for(lambda: not client.list(resource), "the end of all leases")
    for name, ending in expected.items():
        history = cluster.run("history", f"{resource}/{name}").replace(f"{resource}/{name}", "")
        assert set(re.findall("released|abandoned|expired", history)) == {ending}, (name, history)


@pytest.mark.parametrize("ending", ["pass", "await lease.release()", "lose()"])
def test_a_block_that_a_notice_has_cancelled_is_logged_and_counted_as_one_loss(resource, start, ending):
    program = start(f"""
        import asyncio
        {LOSE}
        async def main():
            client, options = AsyncClient(timeout=60), dict(ttl=300, max_hold=0.001, cancel_on_notice=True)
            async with client.acquire(f"finished/{{time.time_ns()}}", **options) as lease:
                while not lease.should_stop():
                    time.sleep(0.01)
            assert client.stats().losses == 0
            try:
                async with client.acquire(f"cancelled/{{time.time_ns()}}", **options) as lease:
                    try:
                        await asyncio.sleep(600)
                    finally:
                        {ending}
            except LeaseLost:
                os._exit(0 if (client.stats().held, client.stats().losses) == (0, 1) else 1)
        asyncio.run(main())
    """)
    assert re.findall(r"lease lost: .*max_hold.* resource=(\w+)/", program.finish()) == ["cancelled"]


@pytest.mark.parametrize("trouble", ["notice", "loss"])
def test_a_notice_or_loss_of_one_lease_marks_its_whole_set_as_abandoned(cluster, client, resource, trouble):
    a, b = f"{resource}/a", f"{resource}/b"
    with suppress(LeaseLost), client.acquire_all([a, b], ttl=9, lock_delay=600) as leases:
        if trouble == "notice":
            cluster.run("revoke", a, "--token", leases[a].token, "--reason", "test", "--no-wait")
        else:
            cluster.force_release(leases[a])
        assert leases.wait_notice() and not leases[b].should_stop()
    assert re.findall("released|abandoned", cluster.run("history", b).replace(b, "")) == ["abandoned"]
    # The work has stopped, so the lock-delay does not apply.
    client.acquire(b).release()
