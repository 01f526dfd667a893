"""A cluster with a relay in front of each node, and the runner's own client of it."""

import base64
import hashlib
import http.client
import json
import os
import shutil
import signal
import ssl
import threading
from contextlib import closing, suppress

import testkit
from relay import Relay
from testkit import Failure

# Seconds to wait for a state. This is shorter than the 30 s after which a leaked waiting claim expires.
WAIT_TIMEOUT = 20
BEARER_TOKEN = "a-token-for-the-tests"
RIVAL = "the-rival"
# Each message of a Connect stream starts with a byte of flags, and its length in four bytes.
ENVELOPE_BYTES = 5
# A worker has the four permissions that the group "orders" needs. It lacks one for each of the groups "a" to "d".
RULES = """
[[rule]]
principals = ["cn:operator"]
resources = [""]
may = ["admin", "force", "inspect", "hold", "read", "write"]
[[rule]]
principals = ["cn:store"]
resources = [""]
may = ["store"]
[[rule]]
principals = ["cn:worker", "bearer:ci"]
resources = ["allowed/"]
may = ["hold"]
[[rule]]
principals = ["cn:worker"]
resources = ["orders", "orders/workers/", "a/workers/", "b", "c", "c/workers/", "d", "d/workers/"]
may = ["hold"]
[[rule]]
principals = ["cn:worker"]
resources = ["orders", "orders/workers/", "a", "a/workers/", "b", "b/workers/", "c/workers/", "d"]
may = ["inspect"]
[[rule]]
principals = ["bearer:ci"]
resources = ["service/"]
may = ["hold", "inspect", "read", "write"]
"""
# The heartbeat interval is long, because many clusters share the machine.
TIMING = '[timing]\nheartbeat = "150ms"\nelection_min = "500ms"\nelection_max = "1s"\n'

# `free_port` is not thread-safe.
_ports = threading.Lock()


def free_port():
    with _ports:
        return testkit.free_port()


def wait_for(condition, description, timeout=WAIT_TIMEOUT):
    return testkit.wait_for(condition, description, timeout=timeout, pause=0.1)


def replace_file(path, text):
    """Writes the file atomically, because a server or a client may read it at any time."""
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def write_access(file, tokens):
    hashes = (hashlib.sha256(token.encode()).hexdigest() for token in tokens)
    replace_file(file, RULES + "".join(f'[[bearer]]\nname = "ci"\nsha256 = "{it}"\n' for it in hashes))


def lose_disk(daemon):
    daemon.stop(signal.SIGKILL)
    shutil.rmtree(daemon.data)
    daemon.data.mkdir(mode=0o700)


class Cluster:
    """Nodes that advertise the addresses of their relays. `nodes` and `relays` begin with the first leader."""

    def __init__(self, stack, directory, binary, size=1, is_secure=False, needs_certificate=False, settings="", has_store=False):
        directory.mkdir()
        self.directory, self.binary, self.certs, self.tls, self.options = directory, binary, directory / "certs", None, []
        tls = self._secure(needs_certificate) if is_secure else ""
        names = [f"node-{number}" for number in range(size)]
        files = {name: directory / f"{name}-access.toml" for name in [*names, "store"]}
        for file in files.values():
            write_access(file, [BEARER_TOKEN])
        security = {name: f'access = "{file}"\n{tls}' if is_secure else "" for name, file in files.items()}
        pairs = [self._start_node(stack, directory, name, security[name] + TIMING + settings) for name in names]
        self.addresses = [node.address for node, _ in pairs]
        self.store_daemon = self._start_store(stack, directory, security["store"]) if has_store else None
        self.store = self.store_daemon and self.store_daemon.address
        self.access = {address: file for address, file in zip([*self.addresses, self.store], files.values(), strict=True) if address}
        self.options += ["--store", self.store] if has_store else []
        leader = self._initialise("init", "--skip-wait")
        pairs.sort(key=lambda pair: pair[0].address != leader)
        self.nodes, self.relays = [node for node, _ in pairs], [relay for _, relay in pairs]

    def _initialise(self, *command):
        """Runs `cluster init` or `cluster restore`, without a grace period. Returns the leader's address."""
        single = ["--single"] if len(self.addresses) == 1 else []
        self.run("cluster", "--timeout", f"{testkit.TIMEOUT}s", *command, "--grace-period=0s", *single, *self.addresses)
        return wait_for(self.leader, "a leader", testkit.TIMEOUT)

    def _secure(self, needs_certificate):
        """Creates certificates. Returns the TLS settings of a server that uses them."""
        certs = self.certs
        testkit.run(self.binary, "certs", certs, "--client", "operator", "--client", "worker", "--client", "store")
        self.options = ["--ca", certs / "ca.pem", "--cert", certs / "operator.pem", "--key", certs / "operator.key"]
        self.tls = ssl.create_default_context(cafile=certs / "ca.pem")
        self.tls.load_cert_chain(certs / "operator.pem", certs / "operator.key")
        return (
            f'[tls]\nca = "{certs}/ca.pem"\nrequire_client_certificate = {json.dumps(needs_certificate)}\n'
            f'certificate = "{certs}/server.pem"\nkey = "{certs}/server.key"\n'
        )

    def accept_bearers(self, *tokens, refusing=None, servers=None):
        """Lists these bearer tokens at the `servers`, by default at all. Waits until they accept them, and refuse the token `refusing`."""
        servers = servers or list(self.access)
        for server in servers:
            write_access(self.access[server], tokens)

        def is_refused(server, token):
            method = "store.v1.StoreService/Status" if server == self.store else "lease.v1.ClusterService/Status"
            return self._post(server, method, {}, token).get("reason") == "NOT_AUTHENTICATED"

        for server in servers:
            wait_for(lambda: not any(is_refused(server, token) for token in tokens), "a server to accept a bearer token")
            wait_for(lambda: not refusing or is_refused(server, refusing), "a server to refuse a bearer token")

    def _start_node(self, stack, directory, name, settings):
        relay = stack.enter_context(closing(Relay()))
        with _ports:
            metrics_address = f"127.0.0.1:{testkit.free_port()}"
            node = testkit.Daemon(
                directory,
                name,
                "server",
                (
                    f'cluster_name = "test"\nname = "{name}"\npeer_listen = "127.0.0.1:{testkit.free_port()}"\n'
                    f'advertise_client_address = "{relay.address}"\nmetrics.listen = "{metrics_address}"\n{settings}'
                ),
            )
        relay.target, node.metrics_address = node.address, metrics_address
        stack.callback(node.start(self.binary).process.kill)
        return node, relay

    def _start_store(self, stack, directory, settings):
        """Returns a new store, which has no relay."""
        with _ports:
            store = testkit.Daemon(directory, "store", "store", settings)
        return self._run_store(stack, store)

    def _run_store(self, stack, store, **variables):
        files = {"CA": "ca.pem", "CERT": "store.pem", "KEY": "store.key"} if self.tls else {}
        variables |= {f"LEASEHOLD_{variable}": str(self.certs / name) for variable, name in files.items()}
        stack.callback(store.start(self.binary, LEASEHOLD_ENDPOINTS=",".join(self.addresses), **variables).process.kill)
        return store

    def restart_store(self, stack, **variables):
        """Afterwards, the store must ask the cluster which leases are live."""
        self.store_daemon.stop(signal.SIGKILL)
        self._run_store(stack, self.store_daemon, **variables)
        wait_for(lambda: "code" not in self._post(self.store, "store.v1.StoreService/Status", {}), "the store's restart")

    def restore(self, stack):
        """Replaces the cluster with a restored one at the same addresses. It has a new id and no leases, and grants at once."""
        backup, old = self.directory / "cluster.backup", self.id()
        backup.unlink(missing_ok=True)
        self.run("cluster", "backup", backup)
        for node in self.nodes:
            lose_disk(node)
        for node in self.nodes:
            stack.callback(node.start(self.binary).process.kill)
        self._initialise("restore", backup, "--holders-stopped")
        testkit.expect(self.id() != old, "the restored cluster has the id of the lost one")

    def restore_store(self, stack):
        """Replaces the store with a restored one at the same address. It has a new database id, and refuses all earlier tokens."""
        backup = self.directory / "store.backup"
        self.run("data", "backup", backup)
        lose_disk(self.store_daemon)
        self._run_store(stack, self.store_daemon)
        self.run("data", "--timeout", f"{testkit.TIMEOUT}s", "restore", backup)

    def id(self):
        return wait_for(lambda: self._post(self.addresses[0], "lease.v1.ClusterService/Status", {}).get("clusterId"), "the cluster's id")

    def run(self, *arguments):
        """Runs the CLI."""
        return testkit.run(self.binary, *self.options, "--endpoints", ",".join(self.addresses), *arguments)

    def role(self, address):
        """The node's role, such as "FOLLOWER". It is empty if the node does not respond."""
        return self._post(address, "lease.v1.ClusterService/Status", {}).get("role", "").removeprefix("NODE_ROLE_")

    def leader(self):
        """The address of the leader, or None."""
        for address in self.addresses:
            if self.role(address) == "LEADER":
                return address
        return None

    def call(self, method, refusals=(), **request):
        """Calls LeaseService bypassing the relays, until a node gives a definite response. Refusals other than `refusals` fail the test."""

        def attempt():
            for address in self.addresses:
                answer = self._post(address, f"lease.v1.LeaseService/{method}", request)
                if answer.get("code") not in ("unavailable", "unknown"):
                    return [answer]
            return None

        [answer] = wait_for(attempt, f"an answer to the runner's {method}")
        if "code" in answer and answer.get("reason") not in refusals:
            raise Failure(f"the runner's {method} {request} has failed: {answer}")
        return answer

    def call_store(self, method, refusals=(), **request):
        answer = self._post(self.store, f"store.v1.StoreService/{method}", request)
        if "code" in answer and answer.get("reason") not in refusals:
            raise Failure(f"the runner's {method} {request} has failed at the store: {answer}")
        return answer

    def usage(self, limit):
        """How much of this limit the first node uses."""
        with closing(self._connect(self.nodes[0].metrics_address, None)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        [usage] = [line.split()[-1] for line in lines if line.startswith(f'leasehold_limit_used{{limit="{limit}"}}')]
        return float(usage)

    def counter(self, resource):
        """The value of the resource's key `counter` in the store, or 0."""
        return int(self.value(resource, "counter") or 0)

    def value(self, resource, key):
        """The key's text in the store, or None."""
        entry = self.call_store("Get", resource=resource, key=key).get("entry")
        return entry and base64.b64decode(entry.get("value", "")).decode()

    def _connect(self, address, tls):
        if tls:
            return http.client.HTTPSConnection(address, timeout=testkit.TIMEOUT, context=tls)
        return http.client.HTTPConnection(address, timeout=testkit.TIMEOUT)

    def _post(self, address, method, request, bearer=None):
        tls, headers = self.tls, {"Content-Type": "application/json"}
        if bearer:
            tls, headers["Authorization"] = ssl.create_default_context(cafile=self.certs / "ca.pem"), f"Bearer {bearer}"
        with closing(self._connect(address, tls)) as connection, suppress(OSError, http.client.HTTPException):
            connection.request("POST", f"/leasehold.{method}", json.dumps(request).encode(), headers)
            return json.load(connection.getresponse())
        return {"code": "unavailable"}

    def watch(self, resource):
        """Returns a list that receives the kind of each later event of the resource, such as "QUEUED"."""
        kinds, connection = [], self._connect(self.addresses[0], self.tls)
        body, headers = json.dumps({"prefix": resource, "exact": True}).encode(), {"Content-Type": "application/connect+json"}
        connection.request("POST", "/leasehold.lease.v1.LeaseService/Watch", len(body).to_bytes(ENVELOPE_BYTES) + body, headers)
        stream = connection.getresponse()

        def receive():
            return json.loads(stream.read(int.from_bytes(stream.read(ENVELOPE_BYTES)[1:])))

        def follow():
            with closing(connection), suppress(OSError, ValueError, http.client.HTTPException):
                while True:
                    kinds.extend(event["kind"].removeprefix("EVENT_KIND_") for event in receive().get("events", []))

        if "error" in (first := receive()):
            raise Failure(f"the runner's watch of {resource!r} has failed: {first}")
        threading.Thread(target=follow, daemon=True).start()
        return kinds

    def acquire(self, resource, wait=0, refusals=(), ttl=3600, **fields):
        """Claims the resource, with durations in seconds. Returns the lease, or None after one of the `refusals`."""
        request_id = base64.b64encode(os.urandom(16)).decode()
        answer = self.call("Acquire", refusals, resource=resource, requestId=request_id, ttl=f"{ttl}s", wait=f"{wait}s", holder=RIVAL, **fields)
        return answer.get("lease")

    def release(self, lease):
        self.call("Cancel", requestId=lease["requestId"], workStopped=True)

    def get(self, resource):
        return self.call("Get", resource=resource)["state"]

    def token(self, resource):
        """The token of the resource's lease, or 0."""
        return int(self.get(resource).get("lease", {}).get("token", 0))

    def count(self, resource, field):
        """The resource's `holderCount`, `queueLength` or `lockDelayCount`."""
        return int(self.get(resource).get(field, 0))

    def queue(self, resource):
        """Describes each waiting claim as "rival", "connected" or "disconnected". The last two are claims of drivers."""
        claims = self.get(resource).get("queue", [])
        return ["rival" if it["holder"] == RIVAL else "disconnected" if it.get("isDisconnected") else "connected" for it in claims]

    def history(self):
        """The state of each lease in the cluster's history, by token."""
        claims = json.loads(self.run("--output", "json", "history", "--prefix", "", "--limit", 100))["claims"]
        return {int(claim["token"] or 0): claim["state"] for claim in claims}

    def tokens(self):
        """The token of each resource that is held."""
        tokens, page = {}, {"nextPageToken": ""}
        while "nextPageToken" in page:
            page = self.call("List", pageSize=1000, pageToken=page["nextPageToken"])
            held = (state for state in page.get("resources", []) if "lease" in state)
            tokens |= {state["resource"]: int(state["lease"]["token"]) for state in held}
        return tokens
