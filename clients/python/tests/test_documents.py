"""Runs the Python programs of the documents exactly as they are written there."""

import os
import signal
import sys
from contextlib import closing
from http.client import HTTPConnection

import pytest
from leasehold_client import Mutation, Store

from testkit import Process, attempt, blocks, free_port, run, wait_for

GUIDE = "../clients/python/README.md"


def python_blocks(*documents):
    return [code for document in documents for code in blocks(document, "python")]


def copy_recipe(directory, file):
    [recipe] = [block for block in python_blocks("recipes.md", "shards.md", GUIDE) if block.startswith(f"# {file}")]
    (directory / file).write_text(recipe)


def test_the_examples_run_and_pass_strict_type_checking(directory):
    examples = {block for block in python_blocks("clients.md", GUIDE) if "leasehold_client" in block}
    # Code blocks that begin with a file name are tested separately.
    examples = {block for block in examples if not block.startswith("# ")}
    assert len(examples) >= 2
    for number, example in enumerate(sorted(examples)):
        (directory / f"example_{number}.py").write_text(example)
        run(sys.executable, f"example_{number}.py", cwd=directory)
    for file in ("consumer.py", "async_consumer.py", "owner.py", "readiness.py", "names.py", "poison.py", "count.py"):
        copy_recipe(directory, file)
    run(sys.executable, "-m", "mypy", "--strict", "--cache-dir", f"{sys.prefix}/mypy", ".", cwd=directory)


def test_the_example_test_passes_with_fencing_and_fails_without_it(directory):
    copy_recipe(directory, "report.py")
    copy_recipe(directory, "test_report.py")
    place = {"cwd": directory, "env": {name: os.environ[name] for name in ("PATH", "LEASEHOLD_BINARY")}}
    assert "2 passed" in run(sys.executable, "-m", "pytest", **place)
    lines = (directory / "report.py").read_text().splitlines()
    (directory / "report.py").write_text("\n".join(line for line in lines if "# the fence" not in line))
    assert "assert ('old',) == ('new',)" in attempt(sys.executable, "-m", "pytest", "-x", **place).stdout


def test_the_celery_task_keeps_its_signature_and_runs_only_under_its_lease(directory, start):
    copy_recipe(directory, "tasks.py")
    start("""
        from tasks import app, client, import_feed, store
        app.conf.task_always_eager = True
        assert import_feed.name == "tasks.import_feed" and "feed_id" in str(raises(TypeError, import_feed.delay))
        with client.acquire("feeds/7"):
            raises(Held, import_feed.delay(7).get)      # an eager task is a nested call
        import_feed.delay(pages=2, feed_id=7).get()
        assert len(store.list("feeds/7")) == 2 and not client.get("feeds/7")
    """).finish()


def test_a_celery_task_that_loses_succeeds_and_logs_one_line(directory, client, start):
    copy_recipe(directory, "tasks.py")
    source = """
        from celery.contrib.testing.worker import start_worker
        from tasks import app, import_feed, store
        app.conf.update(broker_url="memory://", result_backend="cache+memory://", broker_transport_options={"polling_interval": 0.01})
        with start_worker(app, perform_ping_check=False, loglevel="info"):
            task = import_feed.delay(8)
            assert (task.get(timeout=60, interval=0.01), task.state, store.list("feeds/8")) == (None, "SUCCESS", [])
    """
    with client.acquire("feeds/8"):
        log = start(source).finish()
    assert log.count('skipped import_feed: feeds/8 is held by "test"') == 1, log
    assert "succeeded" in log and "Traceback" not in log and "retry" not in log, log


def test_the_prometheus_collector_exports_the_stats(directory, start):
    copy_recipe(directory, "metrics.py")
    start("""
        from prometheus_client import REGISTRY
        from metrics import LeaseCollector
        client = Client()
        REGISTRY.register(LeaseCollector(client))
        value = lambda name: REGISTRY.get_sample_value("leasehold_client_" + name)
        with client.acquire(resource, ttl=300):
            counts = ["leases_held", "claims_waiting", "grants_total", "losses_total", "failed_renewals_total"]
            assert list(map(value, counts)) == [1, 0, 1, 0, 0]
            assert value("wait_seconds_total") > 0 and 0 < value("min_remaining_seconds") < 300
        assert (value("leases_held"), value("min_remaining_seconds")) == (0, None)
    """).finish()


def test_the_gevent_service_is_reelected_after_losing_its_lease(cluster, directory, client, start):
    copy_recipe(directory, "service.py")
    service = start("import service")
    service.expect("leader: 10.0.0.7:8080")
    cluster.run("force-release", "api", "--token", client.get("api")[0].token, "--reason", "test")
    wait_for(lambda: service.output().count("leader: 10.0.0.7:8080") >= 2, "a second term", service)
    assert "no longer the leader" in service.output()


@pytest.mark.parametrize("file", ["consumer.py", "async_consumer.py"])
def test_a_shard_consumer_resumes_from_its_saved_position_and_exits_on_sigterm(client, directory, file):
    copy_recipe(directory, file)
    copy_recipe(directory, "owner.py")
    store = Store(timeout=60)
    with client.acquire("orders", slots=64) as lease:
        store.fenced(lease).write(Mutation.put("position", "1"), Mutation.put("total", "1000"))
    consumer = Process(directory, "consumer", [sys.executable, file, "host-1"], cwd=directory)
    wait_for(lambda: store.get("orders#0", "position") == b"3" and client.get("orders#63"), "all shards", consumer)
    assert run(sys.executable, "owner.py", cwd=directory).split() == ["host-1", "host-1:8080"]
    consumer.terminate()
    consumer.finish()
    assert store.get("orders#0", "total") == b"1050" and not client.list("orders")


def test_the_readiness_probe_passes_once_a_worker_has_its_name_from_the_semaphore(client, cluster, directory, start):
    copy_recipe(directory, "readiness.py")
    copy_recipe(directory, "names.py")
    port = free_port()

    def probe():
        with closing(HTTPConnection("127.0.0.1", port)) as connection:
            connection.request("GET", "/")
            return connection.getresponse().status

    with client.acquire("orders-names", slots=1):
        worker = start(f"""
            import names, readiness
            signal.signal(signal.SIGINT, signal.default_int_handler)
            readiness.serve_readiness(client := Client(), ("127.0.0.1", {port}))
            print("serving")
            names.run_worker(client, lambda shard: shard.wait_notice(), 1)
        """)
        worker.expect("serving")
        assert probe() == 503
    wait_for(lambda: probe() == 200 and client.get("orders#63"), "a ready worker", worker)
    assert client.get("orders#63")[0].name == "worker-0"
    [name] = client.get("orders-names")
    cluster.run("force-release", "orders-names", "--token", name.token, "--reason", "test")
    wait_for(lambda: client.get("orders-names") and client.get("orders#63"), "a new lease for the name", worker)
    worker.send_signal(signal.SIGINT)
    wait_for(lambda: not client.list("orders"), "the worker to leave")


def test_only_the_shard_whose_record_kills_the_process_is_skipped(directory, resource, start):
    copy_recipe(directory, "poison.py")
    source = """
        import logging, poison
        logging.basicConfig(stream=sys.stdout)
        def work(shard):
            data = Store(timeout=60).fenced(shard.lease)
            def step():
                position = int(data.get("position") or 0)
                if (shard.number, position) == (1, 2):
                    os._exit(9)
                data.put("position", str(position + 1))
            poison.work(shard, data, step)
        Client().run_shards(resource, 3, work, worker="a", ttl=2)
    """
    for crashes in range(9):
        worker = start(source, f"worker_{crashes}")
        wait_for(lambda: worker.poll() is not None or "is skipped" in worker.output(), "a crash, or a skipped shard")
        if worker.poll() is None:
            break
    positions = lambda: [int(Store(timeout=60).get(f"{resource}#{shard}", "position") or 0) for shard in range(3)]
    before = positions()
    wait_for(lambda: positions()[0] > before[0] and positions()[2] > before[2], "the other shards to advance", worker)
    assert 1 <= crashes <= 3 and positions()[1] == 2 and "shard 1 is skipped" in worker.output()


def test_a_worker_refuses_data_that_was_saved_with_another_shard_count(client, directory, start):
    copy_recipe(directory, "count.py")
    source = """
        import count
        def work(shard):
            if shard.number == 0:
                os.kill(os.getpid(), signal.SIGINT)
            shard.wait_notice()
        signal.signal(signal.SIGINT, signal.default_int_handler)
        run = lambda shards: count.run_worker(Client(), Store(timeout=60), shards, work, "a")
        raises(KeyboardInterrupt, lambda: run(24))
        print(raises(RuntimeError, lambda: run(32)))
        raises(KeyboardInterrupt, lambda: run(24))
    """
    assert "has 24 shards, not 32" in start(source).finish()


def test_a_scheduled_job_runs_once_although_one_timer_fires_late(directory, client, start):
    copy_recipe(directory, "schedule.py")
    (directory / "reports.py").write_text("def send_report(): print('sent')")
    source = """
        from datetime import datetime
        from apscheduler.events import EVENT_JOB_EXECUTED
        from schedule import scheduler
        scheduler.add_listener(lambda _: print("fired"), EVENT_JOB_EXECUTED)
        print("ready")
        input()
        scheduler.get_jobs()[0].modify(next_run_time=datetime.now())
        input()
    """
    workers = [start(source, f"worker_{number}") for number in range(4)]
    *punctual, late = workers
    for worker in workers:
        worker.expect("ready")
    for worker in punctual:
        worker.resume()
    for worker in punctual:
        worker.expect("fired")
    assert not client.get("jobs/hourly-report")
    late.resume()
    late.expect("fired")
    assert sum(worker.output().count("sent") for worker in workers) == 1
