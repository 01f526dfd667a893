"""Starts the compose files of deploy/, injects faults, and follows the documented recovery steps.

Needs the image of deploy/build-image.sh, and Docker Compose 2 or later, as a plugin or in target/tools.
"""

import json
import os
import re
import shutil
import subprocess
import tarfile
from contextlib import chdir, suppress
from io import BytesIO
from pathlib import Path
from unittest import mock
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from testkit import ROOT, Client, attempt, block, free_port, run, wait_for

PROJECT = f"leasehold-test-{os.getpid()}"
NODES = ["lease-1", "lease-2", "lease-3"]
EXEC_IN_NODE = ["docker", "compose", "exec", "-T", "lease-1"]
TLS_FILE = "docker-compose.tls.yml"
# A short grace period is safe, because no program uses the long leases that the tests leave behind.
SHORT_GRACE = "1s --holders-stopped"


@pytest.fixture(scope="module")
def addresses():
    """A free address for each published port."""
    return {port: f"127.0.0.1:{free_port()}" for port in (7101, 7102, 7103, 7300, 7600)}


@pytest.fixture(scope="module", autouse=True)
def deploy(module_directory, addresses):
    """Changes into a copy of deploy/ in which only the published ports differ."""
    if (plugin := ROOT / "target" / "tools" / "bin" / "docker-compose").exists():
        (module_directory / "cli-plugins").mkdir()
        (module_directory / "cli-plugins" / plugin.name).symlink_to(plugin)
        os.environ["DOCKER_CONFIG"] = str(module_directory)
    deploy = shutil.copytree(ROOT / "deploy", module_directory / "deploy")
    for file in deploy.glob("*.yml"):
        text = file.read_text()
        for port in (7300, 7600):
            text = text.replace(f'"127.0.0.1:{port}:', f'"{addresses[port]}:')
        for port in (7101, 7102, 7103):
            text = text.replace(f'"127.0.0.1:{port}', f'"{addresses[port]}')
        file.write_text(text)
    with chdir(deploy):
        yield


@pytest.fixture(scope="class", autouse=True)
def project(request):
    """The tests of a class share their containers and volumes."""
    with mock.patch.dict(os.environ, COMPOSE_PROJECT_NAME=PROJECT, COMPOSE_FILE=request.cls.compose_file):
        yield
        compose("down", "--volumes", "--timeout", 20)


@pytest.fixture(autouse=True)
def container_logs():
    """pytest shows this output only if the test has failed."""
    yield
    print(attempt("docker", "compose", "logs", "--tail", 30).stdout)


@pytest.fixture(scope="class")
def client(addresses):
    compose("up", "--wait")
    return Client([addresses[port] for port in (7101, 7102, 7103)], addresses[7300])


def container(service, *filters):
    labels = [f"label=com.docker.compose.project={PROJECT}", f"label=com.docker.compose.service={service}"]
    return run("docker", "ps", "--all", "--quiet", *[f"--filter={one}" for one in (*labels, *filters)]).strip()


def wait_until_healthy(*services):
    for service in services:
        wait_for(lambda: container(service, "health=healthy"), f"{service} to be healthy", pause=0.5)


def compose(*arguments):
    return run("docker", "compose", *arguments)


def shell(script):
    return run("bash", "-ec", script, input="")


def documented(words, file="docker-compose.yml"):
    """The one block of commands with these words in the header comment of a compose file."""
    [commands] = [it for it in re.findall(r"(?:^#   .*\n)+", Path(file).read_text(), re.M) if words in it]
    return commands.replace("#   ", "").replace("deploy_", f"{PROJECT}_")


def wipe_volumes(*nodes):
    for node in nodes:
        shell(documented("deploy_lease-2").replace("lease-2", node))


def status():
    return attempt(*EXEC_IN_NODE, "leasehold", "status")


def wait_for_verdict_healthy():
    wait_for(lambda: status().returncode == 0, "a healthy cluster", pause=0.5)


def remedy(words, read=lambda: status().stderr):
    """Waits until a text has a command with these words. Returns it as a line for the shell."""
    found = wait_for(lambda: re.search(f"`(leasehold [^`]*{words}[^`]*)`", read()), f"the advice {words!r}", pause=0.5)
    return " ".join([*EXEC_IN_NODE, found[1]])


def mounted_keys(service: str) -> set[str]:
    """The names of the key files in all mounts of a container."""
    names, name = set(), container(service)
    for mount in json.loads(run("docker", "inspect", "--format={{json .Mounts}}", name)):
        archive = subprocess.check_output(["docker", "cp", f"{name}:{mount['Destination']}", "-"])
        with tarfile.open(fileobj=BytesIO(archive)) as files:
            names |= {Path(path).name for path in files.getnames() if path.endswith(".key")}
    return names


def copy_credentials() -> None:
    shell(documented("compose cp", TLS_FILE))


def http_get(url, headers=()):
    with build_opener(ProxyHandler({})).open(Request(url, headers=dict(headers)), timeout=30) as response:
        return response.read().decode()


class TestWithoutTls:
    """The first test needs a cold start, and the last one leaves the cluster in a grace period."""

    compose_file = "docker-compose.yml"

    def test_the_readme_steps_end_with_a_refused_stale_write(self):
        start, use = (block("../README.md", words, "sh") for words in ("docker compose up", "status late"))
        assert "leader" in run("bash", "-ec", start, cwd="..", input="")
        output = run("bash", "-c", start + use, cwd="..", input="")
        assert re.findall(r"^\d\d?$", output, re.M) == ["75", "73"], output

    def test_the_published_web_ui_shows_a_healthy_cluster(self, client, addresses):
        def is_healthy():
            with suppress(OSError):
                return json.loads(http_get(f"http://{addresses[7600]}/api/health", {"Leasehold-UI": "1"}))["verdict"] == "healthy"

        wait_for(is_healthy, "the web UI to show a healthy cluster", pause=0.5)
        assert "<title>" in http_get(f"http://{addresses[7600]}/")

    def test_a_lease_survives_compose_down_and_up(self, client):
        token = int(client.run("acquire", "compose/kept", "--ttl", "10m"))
        compose("down")
        assert not container("lease-1")
        compose("up", "--wait")
        assert client.attempt("acquire", "compose/kept").returncode == 75
        client.run("release", "compose/kept", "--token", token)

    def test_the_cluster_survives_a_killed_leader_and_a_disconnected_follower(self, client):
        acquire = lambda resource: int(client.run("acquire", resource, "--ttl", "10m"))
        put = ["data", "put", "compose/job", "owner"]
        first = acquire("compose/job")
        client.run(*put, "first", "--token", first)

        # `restart: unless-stopped` does not restart a container that Docker itself has killed.
        leader = client.leader_name()
        run("docker", "kill", "--signal", "KILL", container(leader))
        wait_for(lambda: client.leader_name() != leader, f"another leader than {leader}")
        second = acquire("compose/other")
        assert second > first
        run("docker", "start", container(leader))
        wait_until_healthy(leader)

        follower, network = max(set(NODES) - {client.leader_name()}), f"{PROJECT}_default"
        run("docker", "network", "disconnect", network, container(follower))
        assert acquire("compose/third") > second
        run("docker", "network", "connect", "--alias", follower, network, container(follower))
        wait_until_healthy(follower)

        client.run("release", "compose/job", "--token", first)
        client.run(*put, "next", "--token", acquire("compose/job"))
        assert client.attempt(*put, "late", "--token", first).returncode == 73
        assert client.run("data", "get", "compose/job", "owner").strip() == "next"

    def test_a_wiped_store_refuses_a_stale_writer_before_and_after_it_is_bound(self, client, addresses):
        late = int(client.run("acquire", "compose/emptied", "--ttl", "10m"))
        put = lambda token: client.attempt("data", "put", "compose/emptied", "owner", "me", "--token", token)
        compose("down")
        run("docker", "volume", "rm", f"{PROJECT}_store")
        compose("up", "--wait")
        for refused in put(late), client.attempt("status"):
            assert refused.returncode == 69 and "unbound" in refused.stderr, refused
        wait_for(
            lambda: "unbound" in http_get(f"http://{addresses[7600]}/api/health", {"Leasehold-UI": "1"}),
            "the web UI to report the store",
            pause=0.5,
        )
        client.run("data", "adopt", re.search(r"^cluster +(\S+)", client.attempt("status").stdout, re.M)[1])
        assert put(late).returncode == 73
        is_revoked = lambda: client.attempt("renew", "compose/emptied", "--token", late).returncode == 76
        wait_for(is_revoked, "the revocation of the refused lease", pause=0.5)
        client.run("release", "compose/emptied", "--token", late)
        client.run("lock", "compose/next", "--", client.binary, "data", "put", "compose/next", "owner", "me")

    def test_suggested_fixes_recover_from_node_loss_and_quorum_loss(self, client):
        wipe_volumes("lease-2")
        shell(remedy("cluster replace", lambda: compose("logs", "lease-2")))
        wait_for_verdict_healthy()
        client.run("cluster", "set", "claims_max", 54321)
        wipe_volumes("lease-1", "lease-3")
        backup, restore = remedy("cluster backup"), remedy("cluster restore")
        shell(backup)
        wipe_volumes("lease-2")
        shell(restore.replace("DURATION", SHORT_GRACE))
        shell(remedy("data adopt"))
        wait_for_verdict_healthy()
        assert "54321" in client.run("cluster", "set")

    def test_volume_loss_does_not_cause_two_concurrent_holders(self, client):
        client.run("lock", "compose/last", "--", client.binary, "data", "put", "compose/last", "owner", "me")
        compose("down")
        run("docker", "volume", "rm", *[f"{PROJECT}_{node}" for node in NODES])
        assert attempt("docker", "compose", "up", "--wait").returncode
        assert "--grace-period" in compose("logs", "init")
        run(*EXEC_IN_NODE, "leasehold", "cluster", "init", "--grace-period=10m", *[f"{node}:7100" for node in NODES])
        compose("up", "--wait")
        assert "GRACE_PERIOD" in attempt(*EXEC_IN_NODE, "leasehold", "--output=json", "acquire", "compose/job").stderr


class TestWithTls:
    compose_file = f"docker-compose.yml:{TLS_FILE}"

    @pytest.fixture(autouse=True)
    def credentials(self, client, monkeypatch):
        copy_credentials()
        for name, file in ("CA", "ca.pem"), ("CERT", "client.pem"), ("KEY", "client.key"):
            monkeypatch.setenv(f"LEASEHOLD_{name}", f"{Path.cwd()}/certs/{file}")

    def test_each_container_and_the_host_get_only_their_own_keys(self):
        assert {service: mounted_keys(service) for service in [*NODES, "store", "init"]} == {
            **{node: {"server.key", "peer.key", "client.key"} for node in NODES},
            "store": {"server.key", "store.key"},
            "init": {"client.key"},
        }
        assert {file.name for file in Path("certs").iterdir()} == {"ca.pem", "client.pem", "client.key"}
        assert Path("certs/client.key").stat().st_mode & 0o777 == 0o600

    def test_the_key_of_a_ca_cannot_be_copied(self, client, directory):
        for name in "ca", "peer-ca":
            done = client.attempt("certs", directory / "all", f"--copy={name}={directory}/copies")
            assert done.returncode == 2 and "server, peer or a --client" in done.stderr, done
        assert not list(directory.iterdir())

    def test_the_volume_with_the_cas_is_enough_to_keep_the_clients_working(self, client):
        compose("down")
        run("docker", "volume", "rm", *[f"{PROJECT}_{role}-certs" for role in ("node", "store", "client")])
        compose("up", "--wait")
        client.run("lock", "compose/kept", "--", client.binary, "data", "put", "compose/kept", "owner", "me")

    def test_new_cas_replace_all_copies(self, client):
        old = Path("certs/ca.pem").read_text()
        shell(documented("deploy_certs", TLS_FILE))
        copy_credentials()
        assert Path("certs/ca.pem").read_text() != old
        client.run("lock", "compose/renewed", "--", client.binary, "data", "put", "compose/renewed", "owner", "me")

    def test_tls_admits_only_clients_with_a_certificate(self, client):
        assert "without TLS" not in compose("exec", "-T", "lease-1", "leasehold", "status")
        assert attempt(
            client.binary, "--timeout", "2s", "acquire", "compose/tls", env={"LEASEHOLD_ENDPOINTS": ",".join(client.endpoints)}
        ).returncode, "acquired without a certificate"
        client.run("lock", "compose/tls", "--", client.binary, "data", "put", "compose/tls", "owner", "me")
        assert client.attempt("data", "put", "compose/tls", "owner", "forged", "--token", 1 << 62).returncode == 73
        client.run("lock", "compose/tls", "--", client.binary, "data", "put", "compose/tls", "owner", "next")

    def test_backups_restore_the_cluster_and_the_store(self, client):
        client.run("cluster", "set", "claims_max", 54321)
        client.run("lock", "compose/saved", "--", client.binary, "data", "put", "compose/saved", "owner", "me")
        # An earlier test has left a file with another mode.
        shell("rm -f ./*.backup")
        shell(documented("cluster backup"))
        assert {file.stat().st_mode & 0o777 for file in Path().glob("*.backup")} == {0o600}
        wipe_volumes(*NODES)
        shell(documented("cluster restore").replace("2m", SHORT_GRACE))
        shell(documented("data restore"))
        wait_for_verdict_healthy()
        assert "54321" in client.run("cluster", "set")
        assert client.run("data", "get", "compose/saved", "owner").strip() == "me"
