"""The test cluster. It runs in separate processes, because it redirects all clients of its process."""

from pathlib import Path

import pytest
from leasehold_client.testing import Cluster

from testkit import wait_for


def test_the_test_cluster_redirects_existing_clients_and_restores_the_environment(client, resource, start):
    program = start("""
        import subprocess
        from leasehold_client.testing import Cluster
        client, store = Client(timeout=60), Store(os.environ["LEASEHOLD_STORE"])
        os.environ.update(LEASEHOLD_CA="missing.pem", LEASEHOLD_KEY="", LEASEHOLD_CLUSTER_ID="production")
        before = dict(os.environ)
        with Cluster() as cluster:
            shard = client.acquire("shards", slots=4)
            assert "below 4" in str(raises(ValueError, lambda: cluster.take_over("shards#4")))
            lease = client.acquire(resource, ttl=300)
            cluster.cut_off()
            rival = cluster.take_over(resource)
            assert isinstance(raises(LeaseLost, lambda: store.fenced(lease).put("key", "late")), StaleToken)
            assert subprocess.call([os.environ["LEASEHOLD_BINARY"], "--timeout=1s", "get", resource]) == 69
            cluster.reconnect()
            assert client.get(resource)[0].token == rival.check()
        assert os.environ == before and raises(Error, lambda: client.acquire("later")).reason == "CLOSED"
        cluster.reconnect()  # A late timer must not fail.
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
    assert len(servers) >= 3
    program.resume()
    wait_for(lambda: not any(Path(f"/proc/{pid}/exe").exists() for pid in servers), "the end of the servers")
    program.stdin.close()


@pytest.mark.parametrize("binary, message", [("missing", "LEASEHOLD_BINARY: got 'missing'"), ("false", "exited")])
def test_a_wrong_server_executable_raises_a_descriptive_error(monkeypatch, binary, message):
    monkeypatch.setenv("LEASEHOLD_BINARY", binary)
    with pytest.raises((FileNotFoundError, RuntimeError), match=message), Cluster():
        pass
