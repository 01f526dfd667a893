"""A forked child never releases or uses the leases of its parent, and can have its own."""

import signal
import sys
import textwrap
import urllib.request
from concurrent.futures import ThreadPoolExecutor

import pytest

from testkit import Process, free_port, run, wait_for


@pytest.mark.parametrize("ending", ["sys.exit()", "lease.release()", "lease.abandon()", "client.close()", "pass"])
def test_a_child_does_not_end_the_lease_of_its_parent(start, ending):
    program = start(f"""
        with Client() as client, client.acquire(resource) as lease:
            if child := os.fork():
                print("status", os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
                # This request uses the same stream, so a release sent by the child would arrive before it.
                raises(Held, lambda: client.acquire(resource))
            else:
                {ending}
    """)
    output = program.finish()
    reports_loss = ending != "sys.exit()"
    assert f"status {int(reports_loss)}" in output and ("LeaseLost: the lease on" in output) == reports_loss


def test_a_forked_child_can_use_the_inherited_client_and_store_but_not_the_lease(start):
    program = start("""
        import asyncio, gc, multiprocessing
        client, store = Client(), Store()
        lease = client.acquire(resource)
        fenced, leaders = store.fenced(lease), client.observe(resource)
        fenced.put("key", "parent")
        next(leaders)
        asynchronous = AsyncClient()
        asyncio.run(asynchronous.get(resource))

        def child():
            global client, store, lease, fenced, leaders
            assert (lease.state, lease.remaining, lease.proof, lease.wait_lost()) == ("lost", 0, None, True)
            for use in (lease.check, lambda: lease.set_note("child"), lambda: fenced.put("key", "child"),
                        lambda: fenced.delete("key"), lambda: store.fenced(lease).get("key")):
                assert "forked" in str(raises(LeaseLost, use))
            assert raises(Error, lambda: next(leaders)).reason == "USED_AFTER_FORK"
            raises(Held, lambda: client.acquire(resource))
            with client.acquire(resource + "/child") as own:
                store.fenced(own).put("key", "child")
                assert f"/{os.getpid()}/" in client.get(own.resource)[0].name
            async def acquire():
                await (await asynchronous.acquire(resource + "/child")).release()
            asyncio.run(acquire())
            del client, store, lease, fenced, leaders, own
            gc.collect()

        process = multiprocessing.get_context("fork").Process(target=child)
        process.start()
        process.join()
        assert process.exitcode == 0
        # The parent's connections still work.
        lease.set_note("parent")
        assert (fenced.get("key"), next(leaders).note) == (b"parent", "parent")
        lease.release()
    """)
    program.finish()


def test_a_forked_child_does_not_inherit_leases_even_with_the_same_pid(start):
    program = start("""
        import ctypes
        def continue_as_process_1():
            assert ctypes.CDLL(None).unshare(0x20000000) == 0  # CLONE_NEWPID
            if child := os.fork():
                os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
            assert os.getpid() == 1
        continue_as_process_1()
        client = Client()
        lease = client.acquire(resource)
        continue_as_process_1()
        raises(LeaseLost, lease.check)
        raises(Held, lambda: client.acquire(resource))
    """)
    program.finish()


def test_a_fork_is_safe_while_other_threads_are_in_calls(start):
    program = start("""
        from concurrent.futures import ThreadPoolExecutor
        client, store, done = Client(), Store(), threading.Event()
        def write(name):
            with client.acquire(f"{resource}/{name}") as lease:
                store.fenced(lease).put("key", "value")
        def work(name):
            while not done.is_set():
                write(name)
                writes.append(name)
        writes = []
        with ThreadPoolExecutor() as threads:
            workers = [threads.submit(work, name) for name in range(4)]
            try:
                for _ in range(15):
                    before = len(writes)
                    if not (child := os.fork()):
                        signal.alarm(60)
                        write("child")
                        os._exit(0)
                    assert os.waitpid(child, 0)[1] == 0
                    while len(writes) == before and not any(worker.done() for worker in workers):
                        time.sleep(0.001)
            finally:
                done.set()
        for worker in workers:
            worker.result()
    """)
    program.finish()


@pytest.mark.parametrize(
    ("setup", "call"),
    [
        ("", "Store()"),
        ("client = Client()", "raises(ValueError, lambda: client.acquire(''))"),
        ("client = Client()", "raises(ValueError, lambda: client.run_shards('', 1, print, worker='a'))"),
        ("client = Client()", "raises(UnicodeError, lambda: client.get(chr(0xD800)))"),
        ("", "grant_from_env()"),
        ("fenced = Store().fenced(Client().acquire('fork/get').grant())", "fenced.get('key')"),
        ("fenced = Store().fenced(Client().acquire('fork/put').grant()); fenced.get('key')", "fenced.put('key', '')"),
        ("lease = Client().acquire('fork/check'); lease.release()", "raises(LeaseLost, lease.check)"),
    ],
)
def test_a_fork_is_safe_during_the_first_use_of_a_call(start, setup, call):
    source = f"""
        import ctypes
        {setup}
        # The main thread gets the GIL exactly when the other thread releases it. They share one CPU, and the other
        # thread has the lower priority.
        sys.setswitchinterval(100)
        os.sched_setaffinity(0, [min(os.sched_getaffinity(0))])
        sleep_with_gil = ctypes.PyDLL(None).usleep
        def first_use():
            os.sched_setscheduler(0, os.SCHED_IDLE, os.sched_param(0))
            sleep_with_gil(50_000)
            {call}
        threading.Thread(target=first_use).start()
        sleep_with_gil(50_000)
        if not (child := os.fork()):
            signal.alarm(60)
            {call}
            os._exit(0)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        assert status == 0, status
    """
    start(source, LEASEHOLD_RESOURCE="a", LEASEHOLD_TOKEN="1").finish()


def test_a_forked_child_does_not_receive_the_grant_that_its_parent_waits_for(cluster, client, resource, start):
    first = client.acquire(resource)
    program = start("""
        def fork(*_):
            # The child returns to the wait, and has ended before the parent does.
            if child := os.fork():
                assert os.waitpid(child, 0)[1] == 0
                print("forked")
        signal.signal(signal.SIGUSR1, fork)
        try:
            Client().acquire(resource, wait=math.inf).release()
            print("granted")
        except Error as error:
            print(error.reason)
    """)
    cluster.wait_for_queue(resource, 1, program)
    program.send_signal(signal.SIGUSR1)
    program.expect("forked")
    first.release()
    assert program.finish().endswith("USED_AFTER_FORK\nforked\ngranted\n")


def test_a_child_does_not_keep_the_lease_of_its_dead_parent(client, resource, start):
    program = start("""
        client = Client()
        lease = client.acquire(resource, ttl=2)
        if os.fork():
            os._exit(0)
        own = client.acquire(resource + "/child")
        print("held")
        input()
        print("alive")
    """)
    wait_for(lambda: "held" in program.output(), "the child")
    client.acquire(resource, wait=100)
    program.resume()
    wait_for(lambda: "alive" in program.output(), "the child")


def test_a_hung_dns_lookup_in_the_parent_does_not_block_the_forked_child(cluster, directory, start):
    (directory / "slow.c").write_text(
        textwrap.dedent("""
        #include <dlfcn.h>
        #include <unistd.h>
        static int has_begun;
        int getaddrinfo(void *name, void *service, void *hints, void *found) {
            if (!has_begun++) { write(1, "hangs\\n", 6); for (;;) pause(); }
            return ((int (*)(void *, void *, void *, void *))dlsym(RTLD_NEXT, "getaddrinfo"))
                (name, service, hints, found);
        }
    """)
    )
    run("cc", "-D_GNU_SOURCE", "-shared", "-fPIC", "-o", "slow.so", "slow.c", "-ldl", cwd=directory)
    source = """
        client = Client(os.environ["LEASEHOLD_ENDPOINTS"].replace("127.0.0.1", "localhost"))
        threading.Thread(target=client.acquire, args=[resource], kwargs={"wait": math.inf}, daemon=True).start()
        input()
        if child := os.fork():
            os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
        client.acquire(resource + "/child").release()
    """
    program = start(source, LD_PRELOAD=str(directory / "slow.so"))
    program.expect("hangs")
    program.resume()
    program.finish()


@pytest.mark.parametrize("kind", ["sync", "gevent"])
def test_gunicorn_workers_share_a_preloaded_client(directory, resource, kind):
    (directory / "counter.py").write_text(
        textwrap.dedent(f"""
        import os
        from leasehold_client import Client, Store
        client, store = Client(), Store()

        def increment():
            with client.acquire("{resource}", wait=100) as lease:
                count = int(store.fenced(lease).get("count") or 0)
                store.fenced(lease).put("count", str(count + 1))
                return count

        def application(environment, start_response):
            start_response("200 OK", [])
            return [f"{{increment()}} {{os.getpid()}}".encode()]

        increment()
    """)
    )
    address = f"127.0.0.1:{free_port()}"
    command = [sys.executable, "-m", "gunicorn", "--preload", "--workers=2", "-k", kind, "--bind", address]
    command += ["--no-control-socket", "counter"]
    server = Process(directory, "gunicorn", command, stop_signal=signal.SIGINT, cwd=directory)
    wait_for(lambda: "Booting worker" in server.output(), "gunicorn", server)
    answers = []

    def ask(_):
        with urllib.request.urlopen(f"http://{address}") as answer:
            return answer.read().split()

    def both_workers_have_answered():
        with ThreadPoolExecutor(8) as threads:
            answers.extend(threads.map(ask, range(16)))
        return len({worker for _, worker in answers}) == 2

    wait_for(both_workers_have_answered, "answers of both workers", server)
    assert sorted(int(count) for count, _ in answers) == list(range(1, len(answers) + 1))
