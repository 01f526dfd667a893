"""The blocking API. `tests/conformance` tests the protocol below it."""

import asyncio  # noqa: F401 (used by `eval`)
import itertools
import math
import os
import pickle
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from contextvars import copy_context
from datetime import timedelta
from subprocess import TimeoutExpired

import pytest
from leasehold_client import Client, Error, Held, Holder, LeaseLost, Refused, StaleToken, Store, Unavailable

from testkit import free_port


def test_a_lease_is_exclusive_until_its_with_block_exits(client, resource):
    with client.acquire(resource, ttl=timedelta(minutes=1), lock_delay=600, note="here") as lease:
        assert (lease.resource, lease.fenced_as, lease.slot) == (resource, resource, None)
        assert lease.check() == lease.token and lease.state != "lost" and 0 < lease.remaining < 60
        assert client.get(resource) == [Holder(name="test", token=lease.token, note="here", slot=None)]
        with pytest.raises(Held, match='is held by "test"') as refusal:
            Client(cluster_id=lease.cluster_id).acquire(resource)
        assert (refusal.value.reason, refusal.value.metadata["resource"]) == ("HELD", resource)
        assert "same_client" not in refusal.value.metadata
        for wait, reason in ((0, "HELD"), (0.01, "WAIT_OVER")):
            with pytest.raises(Held, match=f"{resource} .*not reentrant$") as refusal:
                client.acquire(resource, wait=wait)
            assert (refusal.value.reason, refusal.value.metadata["same_client"]) == (reason, "true")
        assert not lease.wait_lost(0.01)
    assert (lease.state, lease.remaining, lease.wait_lost()) == ("lost", 0, True)
    with pytest.raises(LeaseLost, match=f"the lease on {resource} is lost: this process released"):
        lease.check()
    assert client.acquire(resource).token > lease.token


def test_an_exception_abandons_the_lease_and_propagates(client, resource):
    with pytest.raises(ZeroDivisionError), client.acquire(resource, lock_delay=600):
        raise ZeroDivisionError
    with pytest.raises(Held, check=lambda refusal: refusal.reason == "IN_LOCK_DELAY"):
        client.acquire(resource)


@pytest.mark.parametrize("error", [None, KeyError])
def test_a_with_block_reports_a_lost_lease_without_masking_other_exceptions(cluster, client, resource, error):
    with pytest.raises(error or LeaseLost), client.acquire(resource, ttl=3) as lease:
        cluster.force_release(lease)
        assert lease.wait_lost()
        if error:
            raise error


def test_a_release_inside_the_with_block_is_not_reported_as_a_lost_lease(client, resource):
    with client.acquire(resource) as lease:
        lease.release()
        lease.release()
        later = client.acquire(resource)
    assert [holder.token for holder in client.get(resource)] == [later.token]


def test_a_release_timeout_raises_if_explicit_and_is_only_logged_on_block_exit(cluster, resource, caplog):
    client = Client(timeout=2)
    first, second = (client.acquire(f"{resource}/{number}", ttl=300, wait=60) for number in (1, 2))
    with cluster.frozen():
        with ThreadPoolExecutor() as threads:
            release = threads.submit(first.release)
            with second:
                pass
        assert isinstance(release.exception(), Unavailable)
    assert f"the release of {second.resource} (token {second.token}) is not confirmed" in caplog.text
    for lease in (first, second):
        Client().acquire(lease.resource, wait=100).release()


def test_close_ends_the_waiters_and_keeps_a_lease_until_its_release(cluster, resource):
    with ThreadPoolExecutor() as threads, Client() as client:
        lease = client.acquire(resource, lock_delay=600)
        waiter = threads.submit(client.acquire, resource, wait=math.inf)
        cluster.wait_for_queue(resource, 1)
    assert (lease.state, waiter.exception().reason, cluster.waiting(resource)) == ("stopping", "CLOSED", 0)
    with pytest.raises(Error, match="the client is closed"):
        client.acquire(resource)
    with pytest.raises(Held, match="is held"):
        Client().acquire(resource)
    lease.release()
    Client().acquire(resource).release()


def test_a_block_does_not_wait_for_its_own_resource(client, resource):
    @client.locked(resource, wait=math.inf)
    def call(inner):
        inner()

    for inner in lambda: call(print), lambda: Client().acquire_all([resource, f"{resource}/b"], wait=600):
        with pytest.raises(Held, match="not reentrant"):
            call(inner)


def test_a_thread_waits_for_a_block_that_it_has_entered_for_another_request(cluster, client, resource):
    """As a web framework does, with a dependency that yields inside its block."""
    with ThreadPoolExecutor(1) as thread, ExitStack() as first_request:
        thread.submit(copy_context().run, first_request.enter_context, client.acquire(resource)).result()
        second = thread.submit(copy_context().run, client.acquire, resource, wait=math.inf)
        cluster.wait_for_queue(resource, 1)
    second.result().release()


def test_shared_leases_and_semaphores_allow_several_holders(client, resource):
    readers = [client.acquire(resource, shared=True) for _ in range(2)]
    assert [holder.token for holder in client.get(resource)] == [reader.token for reader in readers]
    with pytest.raises(Refused, check=lambda refusal: refusal.reason == "KIND_MISMATCH"):
        client.acquire(resource, slots=2)
    slots = [client.acquire(f"{resource}/pool", slots=2) for _ in range(2)]
    assert [lease.fenced_as for lease in slots] == [f"{resource}/pool#0", f"{resource}/pool#1"]
    assert [holder.slot for holder in client.get(f"{resource}/pool")] == [lease.slot for lease in slots] == [0, 1]


def test_an_observer_sees_each_leader_and_note(client, resource):
    leaders = client.observe(resource)
    assert next(leaders) is None
    with Client().acquire(resource, note="a") as lease:
        lease.set_note("b")
    first = next(leaders)
    assert first.name.endswith(f"/{os.getpid()}/python") and (first.token, first.note) == (lease.token, "a")
    assert (next(leaders).note, next(leaders)) == ("b", None)


def test_the_store_saves_values_and_refuses_a_stale_holder(cluster, client, resource):
    with pytest.raises(LeaseLost), client.acquire(resource, ttl=3600) as lease:
        fenced = Store().fenced(lease)
        fenced.put("text", "größe")
        fenced.put("bytes", b"\xff")
        assert (fenced.get("text"), fenced.get("bytes")) == ("größe".encode(), b"\xff")
        fenced.delete("bytes")
        assert fenced.get("bytes") is None
        # The store has seen a later holder, and a grant does not know that its lease has ended.
        fenced = Store().fenced(lease.grant())
        cluster.force_release(lease)
        later = cluster.run("acquire", resource, "--ttl", "1h", "--wait", "60s").strip()
        cluster.run("data", "put", resource, "text", "later", "--token", later)
        for late in (lambda: fenced.put("text", "late"), lambda: fenced.get("text"), lambda: fenced.delete("text")):
            with pytest.raises(StaleToken, check=lambda refusal: refusal.reason == "STALE_TOKEN"):
                late()
    assert client.get(resource)[0].token == int(later), "the end of the block does not affect the later holder"
    assert cluster.run("data", "get", resource, "text").strip() == "later"


def test_threads_that_share_a_client_lose_no_increment(client, resource):
    store = Store()

    def increment(_):
        with client.acquire(resource, wait=math.inf) as lease:
            count = int(store.fenced(lease).get("count") or 0)
            store.fenced(lease).put("count", str(count + 1))
            return count

    with ThreadPoolExecutor(16) as threads:
        assert sorted(threads.map(increment, range(48))) == list(range(48))


def test_an_unclosed_client_does_not_leak_file_descriptors(start):
    program = start("""
        def use():
            with Client().acquire(resource) as lease:
                Store().fenced(lease).put("key", "value")
            return len(os.listdir("/dev/fd"))
        before = use()
        for _ in range(5):
            use()
        while len(os.listdir("/dev/fd")) > before:
            time.sleep(0.05)
    """)
    program.finish()


def test_a_lease_is_renewed_while_another_call_holds_the_gil(start):
    program = start("""
        import ctypes
        ticks = []
        def tick():
            while True:
                ticks.append(time.monotonic())
                time.sleep(0.01)
        threading.Thread(target=tick, daemon=True).start()
        with Client().acquire(resource, ttl=3) as lease:
            began = time.monotonic()
            ctypes.PyDLL(None).sleep(5)
            lease.check()
        assert not [at for at in ticks if began + 1 < at < began + 5], "another thread has run"
    """)
    program.finish()


def test_ctrl_c_interrupts_a_waiting_acquire_and_cancels_its_claim(cluster, client, resource, start):
    _held = client.acquire(resource)
    program = start("""
        signal.signal(signal.SIGINT, signal.default_int_handler)
        Client().acquire(resource, ttl=300, wait=math.inf)
    """)
    cluster.wait_for_queue(resource, 1, program)
    program.send_signal(signal.SIGINT)
    assert program.wait() == -signal.SIGINT and program.output().endswith("KeyboardInterrupt\n")
    assert cluster.waiting(resource) == 0


def test_an_interrupt_after_any_step_of_an_acquire_leaves_no_lease(client, resource):
    def interrupt(frame, event, _):
        if event in ("call", "c_return") and next(steps) == step:
            raise KeyboardInterrupt

    for step in itertools.count():  # noqa: B007 (`interrupt` reads it)
        steps = itertools.count()
        try:
            sys.setprofile(interrupt)
            _held = client.acquire(resource, wait=20, lock_delay=600)
            sys.setprofile(None)
            break
        except KeyboardInterrupt:
            client.acquire(resource, wait=20).release()
    assert step > 10


def test_a_signal_handler_can_close_the_client_during_a_blocking_call(cluster, client, resource, start):
    _held = client.acquire(resource)
    program = start("""
        client = Client()
        signal.signal(signal.SIGTERM, lambda *_: client.close())
        assert raises(Error, lambda: client.acquire(resource, wait=math.inf)).reason == "CLOSED"
    """)
    cluster.wait_for_queue(resource, 1, program)
    program.terminate()
    program.finish()


def test_interpreter_exit_finishes_a_pending_release_and_keeps_other_leases(cluster, client, resource, start):
    program = start("""
        client = Client()
        kept = client.acquire(resource + "/kept", ttl=300)
        threading.Thread(target=kept.wait_lost, daemon=True).start()
        def work():
            with Client(timeout=60).acquire(resource, ttl=300):
                yield
        generator = work()
        next(generator)
        print("held")
        input()
        # Begins the release, and drops its client.
        del generator
        import atexit
        atexit.register(print, "exiting")
    """)
    program.expect("held")
    with cluster.frozen():
        program.resume()
        program.expect("exiting")
        with pytest.raises(TimeoutExpired):
            program.wait(0.5)
    assert program.finish() == "held\nexiting\n"
    assert not client.get(resource) and client.get(f"{resource}/kept")


GREENLETS = {
    "gevent": "from gevent import monkey, sleep, spawn, Greenlet, Timeout; monkey.patch_all(); join = Greenlet.get",
    "eventlet": "from eventlet import monkey_patch, sleep, spawn, Timeout; monkey_patch(); join = lambda it: it.wait()",
}


@pytest.mark.parametrize("library", GREENLETS)
def test_a_waiting_greenlet_is_interruptible_and_does_not_block_others(start, library):
    program = start(f"""
        assert "ssl" not in sys.modules, "{library} cannot patch it any more"
        {GREENLETS[library]}
        client, inside = Client(), []
        def work():
            with client.acquire(resource, wait=math.inf):
                inside.append(1)
                sleep(0.001)
                assert inside.pop() and not inside
        lease = client.acquire(resource)
        workers = [spawn(work) for _ in range(50)]
        with Timeout(0.1, False):
            client.acquire(resource, ttl=300, wait=math.inf)
            raise AssertionError("acquired twice")
        lease.release()
        for worker in workers:
            join(worker)
        client.acquire(resource, wait=100).release()
    """)
    program.finish()


@pytest.mark.parametrize("library", ["threads", *GREENLETS])
def test_a_waiting_call_needs_no_extra_thread_or_file_descriptor(start, library):
    program = start(f"""
        {GREENLETS.get(library, "")}
        import resource as limits
        lease, results = Client().acquire(resource), []
        limits.setrlimit(limits.RLIMIT_NOFILE, (50, 50))
        waiters = [threading.Thread(target=lambda: results.append(lease.wait_notice())) for _ in range(200)]
        for waiter in waiters:
            waiter.start()
        lease.set_note("all wait")
        assert not results and len(os.listdir("/proc/self/task")) < {210 if library == "threads" else 10}
        lease.release()
        for waiter in waiters:
            waiter.join()
        assert results == [True] * 200
    """)
    program.finish()


def test_a_signal_handler_in_the_gevent_hub_can_release_a_lease(start):
    program = start(f"""
        {GREENLETS["gevent"]}
        import gevent
        lease = Client().acquire(resource)
        signal.signal(signal.SIGTERM, lambda *_: print(lease.release(), type(gevent.getcurrent()).__name__))
        gevent.get_hub().loop.run_callback(signal.raise_signal, signal.SIGTERM)
        assert lease.wait_lost() and gevent.wait()
    """)
    assert program.finish() == "None Hub\n"


def test_an_unreachable_cluster_raises_a_picklable_unavailable_error():
    address = f"127.0.0.1:{free_port()}"
    with pytest.raises(Unavailable, match=address) as raised:
        Client([address], timeout=0.5).acquire("a")
    copy = pickle.loads(pickle.dumps(raised.value))
    assert (type(copy), str(copy), vars(copy)) == (Unavailable, str(raised.value), vars(raised.value))


BAD = {
    "client.acquire(7)": "TypeError: resource: got 7 (int), expected a str",
    "client.acquire('')": "ValueError: resource: got ",
    "client.acquire('a', ttl='30s')": "TypeError: ttl: got '30s' (str), expected seconds or a timedelta",
    "client.acquire('a', ttl=0)": "ValueError: ttl: got ",
    "client.acquire('a', ttl=math.inf)": "ValueError: ttl: got ",
    "client.acquire('a', wait=True)": "TypeError: wait: got True (bool), expected seconds or a timedelta, or math.inf",
    "client.acquire('a', wait=-1)": "ValueError: wait: got -1, expected 0 or more seconds",
    "client.acquire('a', wait=1e6)": "ValueError: wait: got ",
    "client.acquire('a', lock_delay=math.nan)": "ValueError: lock_delay: got nan, expected 0 or more seconds",
    "client.acquire('a', slots=-1)": "ValueError: slots: got -1, expected 1 to 1,000,000",
    "client.acquire('a', slots=2, shared=True)": "ValueError: shared and slots cannot be used together",
    "client.acquire('a', note='a\\nb')": "ValueError: note: got ",
    "client.acquire('a', timeout=1)": "TypeError: option: got 'timeout', expected one of ttl, wait, ",
    "client.acquire('a', ttl=3, notice=2)": "ValueError: notice: got ",
    "client.acquire_all('ab')": "TypeError: resources: got 'ab' (str), expected a list of names",
    "client.acquire_all([])": "ValueError: resources: got none",
    "client.locked('a/{id}')(lambda key: 0)": "ValueError: resource: got {id}, expected a parameter of <lambda>(key)",
    "client.locked('a')(lambda: (yield))": "TypeError: locked: <lambda> is a generator",
    "client.locked('a')(asyncio.sleep)": "TypeError: locked: sleep is async: use AsyncClient.locked",
    "client.locked('e')(lambda: asyncio.sleep(0))()": "TypeError: sleep is async, so it has not run",
    "Store().fenced({'fenced_as': 'a', 'token': '7'})": "TypeError: token: got '7' (str), expected an int",
    "Store().fenced({'fenced_as': 'a', 'token': 7}).write([])": "TypeError: mutations[0]: got [] (list)",
    "Client('host')": 'ValueError: endpoints[0]: got "host", expected host:port',
    "Client([('host', 1)])": "TypeError: endpoints: got tuple, expected",
    "Client(timeout=0)": "ValueError: timeout: got 0, expected 0.001 to 3600 seconds",
    "Client(bearer_file='token')": "ValueError: bearer_file needs TLS: pass ca",
    "Store('https://host:1')": "ValueError: an address with https:// needs TLS: pass ca",
    "Client(ca='ca.pem', key='key.pem')": "ValueError: cert and key must be set together",
    "Client(ca='missing.pem')": "ValueError: missing.pem cannot be read: No such file",
    "Store('host')": 'ValueError: addresses[0]: got "host", expected host:port',
    "Store().fenced(7)": "TypeError: lease: got 7 (int), expected the lease that `acquire` returns",
    "Store().fenced(client.acquire('b')).put('key', 7)": "TypeError: value: got 7 (int), expected bytes or a str",
    "Store().fenced(client.acquire('c', shared=True)).delete('key')": "ValueError: lease: got a shared lease",
    "pickle.dumps(client.acquire('d'))": "TypeError: a lease cannot be copied or sent to another process",
}


@pytest.mark.parametrize("call", BAD)
def test_an_invalid_argument_raises_a_descriptive_error(client, call):
    with pytest.raises((TypeError, ValueError)) as raised:
        eval(call)
    assert raised.exconly().startswith(BAD[call])


def test_the_missing_endpoints_error_mentions_the_environment_variable(monkeypatch):
    monkeypatch.delenv("LEASEHOLD_ENDPOINTS")
    with pytest.raises(ValueError, match="no endpoints given: .* or set LEASEHOLD_ENDPOINTS"):
        Client()
