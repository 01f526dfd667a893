"""The servers and the clients on which the rows of one interface run. Each part starts when a row first needs it."""

import itertools
import os
import statistics
import time
from contextlib import contextmanager
from functools import cache, cached_property

from applications import Application

from clusters import post
from driver import Driver
from servers import Server, install
from testkit import TIMEOUT, Cluster, Daemon, free_port, run, wait_for

LEASE_SERVICE = "/leasehold.lease.v1.LeaseService"


class SecureCluster(Cluster):
    def __init__(self, directory, binary):
        self.certs = certs = directory / "certs"
        run(binary, "certs", certs)
        super().__init__(directory, binary, f'[tls]\nca = "{certs}/ca.pem"\ncertificate = "{certs}/server.pem"\nkey = "{certs}/server.key"\n')

    def environment(self):
        files = {"CA": "ca.pem", "CERT": "client.pem", "KEY": "client.key"}
        return super().environment() | {f"LEASEHOLD_{name}": str(self.certs / file) for name, file in files.items()}


class Lab:
    """`command` starts the conformance driver of the library. `sync_log` is the file in which `latency` lists the fsyncs."""

    def __init__(self, stack, cluster, interface, command, sync_log):
        self.stack, self.cluster, self.interface, self.command, self.sync_log = stack, cluster, interface, command, sync_log
        self.directory = cluster.directory
        self.numbers, self.last_try = itertools.count(), None
        # `once(prepare, ...)` calls `prepare(lab, ...)` the first time, and then returns the same result.
        self.store, self.client, self.once = (
            cache(self.new_store),
            cache(self.new_client),
            cache(lambda prepare, *arguments: prepare(self, *arguments)),
        )

    def name(self):
        """A name that nothing has used yet."""
        return f"r{next(self.numbers):05}"

    @contextmanager
    def timed(self):
        """Records the start and the end of the block, and its fsyncs."""
        with open(self.sync_log) as log:
            log.seek(0, os.SEEK_END)
            began = time.monotonic()
            yield
            self.last_try = began, time.monotonic(), log.readlines()

    def measure(self, row, packet_delay):
        """Makes one try. Returns its seconds, and the fsyncs of the row's store or else the median of the nodes."""
        # The store starts before the row runs, because it refuses the leases that are older than its adoption.
        owners = [self.store(row.engine).files] if row.engine else [node.data for node in self.cluster.nodes]
        self.last_try = None
        row.run(self)
        began, ended, lines = self.last_try
        # A call cannot wait for an fsync that begins before its request arrives, or after its response has left.
        # Nor does it wait for the store's commit marker.
        fsyncs = [line.rstrip().split(" ", 1) for line in lines if line.endswith("\n") and "commit-marker" not in line]
        paths = [path for at, path in fsyncs if began + packet_delay < float(at) < ended - packet_delay]
        return ended - began, statistics.median(sum(path.startswith(str(owner)) for path in paths) for owner in owners)

    @cached_property
    def postgres(self):
        server = Server(self.directory, "postgres", fsync=True)
        server.port = free_port()
        install(server.create().start("listen_addresses=127.0.0.1", "autovacuum=off").url())
        server.sql("create role app login superuser")
        return server

    def new_store(self, engine, is_bound=True):
        """A store, whose `files` is the directory of its fsyncs."""
        settings, name = "", self.name()
        if engine == "PostgreSQL":
            self.postgres.sql(f"create database {name}")
            install(self.postgres.url(database=name))
            url = f"postgresql://postgres@127.0.0.1:{self.postgres.port}/{name}?sslmode=disable"
            settings = f'engine = "postgres"\npostgres.url = "{url}"\npostgres.allow_unreplicated = true\n'
        store = Daemon(self.directory, f"store-{name}", "store", settings).start(self.cluster.binary, **self.cluster.environment())
        store.files = self.postgres.data / "pg_wal" if settings else store.data
        wait_for(lambda: "listening" in store.process.output(), "a store that listens", store.process)
        if is_bound:
            self.cluster.run("--store", store.address, "data", "adopt", "--replaces=none", self.cluster_id)
        return store

    @cached_property
    def cluster_id(self):
        return self.cluster.rows("status")[-1]["cluster_id"]

    def new_client(self, engine=None, role="main", endpoints=None):
        """A driver. `client` takes the same arguments, and returns the same driver for them each time."""
        variables = {name.removeprefix("LEASEHOLD_"): value for name, value in self.cluster.environment().items() if name.startswith("LEASEHOLD_")}
        variables |= {"STORE": self.store(engine).address} if engine else {}
        variables |= {"ENDPOINTS": ",".join(endpoints)} if endpoints else {}
        return Driver(self.stack, self.directory, f"{role}-{self.name()}", self.command, variables, [])

    def application(self, variant):
        """A program that uses the library with a PostgreSQL driver."""
        return Application(self.cluster, variant, self.postgres.port)

    def endpoints_with_leader_at(self, position):
        leader = self.cluster.leader().address
        endpoints = [address for address in self.cluster.endpoints if address != leader]
        endpoints.insert(position, leader)
        return endpoints

    def wait_for_waiter(self, resource):
        get = lambda: post(self.cluster.endpoints[0], f"{LEASE_SERVICE}/Get", {"resource": resource}, TIMEOUT)
        wait_for(lambda: get()["state"].get("queue"), f"a claim that waits for {resource}")


def wait_promptly(condition, description):
    """Polls often enough for a measurement."""
    wait_for(condition, description, pause=0.001)
