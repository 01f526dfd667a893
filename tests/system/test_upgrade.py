"""The upgrade from the previous release, by the steps of the changelog, while clients hold leases and write. Needs PostgreSQL.

The old binary is built from the git history.
"""

import json
import os
import re
import ssl
import subprocess
import sys
import threading
import urllib.request
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from testkit import LEASEHOLD as NEW
from testkit import ROOT, TIMEOUT, Cluster, Daemon, Process, attempt, run, wait_for

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import Server

LEASES = 5
STALE_TOKEN, UNAVAILABLE = 73, 69
ACCESS = """[[rule]]
principals = ["cn:operator"]
resources = [""]
may = ["admin", "inspect", "hold", "read", "write"]

[[rule]]
principals = ["cn:application"]
resources = ["jobs/"]
may = ["hold", "read", "write"]
"""
STORE_RULE = """
[[rule]]
principals = ["cn:store"]
resources = [""]
may = ["store"]
"""


@pytest.fixture(scope="module")
def old():
    """The binary of the previous release."""
    return Path(run(ROOT / "tests/build-previous-release").strip())


class SecureCluster(Cluster):
    """Three nodes and a store of the previous release, with TLS, access rules and `grant_keys`. The CLI runs as the operator."""

    def __init__(self, directory, old, engine):
        self.directory, self.binary, self.certs = directory, old, directory / "certs"
        run(old, "certs", self.certs, "--host=127.0.0.1", "--client=operator", "--client=application")
        self.nodes_access, self.store_access = directory / "nodes-access.toml", directory / "store-access.toml"
        for file in self.nodes_access, self.store_access:
            file.write_text(ACCESS)
        self.settings = self.protection(self.nodes_access) + self.tls("peer_tls", "peer", "peer-ca")
        self.nodes = [self.new_node(f"node-{number}").start(old) for number in (1, 2, 3)]
        settings = self.protection(self.store_access)
        if engine == "postgres":
            url = self.database_url = Server(directory, "database").create().start().url()
            run(old, "data", "install-sql", url)
            settings = f'engine = "postgres"\npostgres.url = "{url}"\npostgres.allow_unreplicated = true\n{settings}'
        self.stores = [Daemon(directory, "store", "store", settings).start(old)]
        self.endpoints, self.store, self.id = [node.address for node in self.nodes], self.stores[0].address, None
        self.id = self.rows("cluster", "--timeout", f"{TIMEOUT}s", "init", *self.endpoints)[0]["cluster_id"]
        self.wait_until_healthy()

    def tls(self, section, name, ca):
        return f'[{section}]\ncertificate = "{self.certs}/{name}.pem"\nkey = "{self.certs}/{name}.key"\nca = "{self.certs}/{ca}.pem"\n'

    def protection(self, access):
        return f'access = "{access}"\ngrant_keys = "{self.certs}/grant.keys"\n' + self.tls("tls", "server", "ca")

    def credentials(self, name):
        files = {"CA": "ca.pem", "CERT": f"{name}.pem", "KEY": f"{name}.key"}
        return {f"LEASEHOLD_{key}": str(self.certs / file) for key, file in files.items()}

    def environment(self, name="operator"):
        return super().environment() | self.credentials(name) | ({"LEASEHOLD_CLUSTER_ID": self.id} if self.id else {})

    def wait_until_healthy(self):
        wait_for(lambda: self.attempt("status").returncode == 0, "a healthy cluster", *self.processes)

    def call(self, node, method, **request):
        """Calls one node over HTTP/JSON."""
        tls = ssl.create_default_context(cafile=self.certs / "ca.pem")
        tls.load_cert_chain(self.certs / "operator.pem", self.certs / "operator.key")
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls))
        url, headers = f"https://{node.address}/leasehold.lease.v1.LeaseService/{method}", {"Content-Type": "application/json"}
        with opener.open(urllib.request.Request(url, json.dumps(request).encode(), headers), timeout=TIMEOUT) as response:
            return json.load(response)

    def assert_same_tokens(self, when):
        """Each node derives the token of a grant from its own state. So this fails if a node has skipped tokens alone."""
        token = self.run("acquire", "probe", "--ttl=1h", "--wait=1m", "--timeout=60s").strip()
        tokens = [self.call(node, "Get", resource="probe")["state"]["lease"]["token"] for node in self.nodes]
        assert tokens == [token] * 3, f"{when}: the nodes have different tokens for one lease"
        self.run("release", "probe", "--token", token)


def assert_same_revisions(cluster, when):
    """Compares two nodes whenever they report the same log index, because all three seldom do while clients write."""
    revisions, compared = defaultdict(dict), set()

    def have_all_been_compared():
        for name, node in cluster.status().items():
            at_index = revisions[node["applied_index"]]
            at_index[name] = node["revision"]
            assert len(set(at_index.values())) == 1, f"{when}: nodes have applied the same entries, but their revisions differ: {at_index}"
            if len(at_index) > 1:
                compared.update(at_index)
        return len(compared) == 3

    wait_for(have_all_been_compared, "each node to report the log index of another", *cluster.processes)


def uses_new_data(cluster):
    return any("the log uses it now" in node.process.log.read_text() for node in cluster.nodes)


def assert_downgrade_fails(node, old):
    node.stop()
    process = node.start(old).process
    wait_for(lambda: process.poll() is not None, "the old version to end")
    assert process.returncode and "only a newer version of leasehold reads" in process.output(), f"it must say why it ends:{process.last_lines()}"


def delete_grant_keys(daemon):
    daemon.config.write_text(re.sub(r"(?m)^grant_keys = .*\n", "", daemon.config.read_text()))


class Load:
    """An application with two writers, which append numbers to a value of each resource.

    One writer uses the leases that `leasehold lock` of the old version holds all the time, with the proofs of that version. The other
    acquires a new lease for each write. Both use the operator's version of the CLI.
    """

    def __init__(self, cluster):
        self.cluster, self.is_over, self.environment = cluster, threading.Event(), cluster.environment("application")
        # Each holder exits when its standard input is closed.
        script = 'echo "holding $LEASEHOLD_TOKEN $LEASEHOLD_PROOF"; cat'
        command = lambda resource: [cluster.binary, "--timeout=60s", "lock", resource, "--ttl=10s", "--", "sh", "-c", script]
        start = lambda name: Process(cluster.directory, name, command(f"jobs/{name}"), env=self.environment, stdin=subprocess.PIPE)
        self.holders = [start(f"kept-{number}") for number in range(LEASES)]
        grant = lambda holder: wait_for(lambda: re.search(r"holding (\d+) (\w+)\n", holder.output()), "a lease with a proof", holder).groups()
        self.grants = {f"jobs/{holder.name}": grant(holder) for holder in self.holders}
        self.acknowledged = {resource: [] for resource in [*self.grants, "jobs/short"]}
        self.rounds = {self.write_under_kept_leases: 0, self.write_under_new_lease: 0}
        self.tokens = [0]
        pool = ThreadPoolExecutor()
        self.writers = [pool.submit(self.repeat, write) for write in self.rounds]

    def attempt(self, *arguments):
        return attempt(self.cluster.binary, "--timeout=60s", *arguments, env=self.environment)

    def run(self, *arguments):
        return run(self.cluster.binary, "--timeout=60s", *arguments, env=self.environment)

    def repeat(self, write):
        while not self.is_over.is_set():
            write()
            self.rounds[write] += 1

    def append(self, resource, token, proof):
        """The sequence makes a retry safe, if the store stopped before its response."""
        number = len(self.acknowledged[resource]) + 1
        arguments = ["data", "append", resource, "log", f"{number},", "--token", token, "--sequence", number, *(["--proof", proof] if proof else [])]
        done = wait_for(lambda: (done := self.attempt(*arguments)).returncode != UNAVAILABLE and done, "the store", *self.holders)
        assert done.returncode == 0, f"a write to {resource} ended with {done.returncode}: {done.stderr}"
        self.acknowledged[resource].append(number)

    def write_under_kept_leases(self):
        for resource, grant in self.grants.items():
            self.append(resource, *grant)

    def write_under_new_lease(self):
        lease = json.loads(self.run("--output=json", "acquire", "jobs/short", "--ttl=5m", "--wait=1m"))
        assert lease["token"] > self.tokens[-1], f"token {lease['token']} came after {self.tokens[-1]}"
        self.tokens.append(lease["token"])
        self.append("jobs/short", lease["token"], lease.get("proof"))
        self.run("release", "jobs/short", "--token", lease["token"])

    def wait_for_writes(self):
        """Waits until each writer has begun and finished a round."""
        before = dict(self.rounds)

        def have_written():
            for writer in self.writers:
                if writer.done():
                    writer.result()
            return all(self.rounds[write] > count + 1 for write, count in before.items())

        wait_for(have_written, "more writes", *self.holders, *self.cluster.processes)

    def finish(self):
        self.is_over.set()
        for writer in self.writers:
            writer.result()
        for resource, numbers in self.acknowledged.items():
            assert self.run("data", "get", resource, "log").strip() == "".join(f"{number}," for number in numbers), resource
        for holder in self.holders:
            holder.stdin.close()
            holder.finish()


@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_the_steps_of_the_changelog_with_one_rollback_lose_no_lease_and_no_write(directory, old, engine, request):
    cluster = SecureCluster(directory, old, engine)
    load, (first, second, third), [store] = Load(cluster), cluster.nodes, cluster.stores
    request.addfinalizer(load.is_over.set)
    load.wait_for_writes()

    def restart(daemon, binary, **variables):
        daemon.stop()
        daemon.start(binary, **variables)
        wait_for(lambda: cluster.attempt("health", daemon.address).returncode == 0, f"{daemon.name} to serve", daemon.process)
        load.wait_for_writes()

    if engine == "postgres":
        run(NEW, "data", "install-sql", cluster.database_url)
        load.wait_for_writes()

    # 1. The stores without `grant_keys`
    refused = attempt(NEW, "store", "--config", store.config, "--check", env=cluster.environment())
    assert refused.returncode == 78 and "grant_keys" in refused.stderr
    delete_grant_keys(store)
    restart(store, old)

    # 2. The nodes
    for node, binary in [(first, NEW), (second, NEW), (first, old), (first, NEW), (third, NEW)]:
        assert not uses_new_data(cluster), "the log has new data although a node has the old version"
        cluster.wait_until_healthy()
        delete_grant_keys(node)
        restart(node, binary)
        # A leader of the new version skips tokens, but only after the last node is upgraded.
        wait_for(lambda: cluster.attempt("cluster", "transfer-leader", node.name).returncode == 0, f"{node.name} to lead", node.process)
        when = f"{node.name} leads with {binary.name}"
        cluster.assert_same_tokens(when)
        assert_same_revisions(cluster, when)
    wait_for(lambda: uses_new_data(cluster), "the log to use the new data")

    # 3. The access rule at the nodes
    digests = lambda: {node["access_digest"] for node in cluster.status().values()}
    before = digests()
    cluster.nodes_access.write_text(ACCESS + STORE_RULE)
    wait_for(lambda: len(now := digests()) == 1 and now != before, "the nodes to load the new rule")

    # 4. The stores' endpoints and credentials
    run(NEW, "certs", cluster.certs, "--client=store")
    variables = {"LEASEHOLD_ENDPOINTS": ",".join(cluster.endpoints)} | cluster.credentials("store")
    run(NEW, "store", "--config", store.config, "--check", env=os.environ | variables)

    # 5. The stores
    restart(store, NEW, **variables)
    cluster.store_access.write_text(ACCESS + STORE_RULE)
    cluster.wait_until_healthy()

    # 6. The clients
    cluster.binary = NEW
    load.wait_for_writes()
    cluster.wait_until_healthy()
    cluster.run("cluster", "transfer-leader", first.name)
    cluster.assert_same_tokens("all nodes have the new version")
    assert_same_revisions(cluster, "all nodes have the new version")
    for kind, token in ("late", load.tokens[1]), ("made-up", load.tokens[-1] * 2):
        assert load.attempt("data", "append", "jobs/short", "log", kind, "--token", token).returncode == STALE_TOKEN, f"a {kind} token"
    load.wait_for_writes()
    load.finish()
    # Otherwise the old version stops at the word `store`, before it reads the log.
    cluster.nodes_access.write_text(ACCESS)
    assert_downgrade_fails(first, old)


def test_a_store_that_is_upgraded_before_the_nodes_accepts_writes_after_the_last_node(directory, old):
    """The Helm chart upgrades all pods together."""
    cluster = SecureCluster(directory, old, "embedded")
    lease = cluster.rows("acquire", "job", "--ttl=1h")[0]
    put = lambda: cluster.attempt("data", "put", "job", "key", "value", "--token", lease["token"], "--proof", lease["proof"])
    assert put().returncode == 0
    for daemon in cluster.stores + cluster.nodes:
        if daemon is cluster.nodes[0]:
            assert (early := put()).returncode == UNAVAILABLE, early.stderr
        daemon.stop()
        delete_grant_keys(daemon)
        daemon.start(NEW, **(cluster.environment() if daemon in cluster.stores else {}))
        wait_for(lambda: cluster.attempt("health", daemon.address).returncode == 0, f"{daemon.name} to serve", daemon.process)
    cluster.wait_until_healthy()
    assert (late := put()).returncode == 0, late.stderr


def test_the_log_version_is_not_upgraded_while_a_member_is_down(directory, old):
    """The upgraded nodes have never learned the version of the third node."""
    cluster = SecureCluster(directory, old, "embedded")
    first, second, third = cluster.nodes
    for node in cluster.nodes:
        node.stop()
        delete_grant_keys(node)
    first.start(NEW)
    second.start(NEW)
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "20s")
    assert not uses_new_data(cluster), "the log has new data although a member that is down may have the old version"
    third.start(old)
    assert_same_revisions(cluster, "the old member is back")
    cluster.assert_same_tokens("the old member is back")


def test_a_new_cluster_starts_with_the_newest_version_and_refuses_an_old_node(directory, old):
    cluster = Cluster(directory, NEW)
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "10s")
    assert not uses_new_data(cluster), "the cluster was initialised with the old version, and has changed to the new one"
    node = cluster.new_node("node-4").start(old)
    is_refused = lambda: "runs an older version of leasehold" in cluster.attempt("cluster", "--timeout", "3s", "add", node.address).stderr
    wait_for(is_refused, "the refusal of the old node", node.process, timeout=60)
    assert_downgrade_fails(cluster.nodes[0], old)
