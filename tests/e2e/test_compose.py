#!/usr/bin/env python3
"""Takes the compose files of deploy/ up, uses the cluster, breaks it, uses it again, and takes it down.

    cargo build --release --features postgres
    deploy/build-image.sh
    tests/e2e/compose

Needs Docker Compose 2 or later, as a plugin or in target/tools. The test uses a copy of deploy/ in which only the published ports differ.
"""

import json
import os
import re
import shutil
import sys
import time
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import ProxyHandler, Request, build_opener

sys.path.append(str(Path(__file__).resolve().parents[1] / "testkit" / "python"))

from testkit import ROOT, Client, attempt, free_port, run, run_script, temporary_folder, wait_for

PROJECT = f"leasehold-test-{os.getpid()}"
NODES = ["lease-1", "lease-2", "lease-3"]
INSIDE = ["docker", "compose", "exec", "-T", "lease-1"]
# The tests leave long leases behind, which no program uses.
NO_GRACE = "1s --holders-stopped"


def copy_with_free_ports(deploy):
    """Returns a client for the new ports, and the URL of the page."""
    shutil.copytree(ROOT / "deploy", deploy)
    addresses = {port: f"127.0.0.1:{free_port()}" for port in (7101, 7102, 7103, 7300, 7600)}
    for file in deploy.glob("*.yml"):
        text = file.read_text()
        for port in (7300, 7600):
            text = text.replace(f'"127.0.0.1:{port}:', f'"{addresses[port]}:')
        for port in (7101, 7102, 7103):
            text = text.replace(f'"127.0.0.1:{port}', f'"{addresses[port]}')
        file.write_text(text)
    *endpoints, store, page = addresses.values()
    return Client(endpoints, store), f"http://{page}"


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


def documented(words):
    """The one block of commands with these words in the head of the compose file."""
    [block] = [it for it in re.findall(r"(?:^#   .*\n)+", Path("docker-compose.yml").read_text(), re.M) if words in it]
    return block.replace("#   ", "").replace("deploy_", f"{PROJECT}_")


def empty(*nodes):
    for node in nodes:
        shell(documented("deploy_lease-2").replace("lease-2", node))


def status():
    return attempt(*INSIDE, "leasehold", "status")


def wait_for_verdict_healthy():
    wait_for(lambda: status().returncode == 0, "a healthy cluster", pause=0.5)


def remedy(words, read=lambda: status().stderr):
    """Waits until a text has a command with these words. Returns it as a line for the shell."""
    found = wait_for(lambda: re.search(f"`(leasehold [^`]*{words}[^`]*)`", read()), f"the advice {words!r}", pause=0.5)
    return " ".join([*INSIDE, found[1]])


@contextmanager
def cleaned_up():
    try:
        yield
    except Exception:
        print(attempt("docker", "compose", "logs", "--tail", 30).stdout)
        raise
    finally:
        compose("down", "--volumes", "--timeout", 20)


def the_readme_leads_to_a_refused_late_write():
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "README.md").read_text(), re.S)
    [start], [use] = ([block for block in blocks if words in block] for words in ("docker compose up", "status late"))
    began = time.monotonic()
    assert "leader" in run("bash", "-ec", start, cwd="..", input="")
    seconds = time.monotonic() - began
    output = run("bash", "-c", start + use, cwd="..", input="")
    assert re.findall(r"^\d\d?$", output, re.M) == ["75", "73"], output
    print(f"the cluster served after {seconds:.1f} s, and refused the late write of the README")


def a_lease_survives_down_and_up(client):
    token = int(client.run("acquire", "compose/kept", "--ttl", "10m"))
    compose("down")
    assert not container("lease-1")
    compose("up", "--wait")
    assert client.attempt("acquire", "compose/kept").returncode == 75
    client.run("release", "compose/kept", "--token", token)
    print("a lease survived `down` and `up`")


def the_advice_of_the_log_and_of_status_repairs_a_lost_node_and_a_lost_majority(client):
    empty("lease-2")
    shell(remedy("cluster replace", lambda: compose("logs", "lease-2")))
    wait_for_verdict_healthy()
    client.run("cluster", "set", "claims_max", 54321)
    empty("lease-1", "lease-3")
    backup, restore = remedy("cluster backup"), remedy("cluster restore")
    shell(backup)
    empty("lease-2")
    shell(restore.replace("DURATION", NO_GRACE))
    shell(remedy("data adopt"))
    wait_for_verdict_healthy()
    assert "54321" in client.run("cluster", "set")
    print("the printed commands replaced an emptied node, and restored the cluster from its last node")


def lost_volumes_give_no_second_holder(client):
    client.run("lock", "compose/last", "--", client.binary, "data", "put", "compose/last", "owner", "me")
    compose("down")
    run("docker", "volume", "rm", *[f"{PROJECT}_{node}" for node in NODES])
    assert attempt("docker", "compose", "up", "--wait").returncode
    assert "--grace-period" in compose("logs", "init")
    run(*INSIDE, "leasehold", "cluster", "init", "--grace-period=10m", *[f"{node}:7100" for node in NODES])
    compose("up", "--wait")
    assert "GRACE_PERIOD" in attempt(*INSIDE, "leasehold", "--output=json", "acquire", "compose/job").stderr
    print("three emptied nodes made a new cluster only with a grace period")


def backups_restore_the_cluster_and_the_store(client):
    client.run("cluster", "set", "claims_max", 54321)
    shell(documented("cluster backup"))
    empty(*NODES)
    shell(documented("cluster restore").replace("2m", NO_GRACE))
    shell(documented("data restore"))
    wait_for_verdict_healthy()
    assert "54321" in client.run("cluster", "set")
    assert client.run("data", "get", "compose/tls", "owner").strip() == "me"
    print("the commands in the compose file backed up and restored the cluster and the store")


def an_emptied_store_refuses_a_late_writer_until_it_is_bound_and_afterwards(client, page):
    late = int(client.run("acquire", "compose/emptied", "--ttl", "10m"))
    put = lambda token: client.attempt("data", "put", "compose/emptied", "owner", "me", "--token", token)
    compose("down")
    run("docker", "volume", "rm", f"{PROJECT}_store")
    compose("up", "--wait")
    for refused in put(late), client.attempt("status"):
        assert refused.returncode == 69 and "unbound" in refused.stderr, refused
    wait_for(lambda: "unbound" in http_get(f"{page}/api/health", {"Leasehold-Page": "1"}), "the web UI to report the store", pause=0.5)
    client.run("data", "adopt", re.search(r"^cluster +(\S+)", client.attempt("status").stdout, re.M)[1])
    assert put(late).returncode == 73
    client.run("lock", "compose/next", "--", client.binary, "data", "put", "compose/next", "owner", "me")
    print("a store on an empty volume refused a late write, before and after `data adopt`")


def http_get(url, headers=()):
    with build_opener(ProxyHandler({})).open(Request(url, headers=dict(headers)), timeout=30) as response:
        return response.read().decode()


def the_published_page_shows_a_healthy_cluster(page):
    def is_healthy():
        with suppress(OSError):
            return json.loads(http_get(f"{page}/api/health", {"Leasehold-Page": "1"}))["verdict"] == "healthy"

    wait_for(is_healthy, "the page to show a healthy cluster", pause=0.5)
    assert "<title>" in http_get(f"{page}/")
    print("the page answered on its published port, and showed a healthy cluster")


def the_cluster_survives_a_killed_leader_and_a_disconnected_follower(client):
    acquire = lambda resource: int(client.run("acquire", resource, "--ttl", "10m"))
    put = ["data", "put", "compose/job", "owner"]
    first = acquire("compose/job")
    client.run(*put, "first", "--token", first)

    # `restart: unless-stopped` does not start a container again that the engine has killed.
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
    print("the cluster served without its leader and without a follower, and refused a stale write")


def tls_admits_only_clients_with_a_certificate(client, certs):
    compose("up", "--wait")
    assert "without TLS" not in compose("exec", "-T", "lease-1", "leasehold", "status")
    compose("cp", "lease-1:/certs", certs)
    assert client.attempt("--timeout", "2s", "acquire", "compose/tls").returncode, "acquired without a certificate"
    os.environ.update(LEASEHOLD_CA=f"{certs}/ca.pem", LEASEHOLD_CERT=f"{certs}/client.pem", LEASEHOLD_KEY=f"{certs}/client.key")
    client.run("data", "put", "compose/tls", "owner", "me", "--token", int(client.run("acquire", "compose/tls")))
    print("with TLS, the cluster served a client with a certificate, and refused one without")


def main():
    with temporary_folder() as folder:
        if (plugin := ROOT / "target" / "tools" / "bin" / "docker-compose").exists():
            (folder / "cli-plugins").mkdir()
            (folder / "cli-plugins" / plugin.name).symlink_to(plugin)
            os.environ["DOCKER_CONFIG"] = str(folder)
        client, page = copy_with_free_ports(folder / "deploy")
        os.chdir(folder / "deploy")
        os.environ["COMPOSE_PROJECT_NAME"] = PROJECT
        with cleaned_up():
            the_readme_leads_to_a_refused_late_write()
            the_published_page_shows_a_healthy_cluster(page)
            a_lease_survives_down_and_up(client)
            the_cluster_survives_a_killed_leader_and_a_disconnected_follower(client)
            an_emptied_store_refuses_a_late_writer_until_it_is_bound_and_afterwards(client, page)
            the_advice_of_the_log_and_of_status_repairs_a_lost_node_and_a_lost_majority(client)
            lost_volumes_give_no_second_holder(client)
        os.environ["COMPOSE_FILE"] = "docker-compose.yml:docker-compose.tls.yml"
        with cleaned_up():
            tls_admits_only_clients_with_a_certificate(client, folder / "certs")
            backups_restore_the_cluster_and_the_store(client)


run_script(main)
