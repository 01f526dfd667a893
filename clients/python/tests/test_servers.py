"""Servers with TLS, and the errors for wrong addresses and settings."""

import asyncio
import base64
import json
import math
import os
import ssl
import traceback
from urllib.request import Request, urlopen

import pytest
from leasehold_client import AsyncClient, Client, Error, Refused, Store, Unavailable

from testkit import LEASEHOLD, Daemon, free_port, run, temporary_directory, wait_for


@pytest.fixture(scope="module")
def secured():
    """The addresses of a node and a store with TLS, and the arguments for their clients."""
    with temporary_directory() as directory:
        certs = directory / "certs"
        run(LEASEHOLD, "certs", certs, "--client", "app", "--client", "store")
        settings = f'tls = {{ ca = "{certs}/ca.pem", certificate = "{certs}/server.pem", key = "{certs}/server.key" }}'
        node, files = new_node(directory, settings), {"CA": "ca.pem", "CERT": "store.pem", "KEY": "store.key"}
        variables = {f"LEASEHOLD_{variable}": str(certs / name) for variable, name in files.items()}
        store = Daemon(directory, "store", "store", settings)
        store.start(LEASEHOLD, LEASEHOLD_ENDPOINTS=node.address, **variables)
        tls = {"ca": certs / "ca.pem", "cert": certs / "app.pem", "key": certs / "app.key"}
        options = [f"--{name}={file}" for name, file in tls.items()]
        run(LEASEHOLD, "cluster", "init", "--timeout=300s", "--skip-wait", "--single", node.address, "--store", store.address, *options)
        yield node.address, store.address, tls


def new_node(directory, settings=""):
    names = f'cluster_name = "other"\nname = "node"\npeer_listen = "127.0.0.1:{free_port()}"\n'
    return Daemon(directory, "node", "server", names + settings).start(LEASEHOLD)


def expect_error(call, *words):
    """Retries the call, because on a busy machine the cause can be a timeout."""

    def has_words():
        with pytest.raises(Unavailable) as raised:
            call()
        print(raised.value)
        return all(word in str(raised.value) for word in words)

    wait_for(has_words, f"an error with {words}", timeout=30)


def test_a_store_with_tls_accepts_the_proof_of_a_lease(secured):
    node, store, tls = secured
    context = ssl.create_default_context(cafile=tls["ca"])
    context.load_cert_chain(tls["cert"], tls["key"])
    with Client(node, timeout=60, **tls).acquire("a", ttl=300) as lease:
        Store(store, timeout=60, **tls).fenced(lease).put("key", "value")
        Store(store, timeout=60, **tls).fenced(lease.grant()).put("key", "passed on")
        proof = base64.b64encode(lease.proof).decode()
        write = {"resource": "a", "token": str(lease.token), "clusterId": lease.cluster_id, "proof": proof}
        url = f"https://{store}/leasehold.store.v1.StoreService/Write"
        request = Request(url, json.dumps(write).encode(), {"Content-Type": "application/json"})
        with urlopen(request, context=context) as answer:
            assert json.load(answer)["mark"]["token"] == str(lease.token)


def test_a_tls_error_identifies_the_wrong_setting_or_address(cluster, secured):
    node, _, tls = secured
    plain = cluster.endpoints[0]
    expect_error(lambda: Client(node, timeout=0.3).acquire("b"), "the server seems to use TLS", "LEASEHOLD_CA")
    expect_error(lambda: Client(node, timeout=0.3, ca=tls["ca"]).get("b"), "LEASEHOLD_CERT", "LEASEHOLD_KEY")
    expect_error(lambda: Client(plain, timeout=0.3, **tls).acquire("b"), plain)


def test_each_error_of_a_client_without_a_ca_or_with_an_untrusted_certificate_has_a_hint(secured, directory):
    node, store, tls = secured
    run(LEASEHOLD, "certs", directory / "other", "--client", "app")
    untrusted = tls | {"cert": directory / "other/app.pem", "key": directory / "other/app.key"}
    for settings, hint in (({}, "LEASEHOLD_CA"), (untrusted, "does not trust the client certificate")):
        for _ in range(2):
            with pytest.raises(Unavailable, match=hint):
                Client(node, timeout=2, **settings).acquire("b")
            with pytest.raises(Unavailable, match=hint):
                Store(store, timeout=2, **settings).get("b", "key")


@pytest.mark.parametrize("name", ["ca", "cert", "key", "bearer_file"])
def test_a_secret_in_place_of_a_file_name_is_not_printed(secured, monkeypatch, name):
    node, _, tls = secured
    pem, jwt = tls["key"].read_text(), "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhcHAifQ.c2lnbmF0dXJl"
    for secret, part in ((jwt, jwt[:12]), (pem, pem.splitlines()[1][:12])):
        monkeypatch.setenv(f"LEASEHOLD_{name.upper()}", secret)
        for value in (secret, secret.encode(), secret + "\0", None):
            for create in (Client, Store):
                with pytest.raises((TypeError, ValueError)) as raised:
                    create(node, **tls | {name: value})
                assert part not in repr(raised.value) + "".join(traceback.format_exception(raised.value))


@pytest.mark.parametrize("url", ["https://a:SECRET@host:1", "https://a:SECRET,1@host:1"])
def test_a_password_in_an_address_is_not_printed(url):
    for value in (url, [url], url.encode(), [url.encode()]):
        for create in (Client, Store):
            with pytest.raises((TypeError, ValueError)) as raised:
                create(value)
            assert "SECRET" not in raised.exconly()


@pytest.mark.parametrize(("key", "kind"), [("applied", Refused), ("renamed", Error)])
def test_an_unknown_reason_is_kept_and_is_a_refusal_only_if_nothing_was_applied(directory, start, key, kind):
    port = free_port()
    node = new_node(directory, f'advertise_client_address = "127.0.0.1:{port}"').address
    start(f"""
        import asyncio
        async def copy(source, sink):
            while data := await source.read(65536):
                sink.write(data.replace(b"HELD", b"NOVA").replace(b"applied", b"{key}"))
            sink.close()
        async def serve(reader, writer):
            node_reader, node_writer = await asyncio.open_connection(*"{node}".split(":"))
            await asyncio.gather(copy(reader, node_writer), copy(node_reader, writer))
        async def main():
            await (await asyncio.start_server(serve, "127.0.0.1", {port})).serve_forever()
        asyncio.run(main())
    """)
    run(LEASEHOLD, "cluster", "init", "--timeout=300s", "--skip-wait", "--single", node, env={"PATH": os.environ["PATH"]})
    with Client(f"127.0.0.1:{port}", timeout=60) as client, client.acquire("a", wait=100), pytest.raises(Error) as raised:
        client.acquire("a")
    assert (type(raised.value), raised.value.reason, raised.value.metadata["resource"]) == (kind, "NOVA", "a")


def test_a_wrong_cluster_id_is_not_an_outage_that_a_retry_could_end(cluster, resource):
    with Client(cluster.endpoints, cluster_id="test-0123456789abcdef", timeout=2) as client, pytest.raises(Error) as raised:
        client.acquire(resource)
    assert (type(raised.value), raised.value.reason) == (Error, "OTHER_CLUSTER")


def test_a_connection_error_has_its_cause(cluster, resource):
    dead = f"127.0.0.1:{free_port()}"
    expect_error(lambda: Client(dead, timeout=0.3).acquire(resource), dead, "refused")
    expect_error(lambda: Store(dead, timeout=0.3).get(resource, "key"), dead, "refused")
    expect_error(lambda: Store(cluster.endpoints[0], timeout=0.3).get(resource, "key"), "does not know this call")


def test_an_acquire_without_a_timeout_logs_why_the_cluster_is_unavailable(start):
    dead = f"127.0.0.1:{free_port()}"
    program = start(f"Client('{dead}', timeout=1).acquire(resource, wait=math.inf)")
    wait_for(lambda: "the cluster is unavailable" in program.output(), "a warning", program, timeout=30)
    assert dead in program.output() and "refused" in program.output()


def test_waiting_calls_log_one_warning_per_client_and_only_during_an_outage(cluster, client, resource, caplog):
    async def main():
        healthy, cut_off = AsyncClient(timeout=2), AsyncClient(cluster.store, timeout=1)
        waits = [asyncio.create_task(it.acquire(resource, wait=math.inf)) for it in [healthy] + [cut_off] * 10]
        while not caplog.records:
            await asyncio.sleep(0.05)
        done, _ = await asyncio.wait(waits, timeout=2)
        assert not done

    with client.acquire(resource):
        asyncio.run(asyncio.wait_for(main(), 30))
    [warning] = caplog.messages
    assert cluster.store in warning and "does not know this call" in warning
