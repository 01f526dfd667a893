"""Who may use a web UI that other machines can reach: a viewer needs its key, or a bearer token that the nodes verify."""

import json
import re
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

from testkit import LEASEHOLD, TIMEOUT, Cluster, Daemon, Process, wait_for
from ui_cluster import ACCESS, OPERATOR, TENANT, SecureCluster, UiServer

ANONYMOUS_RULE = '[[rule]]\nprincipals = ["anonymous"]\nresources = [""]\nmay = ["inspect", "force"]\n'


def call(ui: UiServer, path: str, body: dict[str, str] | None = None, key: str = "1", bearer: str = "") -> tuple[int, dict]:
    headers = {"Origin": ui.origin, "Leasehold-UI": key, "Content-Type": "application/json"}
    if bearer:
        headers["Authorization"] = f"Bearer {bearer}"
    with closing(HTTPConnection("127.0.0.1", ui.port, timeout=TIMEOUT)) as connection:
        connection.request("POST" if body else "GET", f"/api/{path}", body and json.dumps(body), headers)
        response = connection.getresponse()
        return response.status, json.load(response)


def release_request(cluster: Cluster, resource: str) -> dict[str, str]:
    return {"resource": resource, "token": cluster.run("acquire", resource, "--ttl", "10m").split()[0], "reason": "a test"}


def assert_refused(ui: UiServer, release: dict[str, str], bearer: str, reason: str) -> None:
    """Neither a read nor a write is served, and the refusal says nothing about the servers."""
    for path, body in [("revoke", release), ("force-release", release), ("health", None), ("history?prefix=", None)]:
        status, answer = call(ui, path, body, bearer=bearer)
        assert (status, answer.get("reason")) == (401, reason), (path, answer)
        assert "127.0.0.1" not in json.dumps(answer)


def restart_without_access_file(cluster: SecureCluster, daemon: Daemon) -> None:
    daemon.stop()
    daemon.config.write_text(re.sub(r"(?m)^access = .*\n", "", daemon.config.read_text()))
    daemon.start(LEASEHOLD, **cluster.environment() | {"LEASEHOLD_BEARER_FILE": f"{cluster.directory}/store"})
    wait_for(lambda: cluster.attempt("status").returncode == 0, "a cluster that serves", *cluster.processes)


@pytest.fixture
def secure(directory: Path) -> SecureCluster:
    """A cluster that the test may change."""
    return SecureCluster(directory)


def test_a_plain_text_cluster_is_served_only_with_the_key_or_with_no_key(directory: Path) -> None:
    cluster = Cluster(directory, size=1)
    command = [LEASEHOLD, "ui", "--listen", "0.0.0.0:0"]
    ui, public = (UiServer(Process(directory, "ui", command + more, env=cluster.environment())) for more in ([], ["--no-key"]))
    release = release_request(cluster, "a")
    for bearer in ("", "made-up"):
        assert_refused(ui, release, bearer, "NO_KEY")
    assert call(ui, "force-release", release, key=ui.key) == (200, {})
    assert public.key == ""
    assert call(public, "force-release", release_request(cluster, "b")) == (200, {})


def test_a_token_replaces_the_key_only_while_every_node_checks_it(secure: SecureCluster) -> None:
    ui, release = secure.start_shared_ui(), release_request(secure, "a")
    assert call(ui, "force-release", release_request(secure, "b"), bearer=OPERATOR) == (200, {})
    assert call(ui, "health", bearer=TENANT)[1]["principal"] == "bearer:billing"
    for node in reversed(secure.nodes):
        restart_without_access_file(secure, node)
        for bearer in (TENANT, "made-up"):
            assert_refused(ui, release, bearer, "NO_KEY")
    assert_refused(ui, release, "", "NOT_AUTHENTICATED")
    assert call(ui, "force-release", release, key=ui.key) == (200, {})


def test_a_rule_for_anonymous_clients_applies_only_to_a_viewer_with_the_key(secure: SecureCluster) -> None:
    ui, release = secure.start_shared_ui(), release_request(secure, "a")
    (secure.directory / "access.toml").write_text(ACCESS + ANONYMOUS_RULE)
    other = release_request(secure, "b")
    wait_for(lambda: call(ui, "force-release", other, key=ui.key)[0] == 200, "the new rule")
    for bearer in ("", "made-up"):
        assert_refused(ui, release, bearer, "NOT_AUTHENTICATED")
    assert secure.is_held("a", release["token"])


def test_a_store_without_an_access_file_admits_no_viewer(secure: SecureCluster) -> None:
    restart_without_access_file(secure, secure.stores[0])
    ui, release = secure.start_shared_ui(), release_request(secure, "a")
    for bearer in ("", "made-up"):
        assert_refused(ui, release, bearer, "NOT_AUTHENTICATED")
    assert call(ui, "history?prefix=billing/", bearer=TENANT)[0] == 200
    assert call(ui, "history?prefix=", bearer=TENANT)[0] == 403


def test_only_a_viewer_who_was_verified_before_sees_an_outage(secure: SecureCluster) -> None:
    ui, release = secure.start_shared_ui(), release_request(secure, "a")
    assert call(ui, "health", bearer=OPERATOR)[0] == 200
    for node in secure.nodes:
        node.stop()
    # More tokens than the cache of viewers holds.
    for number in range(40):
        status, answer = call(ui, "health", bearer=f"made-up-{number}")
        assert (status, answer["reason"]) == (503, "NO_ANSWER")
    assert call(ui, "force-release", release, bearer=OPERATOR)[0] == 503
    assert call(ui, "health", bearer=OPERATOR)[1]["verdict"] == "down"


def test_a_removed_token_loses_the_web_ui(secure: SecureCluster) -> None:
    ui = secure.start_shared_ui()
    assert call(ui, "health", bearer=TENANT)[0] == 200
    (secure.directory / "access.toml").write_text(ACCESS[: ACCESS.rindex("[[bearer]]")].replace("bearer:billing", "bearer:oncall"))
    wait_for(lambda: call(ui, "health", bearer=TENANT)[0] == 401, "the refusal of the token")
