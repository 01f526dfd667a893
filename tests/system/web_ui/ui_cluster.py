"""A cluster with TLS and an access file, and `leasehold ui` in front of it."""

import base64
import hashlib
import json
import os
import re
import ssl
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPSConnection
from urllib.parse import urlsplit

from testkit import LEASEHOLD, TIMEOUT, Client, Cluster, Daemon, Process, run, wait_for

# A JavaScript number would round the tokens above this one.
TOKEN_FLOOR = 2**60
BATCH_ITEMS = 1000
OPERATOR, TENANT, STORE = "secret-of-the-operator", "secret-of-the-tenant", "secret-of-the-store"
# With the default timing, a busy machine would cause elections in the middle of a test.
TIMING = '[timing]\nheartbeat = "200ms"\nelection_min = "1s"\nelection_max = "1500ms"\n'
ACCESS = f"""
[[rule]]
principals = ["bearer:oncall"]
resources = [""]
may = ["admin", "force", "inspect", "hold", "read", "write"]

[[rule]]
principals = ["bearer:billing"]
resources = ["billing/"]
may = ["inspect"]

[[rule]]
principals = ["bearer:store"]
resources = [""]
may = ["store"]

[[bearer]]
name = "store"
sha256 = "{hashlib.sha256(STORE.encode()).hexdigest()}"

[[bearer]]
name = "oncall"
sha256 = "{hashlib.sha256(OPERATOR.encode()).hexdigest()}"

[[bearer]]
name = "billing"
sha256 = "{hashlib.sha256(TENANT.encode()).hexdigest()}"
"""


def acquire_request(resource, holder):
    return {"resource": resource, "holder": holder, "ttl": "3600s", "requestId": base64.b64encode(os.urandom(16)).decode()}


class SecureCluster(Cluster):
    """Three nodes and a store with TLS and an access file. Commands run as `bearer:oncall`."""

    def __init__(self, directory, token_floor=TOKEN_FLOOR, access=ACCESS):
        (directory / "access.toml").write_text(access)
        (directory / "operator").write_text(OPERATOR)
        (directory / "tenant").write_text(TENANT)
        (directory / "store").write_text(STORE)
        # A client sends a bearer token only over TLS.
        run(LEASEHOLD, "certs", directory, "--host", "127.0.0.1")
        self.directory, self.tls = directory, ssl.create_default_context(cafile=directory / "ca.pem")
        guarded = f'access = "{directory}/access.toml"\n[tls]\ncertificate = "{directory}/server.pem"\nkey = "{directory}/server.key"\n'
        self.settings = guarded + TIMING
        self.nodes = [self.new_node(f"node-{number}").start(LEASEHOLD) for number in (1, 2, 3)]
        self.stores = [Daemon(directory, "store", "store", guarded)]
        Client.__init__(self, [node.address for node in self.nodes], self.stores[0].address)
        self.stores[0].start(LEASEHOLD, **self.environment() | {"LEASEHOLD_BEARER_FILE": f"{directory}/store"})
        above = ["--above", token_floor] if token_floor else []
        self.run("cluster", "--timeout", f"{TIMEOUT}s", "init", "--skip-wait", *above, *self.endpoints)
        wait_for(lambda: self.attempt("status").returncode == 0, "a cluster that serves", *self.processes)

    def environment(self):
        files = {"LEASEHOLD_CA": f"{self.directory}/ca.pem", "LEASEHOLD_BEARER_FILE": f"{self.directory}/operator"}
        return super().environment() | files

    def acquire(self, resource, holder, *options, ttl="10m"):
        """Returns the token."""
        return self.run("acquire", resource, "--holder", holder, "--ttl", ttl, *options).split()[0]

    def acquire_slots(self, resource, slots, holders):
        """Acquires one slot for each holder over one connection, which is cheaper than the CLI. Returns the tokens."""
        headers = {"Authorization": f"Bearer {OPERATOR}", "Content-Type": "application/json"}

        def send(request):
            connection.request("POST", "/leasehold.lease.v1.LeaseService/Acquire", json.dumps(request), headers)
            return json.load(connection.getresponse()).get("lease")

        def acquire(holder):
            request = {
                "resource": resource,
                "holder": holder,
                "kind": "LEASE_KIND_SLOT",
                "slots": slots,
                "ttl": "600s",
                "requestId": base64.b64encode(os.urandom(16)).decode(),
            }
            return wait_for(lambda: send(request), "a slot")["token"]

        with closing(HTTPSConnection(self.leader().address, context=self.tls, timeout=TIMEOUT)) as connection:
            return list(map(acquire, holders))

    def send_call(self, address, method, request):
        """Sends a call of the lease service as JSON. Returns the connection, which has the response."""
        connection = HTTPSConnection(address, context=self.tls, timeout=TIMEOUT)
        headers = {"Authorization": f"Bearer {OPERATOR}", "Content-Type": "application/json"}
        connection.request("POST", f"/leasehold.lease.v1.LeaseService/{method}", json.dumps(request), headers)
        return connection

    def acquire_many(self, resources):
        """Acquires the resources with a few Batch calls."""
        requests = [acquire_request(resource, "worker") for resource in resources]

        def send_batch():
            """Keeps the failed requests for a retry. Returns whether all are done."""
            batch = requests[:BATCH_ITEMS]
            with closing(self.send_call(self.leader().address, "Batch", {"acquires": batch})) as connection:
                results = json.load(connection.getresponse()).get("acquires")
            if results:
                requests[:BATCH_ITEMS] = [request for request, result in zip(batch, results, strict=True) if "failed" in result]
            return not requests

        wait_for(send_batch, "all leases", *self.processes)

    @contextmanager
    def waiting_for(self, resources):
        """Queues one claim for each resource. The calls stay open, because the node then keeps the claims alive."""
        address = self.leader().address
        with ExitStack() as stack:
            for resource in resources:
                stack.enter_context(closing(self.send_call(address, "Acquire", acquire_request(resource, "next") | {"wait": "3600s"})))
            yield

    def is_held(self, resource, token):
        return token in self.attempt("get", resource).stdout

    def start_ui(self, *options):
        return UiServer(Process(self.directory, "ui", [LEASEHOLD, "ui", *options], env=self.environment()))

    def start_shared_ui(self, *options):
        """A web UI for other machines. It has no bearer token of its own."""
        command = ["env", "--unset=LEASEHOLD_BEARER_FILE", LEASEHOLD, "ui", "--listen", "0.0.0.0:0", *options]
        return UiServer(Process(self.directory, "ui", command, env=self.environment()))


class UiServer:
    """A process that serves the web UI, and the address that it has printed."""

    def __init__(self, process):
        self.process = process
        address = re.compile(r"(http://\S+/(#key=\w+)?)\s")
        self.url = wait_for(lambda: address.search(process.output()), "the address of the web UI", process)[1]
        parts = urlsplit(self.url)
        self.port, self.key = parts.port, parts.fragment.removeprefix("key=")
        self.origin = f"http://127.0.0.1:{self.port}"
