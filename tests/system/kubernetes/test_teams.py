"""Follows docs/teams.md with three teams. The tests share one release, because an install takes a minute."""

import json
import os
import re
import shutil
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any
from urllib.request import urlopen

import pytest

from cluster import kubectl
from issuer import Issuer, decode, encode, sign
from release import HELD, Release, assert_fails
from testkit import Failure, attempt, expect, json_rows, run, wait_for

NOT_ALLOWED = 77
TEAMS = ["billing", "search", "billing-eu"]


class Teams:
    """A release with teams. Its commands run outside the pods, so they also work without the API server."""

    def __init__(self, release: Release) -> None:
        self.release, self.kubernetes = release, release.kubernetes
        release.install_securely()
        self.notes = release.shell(self.block("teams.enabled"))
        release.wait_until_healthy()
        self.operator = release.identity()
        work = b'#!/bin/busybox sh\nwhile :; do leasehold data append "$1" log "$LEASEHOLD_TOKEN "; busybox sleep 1; done'
        self.kubernetes.add_image("holder:1", {"usr/bin/leasehold": Path(shutil.which("leasehold")).read_bytes(), "app/work": work})

    def block(self, words: str) -> str:
        return self.release.block(words, "teams.md")

    def add(self, team: str) -> None:
        """Creates a namespace, whose user then follows the guide. That user has no permission in other namespaces."""
        kubectl("create", "namespace", team)
        kubectl("label", "namespace", team, "pod-security.kubernetes.io/enforce=restricted")
        kubectl("create", "rolebinding", "team", "-n", team, "--clusterrole=cluster-admin", f"--user={team}")
        kubectl("wait", "-n", team, "--for=create", "serviceaccount/default")
        self.shell_of(team, self.block("name: report}").replace("billing", team))

    def shell_of(self, team: str, script: str) -> str:
        return self.release.shell(f'set -o pipefail; kubectl() {{ command kubectl --as={team} "$@"; }}\n{script}')

    def token(self, team: str, audience: str | None = None) -> str:
        return kubectl("create", "token", "default", "-n", team, f"--audience={audience or f'leasehold.{self.release.namespace}.svc'}")

    def client(self, token: str) -> list[str]:
        file = self.release.directory / f"{uuid.uuid4()}.token"
        file.write_text(token)
        return self.release.client(self.operator[0], f"--bearer-file={file}")

    def attempt(self, token: str, command: str) -> CompletedProcess[str]:
        return attempt(*self.client(token), *command.split())

    def write(self, token: str, resource: str, value: str = "done") -> CompletedProcess[str]:
        client = self.client(token)
        return attempt(*client, "lock", resource, "--wait=1m", "--", *client, "data", "put", resource, "status", value)

    def as_operator(self, *arguments: str) -> CompletedProcess[str]:
        return attempt(*self.release.client(*self.operator, *arguments))

    def confirm(self, script: str) -> str:
        """Runs a script in a terminal, and answers yes."""
        keyboard, terminal = os.openpty()
        with open(keyboard, "wb", buffering=0) as keys, open(terminal) as stdin:
            keys.write(b"y\n")
            return run("bash", "-ec", script, stdin=stdin)

    def containers(self) -> dict[str, str]:
        """The id of the container of each node and store."""
        pods = self.release.get("pods") | self.release.get("pods", "store")
        return {name: pod["status"]["containerStatuses"][0]["containerID"].removeprefix("containerd://") for name, pod in pods.items()}

    def upgrade(self, script: str) -> str:
        """Runs `helm upgrade`. A new annotation makes the kubelet update the Secrets of a pod at once."""
        output = self.release.shell(script)
        kubectl("annotate", "pods", "--overwrite", *self.containers(), f"leasehold/test={uuid.uuid4()}")
        return output

    def servers(self) -> list[dict[str, Any]]:
        return [row for row in json_rows(self.as_operator("--output=json", "status").stdout) if row["kind"] != "cluster"]

    def wait_for_keys(self, issuer: str) -> None:
        """Waits until the last fetch of each server has succeeded."""
        has_keys = lambda server: any(it["name"] == issuer and it["age_ms"] is not None and not it["error"] for it in server.get("issuers", []))
        self.release.wait(lambda: sum(map(has_keys, self.servers())) == 4, f"the keys of {issuer} on all servers")

    def cause_fetch(self, token: str) -> None:
        """Makes the servers fetch the keys now, with a token whose key they lack. It has the claims of `token`."""
        key = self.release.directory / "foreign.key"
        if not key.exists():
            key.write_text(run("openssl", "genrsa"))
        foreign = sign(key, str(uuid.uuid4()), decode(token)[1])
        for command in "data get apps/search/report status", "get apps/search/report":
            assert_fails(self.attempt(foreign, f"--timeout=1s {command}"))


class Holder:
    """The guide's pod with another program, which appends its token to a log until it loses its lease."""

    def __init__(self, teams: Teams, name: str) -> None:
        self.teams, self.name, self.resource = teams, name, f"apps/search/{name}"
        pod = teams.block("name: report}").partition("/dev/stdin\n")[2].partition("kubectl wait")[0].replace("billing", "search")
        pod = pod.replace("name: report}", f"name: {name}}}").replace("leasehold:local", "holder:1").replace("OnFailure", "Never")
        teams.shell_of("search", re.sub(r"lock, .*\]", f"lock, {self.resource}, --ttl=30s, --, /app/work, {self.resource}]", pod))
        [self.first, *_] = teams.release.wait(self.log, "the holder's first write")

    def log(self) -> list[str]:
        return self.teams.as_operator("data", "get", self.resource, "log").stdout.split()

    def read(self, path: str) -> str:
        """A file in the pod. It is empty while the kubelet does not know the pod."""
        return attempt("kubectl", "exec", "-n", "search", self.name, "--", "busybox", "cat", path).stdout

    def check(self) -> None:
        """Waits for two more writes, because the first may have begun earlier. All writes must belong to the first lease."""
        count = len(self.teams.release.wait(self.log, "the store"))

        def has_written() -> bool:
            rival = self.teams.as_operator("acquire", self.resource, "--ttl=1s")
            expect(rival.returncode != 0, "the holder has lost its lease")
            return rival.returncode == HELD and len(self.log()) >= count + 2

        self.teams.release.wait(has_written, "the holder's next writes")
        expect(set(self.log()) == {self.first}, "the holder has written under another lease")


@contextmanager
def holding(teams: Teams, name: str) -> Iterator[Holder]:
    try:
        yield Holder(teams, name)
    finally:
        print(attempt("kubectl", "logs", "-n", "search", name).stdout)
        kubectl("delete", "pod", "-n", "search", name, "--now", "--wait=false", "--ignore-not-found")


@pytest.fixture(scope="module")
def teams(shared_release: Release) -> Iterator[Teams]:
    teams = Teams(shared_release)
    for team in TEAMS:
        teams.add(team)
    yield teams
    kubectl("delete", "namespace", *TEAMS, "--wait=false", "--ignore-not-found")


def test_each_of_three_teams_reaches_only_its_own_prefix(teams):
    for team, other in zip(TEAMS, TEAMS[1:] + TEAMS[:1], strict=True):
        token, own, foreign = teams.token(team), f"apps/{team}/report", f"apps/{other}/report"
        assert teams.attempt(token, f"data get {own} status").stdout.strip() == "done", f"the pod of {team} has not written"
        assert teams.attempt(token, f"list apps/{team}/").returncode == 0
        for command in [
            f"acquire {foreign}",
            f"get {foreign}",
            f"list apps/{other}/",
            f"watch apps/{other}/",
            f"history {foreign}",
            f"data get {foreign} status",
            f"data list {foreign}",
            f"data put {foreign} status forged --token=1",
            f"data usage apps/{other}/",
            "acquire jobs/report",
            "cluster backup -",
        ]:
            done = teams.attempt(token, command)
            assert done.returncode == NOT_ALLOWED, f"{team}: {command}: {done.stdout}{done.stderr}"


def test_teams_may_read_only_the_ca_and_the_servers_have_no_role(teams):
    namespace = teams.release.namespace
    may = lambda user, request: attempt("kubectl", "auth", "can-i", f"--as={user}", *request.split()).stdout.strip()
    for user in "billing", "system:serviceaccount:billing:default", f"system:serviceaccount:{namespace}:leasehold-server":
        assert may(user, "get configmap/leasehold-ca") == "yes"
        for request in "get secret/leasehold-ca", "get secret/leasehold-operator", "list configmaps", "update configmap/leasehold-ca", "create pods":
            assert may(user, request) == "no", f"{user} may {request}"


def test_the_notes_publish_the_ca_and_one_loop_updates_all_its_copies(teams):
    copies = lambda: [kubectl("get", "configmap", "leasehold-ca", "-n", it, r"--output=jsonpath={.data.ca\.crt}") for it in TEAMS]
    ca = teams.release.directory / "certs" / "ca.pem"
    kubectl("delete", "configmap", "leasehold-ca")
    teams.release.shell(re.search("kubectl get secret .*", teams.notes)[0])
    assert kubectl("get", "configmap", "leasehold-ca", r"--output=jsonpath={.data.ca\.crt}") == ca.read_text()
    run("leasehold", "certs", teams.release.directory / "next")
    ca.write_text(ca.read_text() + (teams.release.directory / "next" / "ca.pem").read_text())
    teams.release.run_block("kubectl replace")
    assert copies() == [ca.read_text()] * 3


def test_tokens_for_other_services_and_unsigned_tokens_are_refused(teams):
    valid = teams.token("search")
    header, claims = decode(valid)
    with holding(teams, "mounted") as holder:
        mounted = holder.read("/var/run/secrets/kubernetes.io/serviceaccount/token")
    assert decode(mounted)[1]["sub"] == claims["sub"]
    refused = {
        "another audience": teams.token("search", "leasehold.other.svc"),
        "the default token of a pod": mounted,
        "no signature": f"{encode(header | {'alg': 'none'})}.{encode(claims)}.",
        "another token's signature": f"{valid.rpartition('.')[0]}.{teams.token('billing').rpartition('.')[2]}",
    }
    for command in "list apps/search/", "data get apps/search/report status":
        assert teams.attempt(valid, command).returncode == 0
        for kind, token in refused.items():
            done = teams.attempt(token, f"--output=json {command}")
            assert "NOT_AUTHENTICATED" in done.stdout + done.stderr, f"{kind}: {command}: {done.stdout}{done.stderr}"


def test_a_quota_applies_without_a_restart_and_only_to_its_team(teams):
    containers, search, billing = teams.containers(), teams.token("search"), teams.token("billing")
    assert teams.write(search, "apps/search/before", "x" * 2000).returncode == 0
    assert "apps/billing/" in teams.upgrade(teams.block("quotas.").replace("500MiB", "3KiB"))
    quotas = lambda: {it["prefix"]: it["quota_bytes"] for it in json.loads(teams.release.run("--output=json", "data", "usage", "apps/"))["prefixes"]}
    teams.release.wait(lambda: quotas() == {"apps/billing/": 2 << 30, "apps/billing-eu/": 3 << 10, "apps/search/": 3 << 10}, "the new quotas")
    assert_fails(teams.write(search, "apps/search/after", "x" * 2000), "quota")
    assert teams.write(billing, "apps/billing/after", "x" * 4000).returncode == 0
    teams.upgrade(teams.block("quotas."))
    teams.release.wait(lambda: teams.write(search, "apps/search/after", "x" * 2000).returncode == 0, "the larger quota")
    assert teams.containers() == containers, "a server was restarted"


def test_people_get_the_prefixes_of_their_groups_without_a_restart_of_the_servers(teams):
    containers, release = teams.containers(), teams.release
    assert not release.get("services", "ui"), "other pods reach a web UI with the operator's certificate"
    with Issuer(release.directory / "issuer") as issuer:
        script, count = re.subn(r"url=https://[\w.]+", f"url={issuer.url}", teams.block("teams.oidc"))
        assert count == 1
        teams.upgrade(f"{script.rstrip()} --set-file teams.oidc.ca={issuer.ca}")
        teams.wait_for_keys("oidc")
        member, operator = issuer.token("ann", "staff", "team-billing"), issuer.token("bob", "platform")
        assert teams.write(member, "apps/billing/manual").returncode == 0
        assert teams.write(member, "apps/search/manual").returncode == NOT_ALLOWED
        assert teams.write(issuer.token("eve", "staff"), "apps/billing/manual").returncode == NOT_ALLOWED
        assert "jwt:oidc:ann" in teams.attempt(operator, "history apps/billing/manual").stdout

        def web_ui() -> str | None:
            with suppress(OSError):
                return urlopen(f"http://{release.address('leasehold-ui', 7600)}", timeout=5).read().decode()

        wait_for(web_ui, "the web UI behind its Service", pause=1)
        assert teams.containers() == containers, "a server was restarted"
        teams.upgrade("helm upgrade leasehold deploy/helm/leasehold --reset-then-reuse-values --set teams.oidc=null")
        release.wait(lambda: teams.attempt(member, "--timeout=2s list apps/billing/").returncode == NOT_ALLOWED, "the removal of the issuer")


def test_the_operator_traces_a_team_and_revokes_only_its_leases(teams):
    teams.add("gone")
    tokens = {team: teams.token(team) for team in ("gone", "search")}
    acquire = lambda team, name: run(*teams.client(tokens[team]), "acquire", f"apps/{team}/{name}", "--ttl=5m").strip()
    is_revoked = lambda resource: "revoked" in teams.release.run("get", resource)
    # The commands would wait for the end of the leases, which no holder releases.
    block = lambda words: teams.block(words).replace("billing", "gone").replace("--reason", "--no-wait --reason")
    acquire("search", "stays")
    acquire("gone", "first")
    output = teams.confirm(block("--principal"))
    assert all(words in output for words in ("apps/gone/report", "jwt:k8s:system:serviceaccount:gone:default")), output
    assert "apps/search/" not in output and is_revoked("apps/gone/first"), output
    acquire("gone", "second")
    teams.confirm(block("revoke --prefix"))
    assert is_revoked("apps/gone/second") and not is_revoked("apps/search/stays")


# The faults come last, because the kubelet needs up to a minute after an outage to see a changed Secret.


def test_a_holder_goes_on_writing_while_its_token_and_the_signing_key_rotate(teams):
    kubernetes, old_token = teams.kubernetes, teams.token("search")
    old_key, new_key = (kubernetes.directory / "sa.key").read_text(), run("openssl", "genrsa")
    key_id = lambda token: token and decode(token)[0]["kid"]
    with holding(teams, "rotation") as holder:
        assert key_id(holder.read("/identity/token")) == key_id(old_token)
        with kubernetes.stopped("kube-apiserver"):
            kubernetes.set_signing_keys(new_key, old_key)
        new_token = teams.token("search")
        assert key_id(new_token) != key_id(old_token), "the API server still signs with the old key"
        # A new kubelet replaces the tokens of all pods. A running one would wait for at least eight minutes.
        with kubernetes.stopped("kubelet"):
            pass
        teams.release.wait(lambda: key_id(holder.read("/identity/token")) == key_id(new_token), "the holder's new token")
        holder.check()
        teams.release.wait_until_healthy()
        for token in old_token, new_token:
            teams.release.wait(lambda: teams.write(token, "apps/search/both").returncode == 0, "a write with each key")

        with kubernetes.stopped("kube-apiserver"):
            kubernetes.set_signing_keys(new_key)

        def refuses_old_token() -> bool:
            teams.cause_fetch(new_token)
            commands = ["list apps/search/", "data get apps/search/report status"]
            answers = [teams.attempt(old_token, f"--output=json --timeout=2s {command}") for command in commands]
            return all(it.returncode and "BEARER_UNVERIFIED" in it.stdout + it.stderr for it in answers)

        teams.release.wait(refuses_old_token, "the servers to drop the old key")
        assert teams.write(new_token, "apps/search/both").returncode == 0
        holder.check()
    teams.wait_for_keys("k8s")


def test_an_outage_of_the_api_server_ends_no_lease_even_if_servers_restart(teams):
    token, containers = teams.token("search"), teams.containers()
    with holding(teams, "outage") as holder:
        [leader] = teams.release.wait(lambda: [node for node in teams.release.nodes() if node.get("role") == "leader"], "a leader")
        with teams.kubernetes.stopped("kube-apiserver"):
            with pytest.raises(Failure, match="refused"):
                kubectl("get", "--raw=/readyz")
            for pod in leader["name"], "leasehold-store-0":
                run("ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL", containers[pod])

            # A server fetches the keys when it starts. It can then only have them from its disk.
            uses_saved_keys = lambda server: any(it["error"] and it["age_ms"] is not None for it in server.get("issuers", []))
            restarted = lambda: [it for it in teams.servers() if it["kind"] == "store" or it["name"] == leader["name"]]
            teams.release.wait(lambda: sum(map(uses_saved_keys, restarted())) == 2, "the restarted node and store")
            status = teams.release.wait(lambda: (done := teams.as_operator("status")).returncode == 0 and done.stdout, "a healthy cluster")
            assert "cannot fetch the keys of the issuer k8s, and uses those from" in " ".join(status.split()), status
            holder.check()
            assert teams.write(token, "apps/search/new").returncode == 0, "a team cannot acquire and write"
        teams.wait_for_keys("k8s")
        holder.check()
    changed = lambda: {pod for pod, container in teams.containers().items() if container != containers[pod]}
    teams.release.wait(lambda: changed() == {leader["name"], "leasehold-store-0"}, "the kubelet to report both restarts")
