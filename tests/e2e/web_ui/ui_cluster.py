"""What the tests of the page share: a cluster with an access file, `leasehold ui`, and the base class of the tests."""

import base64
import hashlib
import json
import os
import re
import ssl
import unittest
from contextlib import closing
from http.client import HTTPSConnection
from urllib.parse import urlsplit

from testkit import LEASEHOLD, TIMEOUT, Client, Cluster, Daemon, Process, run, temporary_folder, wait_for

# A JavaScript number would round the tokens above this one.
TOKEN_FLOOR = 2**60
OPERATOR, TENANT = "secret-of-the-operator", "secret-of-the-tenant"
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

[[bearer]]
name = "oncall"
sha256 = "{hashlib.sha256(OPERATOR.encode()).hexdigest()}"

[[bearer]]
name = "billing"
sha256 = "{hashlib.sha256(TENANT.encode()).hexdigest()}"
"""


class GuardedCluster(Cluster):
    """Three nodes and a store with TLS and an access file. Commands run as `bearer:oncall`."""

    def __init__(self, folder, token_floor=TOKEN_FLOOR):
        (folder / "access.toml").write_text(ACCESS)
        (folder / "operator").write_text(OPERATOR)
        (folder / "tenant").write_text(TENANT)
        # A client sends a bearer token only over TLS.
        run(LEASEHOLD, "certs", folder, "--host", "127.0.0.1")
        self.folder = folder
        guarded = (f'access = "{folder}/access.toml"\n'
                   f'[tls]\ncertificate = "{folder}/server.pem"\nkey = "{folder}/server.key"\n')
        self.settings = guarded + TIMING
        self.nodes = [self.new_node(f"node-{number}").start(LEASEHOLD) for number in (1, 2, 3)]
        self.stores = [Daemon(folder, "store", "store", guarded).start(LEASEHOLD)]
        Client.__init__(self, [node.address for node in self.nodes], self.stores[0].address)
        above = ["--above", token_floor] if token_floor else []
        self.run("cluster", "--timeout", f"{TIMEOUT}s", "init", *above, *self.endpoints)
        wait_for(lambda: self.attempt("status").returncode == 0, "a cluster that serves", *self.processes)

    def environment(self):
        files = {"LEASEHOLD_CA": f"{self.folder}/ca.pem", "LEASEHOLD_BEARER_FILE": f"{self.folder}/operator"}
        return super().environment() | files

    def acquire(self, resource, holder, *options, ttl="10m"):
        """Returns the token."""
        return self.run("acquire", resource, "--holder", holder, "--ttl", ttl, *options).split()[0]

    def acquire_slots(self, resource, slots, holders):
        """Acquires one slot for each holder over one connection, which is cheaper than the CLI. Returns the tokens."""
        context = ssl.create_default_context(cafile=self.folder / "ca.pem")
        headers = {"Authorization": f"Bearer {OPERATOR}", "Content-Type": "application/json"}

        def send(request):
            connection.request("POST", "/leasehold.lease.v1.LeaseService/Acquire", json.dumps(request), headers)
            return json.load(connection.getresponse()).get("lease")

        def acquire(holder):
            request = {"resource": resource, "holder": holder, "kind": "LEASE_KIND_SLOT", "slots": slots, "ttl": "600s",
                       "requestId": base64.b64encode(os.urandom(16)).decode()}
            return wait_for(lambda: send(request), "a slot")["token"]

        with closing(HTTPSConnection(self.leader().address, context=context, timeout=TIMEOUT)) as connection:
            return list(map(acquire, holders))

    def is_held(self, resource, token):
        return token in self.attempt("get", resource).stdout

    def serve_page(self, *options):
        return Page(Process(self.folder, "ui", [LEASEHOLD, "ui", *options], env=self.environment()))

    def share_page(self, *options):
        """A page for other machines. It has no bearer token of its own."""
        command = ["env", "--unset=LEASEHOLD_BEARER_FILE", LEASEHOLD, "ui", "--listen", "0.0.0.0:0", *options]
        return Page(Process(self.folder, "ui", command, env=self.environment()))


class Page:
    """A process that serves the page, and the address that it has printed."""

    def __init__(self, process):
        self.process = process
        address = re.compile(r"(http://\S+/(#key=\w+)?)\s")
        self.url = wait_for(lambda: address.search(process.output()), "the address of the page", process)[1]
        parts = urlsplit(self.url)
        self.port, self.key = parts.port, parts.fragment.removeprefix("key=")
        self.origin = f"http://127.0.0.1:{self.port}"


class PageTest(unittest.TestCase):
    """Each class has its own folder and processes. All share one browser, because its start is slow."""

    browser = None

    @classmethod
    def setUpClass(cls):
        context = temporary_folder()
        cls.folder = context.__enter__()
        cls.addClassCleanup(context.__exit__, None, None, None)

    def setUp(self):
        self.browser.console()

    def tearDown(self):
        self.browser.command("/url", url="about:blank")
        self.assertEqual([line for line in self.browser.console() if "Uncaught" in line], [])

    def names(self):
        """The resources in the timeline."""
        return self.browser.run("return [...document.querySelectorAll('#rows code')].map(node => node.textContent)")

    def wait_for_names(self, *names):
        self.browser.wait(lambda: self.names() == list(names), f"the rows {names}")

    def wait_for_name(self, name):
        self.browser.wait(lambda: name in self.names(), f"the row {name}")

    def use_new_tab(self):
        self.addCleanup(self.browser.close_tab, self.browser.new_tab())


class ClusterTest(PageTest):
    """The tests of a class share a cluster and a page with the operator's rights."""

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        cls.cluster = GuardedCluster(cls.folder)
        cls.page = cls.cluster.serve_page()

    def show(self, resource):
        """Opens the page with the details of a held resource."""
        self.browser.open(f"{self.page.url}&prefix={resource}&resource={resource}")
        self.browser.wait(lambda: self.browser.texts("#panel .holder"), f"the holder of {resource}")
