"""The test cluster. It runs in separate processes, because it redirects all clients of its process."""

from pathlib import Path

import pytest
from leasehold_client.testing import Cluster

from testkit import wait_for


def test_the_test_cluster_overrides_endpoints_and_simulates_partitions_and_takeovers(client, resource, start):
    program = start("""
        import subprocess
        from concurrent.futures import ThreadPoolExecutor
        from leasehold_client.testing import Cluster
        client, store = Client(timeout=60), Store(os.environ["LEASEHOLD_STORE"])
        os.environ.update(LEASEHOLD_CA="missing.pem", LEASEHOLD_KEY="", LEASEHOLD_CLUSTER_ID="production")
        before = dict(os.environ)
        with ThreadPoolExecutor() as threads, Cluster() as cluster:
            for name, options in dict(readers=dict(shared=True), pool=dict(slots=2)).items():
                dead, live = (client.acquire(name, lock_delay=600, **options) for _ in range(2))
                dead.abandon()
                assert cluster.take_over(name).token > live.token
                raises(LeaseLost, live.release)

            shards = [client.acquire("shards", slots=4, ttl=300) for _ in range(3)]
            shards[0].release()
            assert cluster.take_over("shards#2").fenced_as == "shards#2" and raises(LeaseLost, shards[2].release)
            assert [(it.slot, it.token) for it in client.get("shards")][:-1] == [(1, shards[1].token)]
            cluster.revoke("shards#1")
            assert [it.revoked for it in client.get("shards")] == [True, False]
            assert "below 4" in str(raises(ValueError, lambda: cluster.take_over("shards#4")))

            with client.acquire("revoked", ttl=300) as lease:
                cluster.revoke("revoked")
                assert lease.wait_notice(60) and client.get("revoked")[0].revoked
                store.fenced(lease).put("key", "saved")

            lease, short = client.acquire(resource, ttl=300, lock_delay=600), client.acquire("short", ttl=2)
            threads.submit(client.acquire, resource, ttl=300, wait=math.inf, lock_delay=600)
            while not client.list(resource)[0].queue_length:
                pass
            cluster.cut_off()
            store.fenced(lease).put("key", "value")
            rival = cluster.take_over(resource)
            assert isinstance(raises(LeaseLost, lambda: store.fenced(lease).put("key", "late")), StaleToken)
            assert lease.should_stop() and raises(LeaseLost, lease.check)
            assert subprocess.call([os.environ["LEASEHOLD_BINARY"], "--timeout=1s", "get", resource]) == 69
            assert short.wait_lost(60)
            cluster.reconnect()
            assert client.get(resource)[0].token == rival.check()
        assert os.environ == before and raises(Error, lambda: client.acquire("later")).reason == "CLOSED"
    """)
    with client.acquire(resource):
        program.finish()


def test_servers_exit_when_the_test_is_killed_even_if_its_forked_child_survives(start):
    def descendants(pid):
        children = [it for file in Path(f"/proc/{pid}").glob("task/*/children") for it in file.read_text().split()]
        return children + [descendant for child in children for descendant in descendants(child)]

    program = start("""
        from leasehold_client.testing import Cluster
        with Cluster():
            print("started")
            input()
            if os.fork():
                os.kill(os.getpid(), signal.SIGKILL)
            sys.stdin.read()
            os._exit(0)
    """)
    program.expect("started")
    servers = descendants(program.pid)
    assert len(servers) >= 4
    program.resume()
    wait_for(lambda: not any(Path(f"/proc/{pid}/exe").exists() for pid in servers), "the end of the servers")
    program.stdin.close()


@pytest.mark.parametrize("binary, message", [("missing", "LEASEHOLD_BINARY: got 'missing'"), ("false", "exited")])
def test_a_wrong_server_executable_raises_a_descriptive_error(monkeypatch, binary, message):
    monkeypatch.setenv("LEASEHOLD_BINARY", binary)
    with pytest.raises((FileNotFoundError, RuntimeError), match=message), Cluster():
        pass
