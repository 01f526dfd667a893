"""The calls whose cost is not trips: their time beside etcdctl, and the bytes in PostgreSQL's log. No packet is delayed."""

import contextlib
import os
import random
import re
import signal
import subprocess
import time
from base64 import b64encode
from functools import cached_property

import cli_rows
from clusters import Etcd, Leasehold, post
from lab import Lab
from rows import KIB
from tables import Comparison
from testkit import Process, expect, run, temporary_directory

# The most operations that etcd allows in one transaction.
TXN_OPS_MAX = 128


class Peers:
    def __init__(self, stack, directory, options):
        (sync_log := directory / "fsyncs").touch()
        self.options, self.directory = options, directory
        self.lab = Lab(stack, Leasehold(directory, options.binary), "CLI", None, sync_log)
        self.leases = 1000 if options.brief else 100_000

    @cached_property
    def etcd(self):
        return Etcd(self.directory, self.options.etcd)

    def etcdctl(self, *arguments):
        line = [self.options.etcd.with_name("etcdctl"), "--endpoints", ",".join(self.etcd.addresses), *arguments]
        return lambda: run(*line)

    def cli(self, *arguments):
        return lambda: self.lab.cluster.run(*arguments)

    def milliseconds(self, *calls):
        """The shortest time of each call. They take turns, so that a change of the machine's load hits all of them."""

        def timed(call):
            began = time.monotonic()
            call()
            return (time.monotonic() - began) * 1e3

        return [min(times) for times in zip(*[[timed(call) for call in calls] for _ in range(self.options.tries)])]

    def beside_etcdctl(self, name, ours, theirs, ratio):
        ours, peer = self.milliseconds(self.cli(*ours), self.etcdctl(*theirs))
        return [Comparison(name, ours, "ms", ratio * peer, f"`etcdctl {' '.join(theirs)}`", peer)]

    def status(self, name):
        return self.beside_etcdctl(name, ["status"], ["endpoint", "status"], 2)

    def lock(self, name):
        return self.beside_etcdctl(name, ["lock", "job", "true"], ["lock", "job", "true"], 1)

    def doctor(self, name):
        def first_output():
            doctor = Process(self.directory, "doctor", [self.options.binary, "doctor"], env=self.lab.cluster.environment(), stdout=subprocess.PIPE)
            expect(doctor.stdout.readline(), f"doctor has printed nothing:{doctor.last_lines()}")
            doctor.stop(signal.SIGKILL)

        return [Comparison(name, *self.milliseconds(first_output), "ms", 500)]

    def append(self, name):
        (lab := self.lab).store("PostgreSQL")
        lease = cli_rows.acquire(lab)
        # Random text, because PostgreSQL compresses large values.
        text = lambda size: b64encode(random.randbytes(size)).decode()[:size]
        cli_rows.data(lab, "PostgreSQL", "put", lease, "log", "-", input=text(900_000))
        position = lambda: int(lab.postgres.sql("select pg_current_wal_insert_lsn() - '0/0'")[0][0])
        # The mean, because a store may compact the value now and then.
        before, appends = position(), 8 * self.options.tries
        for _ in range(appends):
            cli_rows.data(lab, "PostgreSQL", "append", lease, "log", text(100))
        return [Comparison(name, (position() - before) / appends / KIB, "KiB", 16)]

    def fill_etcd(self):
        """Adds a key for each lease, with a holder's name as its value."""
        encode = lambda text: b64encode(text.encode()).decode()
        holder = encode(f"host/{os.getpid()}/leasehold")
        puts = [{"request_put": {"key": encode(f"bench/{number}"), "value": holder, "lease": self.etcd.lease}} for number in range(self.leases)]
        for first in range(0, len(puts), TXN_OPS_MAX):
            post(self.etcd.endpoints[0], "/v3/kv/txn", {"success": puts[first : first + TXN_OPS_MAX]}, timeout=60)

    def list(self, name):
        self.fill_etcd()
        self.lab.cluster.hold(self.leases, clients=64, ttl="10m")

        def checked(call, count):
            return lambda: expect((found := count(call())) >= self.leases, f"a list has {found:,} entries, expected {self.leases:,}")

        def library(interface):
            self.lab.command = self.options.drivers[interface]
            client = self.lab.new_client()
            return checked(lambda: client.send("list", prefix="").succeeds()["resources"], len)

        lines = lambda text: text.count("\n")
        calls = {it: checked(self.cli("list"), lines) if it == "CLI" else library(it) for it in self.options.interfaces}
        peer, *ours = self.milliseconds(checked(self.etcdctl("get", "--prefix", "bench/"), lambda text: lines(text) // 2), *calls.values())
        target = lambda interface: peer if interface == "CLI" else 2 * peer
        return [Comparison(f"{name}, {it}", time, "ms", target(it), "`etcdctl get --prefix`", peer) for it, time in zip(calls, ours)]


# `list` is the last one, because its leases stay.
ROWS = {
    "`status`": Peers.status,
    "`lock NAME true`": Peers.lock,
    "the first output of `doctor`": Peers.doctor,
    "PostgreSQL's log for an append of 100 B to 900 kB": Peers.append,
    "`list` of 100,000 leases": Peers.list,
}


def selected(options):
    return {name: row for name, row in ROWS.items() if re.search(options.rows, name) and ("CLI" in options.interfaces or row is Peers.list)}


def measure(options):
    """Returns a list of `Comparison`."""
    if not selected(options):
        return []
    with temporary_directory(options.data_dir) as directory, contextlib.ExitStack() as stack:
        peers = Peers(stack, directory, options)
        return [comparison for name, row in selected(options).items() for comparison in row(peers, name)]
