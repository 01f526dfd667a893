#!/usr/bin/env python3
"""Runs clients of all libraries beside an operator's routine, and checks that memory, open files and disk use level off.

    tests/conformance/soak.py --shards target/go-driver --shards "python3 my_driver.py" tests/conformance/drivers/java

Each driver runs for the whole time. README.md describes the load and the checks.
"""

import argparse
import itertools
import json
import os
import re
import secrets
import shlex
import signal
import ssl
import statistics
import threading
import time
from collections import Counter, defaultdict
from contextlib import ExitStack, closing, suppress
from pathlib import Path

import testkit
from cluster import BEARER_TOKEN, replace_file
from driver import FOREVER, clear_environment, expect
from group import Group, shares
from relay import Relay
from testbed import Testbed, in_background

GROUP, SHARDS = "service/orders", 12
COUNTER, ELECTION, JOBS = "service/counter", "service/leader", "service/jobs/"
TTL = 30_000
HELD_LEASES, JOBS_PER_SECOND, JOBS_PER_WRITE = 100, 15, 50
# In seconds. A round outlasts the ttl, so that each holder gets a proof under each key.
ROUND, SAMPLE_INTERVAL = 40, 2
# The default history would still be filling up after half an hour.
SETTINGS = "[limits]\nhistory_records_max = 20000\n"
# Without a limit, these runtimes let their heaps grow for hours before they collect all garbage.
HEAP_LIMITS = {"JAVA_TOOL_OPTIONS": "-Xmx32m", "NODE_OPTIONS": "--max-old-space-size=32 --max-semi-space-size=2"}
MIB = 1 << 20
# A mean may grow by this fraction and by this amount, from the second third of the run to the last. Smaller changes are noise.
TOLERANCES = {"memory, MiB": (0.05, 0.5), "open files": (0.1, 2), "threads": (0.1, 2), "disk, MiB": (0.25, 0.5)}


class Application:
    """A driver that holds leases, runs short jobs, increments the shared counter, and takes part in an election."""

    def __init__(self, soak, command):
        self.soak, self.name, self.driver = soak, Path(command[-1]).name, soak.start_driver(command)
        self.values, self.unknown, self.jobs, self.written, self.leaders = [], 0, 0, [], []
        self.leases = [self.driver.acquire(f"service/held/{self.name}/{number}", TTL) for number in range(HELD_LEASES)]
        self.driver.send("observe", resource=ELECTION).succeeds()
        self.loops = [in_background(self._repeat, *step) for step in [(self._run_job, 1 / JOBS_PER_SECOND), (self._count, 1), (self._lead, 0)]]

    def _repeat(self, step, interval):
        while not self.soak.is_over.wait(interval):
            step()

    def _hold(self, resource, work):
        """Calls `work` with the request of a new lease."""
        request = self.driver.start_acquire(resource, TTL, FOREVER)
        request.wait(timeout=None)
        request.succeeds()
        work(request)
        self.driver.send("release", of=request.id).succeeds()
        self.driver.send("forget", of=request.id).succeeds()

    def _run_job(self):
        self.jobs += 1
        resource, does_write = f"{JOBS}{self.name}/{self.jobs}", self.jobs % JOBS_PER_WRITE == 0
        self._hold(resource, lambda request: does_write and self.driver.send("increment", of=request.id).wait())
        if does_write:
            self.written.append(resource)

    def _count(self):
        def increment(request):
            answer = self.driver.send("increment", of=request.id).wait()
            expect(answer.get("error") != "LOST", f"{self.name} has lost the counter's lease: {answer}")
            if "error" in answer:
                self.unknown += 1
            else:
                self.values.append(answer["value"])

        self._hold(COUNTER, increment)

    def _lead(self):
        def lead(request):
            self.leaders.append(int(request.answer["token"]))
            while request.id not in self.driver.notices and not self.soak.is_over.wait(0.1):
                pass

        self._hold(ELECTION, lead)

    def check(self):
        self.driver.process.check()
        for loop in self.loops:
            if loop.done():
                loop.result()
        expect(not any(lease.is_reported_lost() for lease in self.leases), f"{self.name} has lost a lease")


class Soak:
    """The applications and the operator's procedures. The first node and the store never restart, because that would hide a leak."""

    def __init__(self, testbed, options):
        self.testbed, self.cluster, self.is_over, self.counts = testbed, testbed.cluster, threading.Event(), Counter()
        self.bearer, self.backups = testbed.directory / "bearer", testbed.directory / "backups"
        self.bearer.write_text(BEARER_TOKEN)
        self.backups.mkdir()
        self.store_relay = testbed.stack.enter_context(closing(Relay()))
        self.store_relay.target = self.cluster.store
        self.applications = [Application(self, command) for command in options.shards + options.drivers]
        self.group, self.commands = Group(testbed, GROUP, SHARDS, ttl=TTL, work="count"), itertools.cycle(options.shards)
        self.workers = [self.group.start(it.driver, it.name) for it in self.applications[: len(options.shards)]]
        self.workers.append(self.group.start(self.start_driver(next(self.commands)), "short-lived"))
        self.wait_for_shares()

    def start_driver(self, command):
        files = {"CA": "ca.pem", "CERT": "worker.pem", "KEY": "worker.key"}
        files = {variable: self.cluster.certs / name for variable, name in files.items()}
        return self.testbed.start_driver(command, BEARER_FILE=self.bearer, STORE=self.store_relay.address, **files)

    def wait_for(self, condition, description):
        return testkit.wait_for(condition, description, *self.applications, pause=0.2)

    def wait_for_shares(self):
        by_name = shares(GROUP, SHARDS, {worker.name: SHARDS for worker in self.workers})
        self.group.wait_for_shares({worker: by_name[worker.name] for worker in self.workers}, testkit.TIMEOUT)

    def wait_until_healthy(self):
        def is_healthy():
            with suppress(testkit.Failure):
                return self.cluster.run("status")

        self.wait_for(is_healthy, "a healthy cluster")

    def roll_out_servers(self):
        """In place of a restart, the first node pauses until it is not the leader, and the store's connections are reset."""
        first, *others = self.cluster.nodes
        for node in others:
            node.stop()
            node.start(self.testbed.binary)
            self.wait_until_healthy()
        first.process.send_signal(signal.SIGSTOP)
        self.wait_for(lambda: any(self.cluster.role(node.address) == "LEADER" for node in others), "another leader")
        first.process.send_signal(signal.SIGCONT)
        self.wait_until_healthy()
        self.store_relay.reset()

    def roll_out_workers(self):
        """Each worker leaves and joins again. The last one does so in a new process."""
        for index, worker in enumerate(self.workers):
            worker.leave().succeeds()
            driver = worker.driver
            driver.send("forget", of=worker.request.id).succeeds()
            if worker is self.workers[-1]:
                self.testbed.kill(driver)
                driver = self.start_driver(next(self.commands))
            self.workers[index] = self.group.start(driver, worker.name)
            self.wait_for_shares()

    def rotate_bearer_token(self):
        old, new = self.bearer.read_text(), secrets.token_hex(32)
        self.cluster.accept_bearers(old, new)
        replace_file(self.bearer, new)
        self.cluster.accept_bearers(new, refusing=old)

    def rotate_certificates(self):
        certs = self.cluster.certs
        for file in [*certs.glob("server.*"), *certs.glob("worker.*")]:
            file.unlink()
        testkit.run(self.testbed.binary, "certs", certs, "--client", "worker")
        expected = ssl.PEM_cert_to_DER_cert((certs / "server.pem").read_text())
        for host, port in (address.split(":") for address in self.cluster.access):
            self.wait_for(lambda: ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate((host, int(port)))) == expected, "the new certificate")

    def rotate_proof_key(self):
        self.cluster.run("cluster", "rotate-proof-key")

    def revoke(self):
        """Revokes the election's leader and one shard."""
        old = self.wait_for(lambda: self.cluster.token(ELECTION), "a leader of the election")
        self.testbed.revoke(ELECTION, old)
        work = self.workers[self.counts["rounds"] % len(self.workers)].running()[0]
        self.testbed.revoke(GROUP, work.token)
        self.wait_for(lambda: work.has_saved or work.stopped_at < time.monotonic(), "the end of the revoked shard")
        [new] = self.wait_for(lambda: [token for it in self.applications for token in it.leaders if token > old], "the next leader")
        self.wait_for(lambda: all(it.driver.leaders[-1][0] == new for it in self.applications), "all observers to see the next leader")
        self.wait_for_shares()

    def back_up(self):
        for kind in "cluster", "data":
            self.cluster.run(kind, "backup", self.backups, "--keep", 2)
        self.cluster.run("verify-backup", *self.backups.iterdir())

    def prune(self):
        """Deletes the data of the finished jobs, and then their high-water marks."""
        cluster_id = self.cluster.call_store("Status")["clusterId"]
        for application in self.applications:
            for _ in range(len(application.written)):
                lease = self.cluster.acquire(application.written.pop(0), wait=TTL // 1000)
                grant = {name: lease[name] for name in ("resource", "token", "proof")}
                self.cluster.call_store("Write", mutations=[{"delete": {"key": "counter"}}], clusterId=cluster_id, **grant)
                self.cluster.release(lease)
        self.counts["marks_pruned"] += json.loads(self.cluster.run("--output", "json", "data", "prune", JOBS))["deleted"]

    def run_round(self):
        began, before = time.monotonic(), [(it.jobs, len(it.values)) for it in self.applications]
        rotations = [self.rotate_bearer_token, self.rotate_certificates, self.rotate_proof_key]
        for procedure in [self.roll_out_servers, self.roll_out_workers, *rotations, self.revoke, self.back_up, self.prune]:
            procedure()
        self.wait_for(lambda: time.monotonic() > began + ROUND, "the end of the round")
        for it, (jobs, values) in zip(self.applications, before, strict=True):
            expect(it.jobs > jobs and len(it.values) > values, f"{it.name} has made no progress in a whole round")
        self.testbed.stays_held(0, *(lease for it in self.applications for lease in it.leases))
        self.counts["rounds"] += 1

    def finish(self):
        """Ends the applications, and checks the counters."""
        self.is_over.set()
        for loop in (loop for it in self.applications for loop in it.loops):
            loop.result(testkit.TIMEOUT)
        self.testbed.rival.verify()
        self.group.verify()
        values = Counter(value for it in self.applications for value in it.values)
        twice = sorted(value for value, count in values.items() if count > 1)
        expect(not twice, f"COUNTED TWICE: the values {twice[:10]} were acknowledged more than once")
        increments, unknown = len(values), sum(it.unknown for it in self.applications)
        counter = self.cluster.counter(COUNTER)
        expect(increments <= counter <= increments + unknown, f"WRONG COUNT: {counter}, after {increments} increments and {unknown} unknown ones")
        jobs = sum(it.jobs for it in self.applications)
        self.counts.update(drivers=len(self.applications), jobs=jobs, increments=increments, unknown=unknown, shard_starts=len(self.group.work()))

    def measure(self):
        """Yields the subject, the quantity and the value of each measurement."""
        nodes, store = self.cluster.nodes, self.cluster.store_daemon
        processes = {it.name: it.process for it in (nodes[0], store)} | {it.name: it.driver.process for it in self.applications}
        for name, process in processes.items():
            status = dict(re.findall(r"(\w+):\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text()))
            # Without the pages of files, because the kernel loads and evicts them as it likes.
            yield name, "memory, MiB", (int(status["RssAnon"]) + int(status["VmSwap"])) * 1024 / MIB
            yield name, "open files", len(os.listdir(f"/proc/{process.pid}/fd"))
            yield name, "threads", int(status["Threads"])
        for name, directory in {it.name: it.data for it in (*nodes, store)}.items() | {("backups", self.backups)}:
            # A file can be deleted during the walk.
            with suppress(FileNotFoundError):
                yield name, "disk, MiB", sum(file.stat().st_blocks for file in directory.rglob("*")) * 512 / MIB

    def sample(self):
        samples = defaultdict(list)
        while not self.is_over.wait(SAMPLE_INTERVAL):
            for name, quantity, value in self.measure():
                samples[name, quantity].append(value)
        return samples


def print_means(samples):
    """Prints the mean of each sixth of the run. Returns the measurements that still grow."""
    growing = []
    for (name, quantity), values in sorted(samples.items()):
        means = [statistics.mean(values[len(values) * part // 6 : len(values) * (part + 1) // 6]) for part in range(6)]
        fraction, amount = TOLERANCES[quantity]
        if statistics.mean(means[4:]) > statistics.mean(means[2:4]) * (1 + fraction) + amount:
            growing.append(f"{name} ({quantity})")
        print(f"{name:<22}{quantity:<14}{''.join(f'{mean:8.1f}' for mean in means)}")
    return growing


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("drivers", nargs="*", type=shlex.split, metavar="DRIVER", help="the command of a driver without shards, quoted")
    parser.add_argument("--shards", action="append", required=True, type=shlex.split, metavar="DRIVER", help="a driver with shards")
    parser.add_argument("--minutes", type=float, default=60, help="by default %(default)s; the first third is the warm-up")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    clear_environment()
    # The directory's context exits first, because after a failure it prints the logs of the processes that still run.
    with ExitStack() as stack, testkit.temporary_directory() as directory:
        os.environ |= HEAP_LIMITS
        cluster = {"size": 3, "is_secure": True, "has_store": True, "settings": SETTINGS}
        soak = Soak(Testbed(stack, directory / "soak", testkit.LEASEHOLD, None, **cluster), options)
        began, sampler = time.monotonic(), in_background(soak.sample)
        while (minutes := (time.monotonic() - began) / 60) < options.minutes:
            memory = ", ".join(f"{name} {value:.1f}" for name, quantity, value in soak.measure() if quantity.startswith("memory"))
            print(f"minute {minutes:4.1f}; MiB of memory: {memory}", flush=True)
            soak.run_round()
        soak.finish()
        growing = print_means(sampler.result())
        soak.testbed.end_drivers()
    print(json.dumps(soak.counts))
    expect(not growing, f"these have not levelled off: {', '.join(growing)}")
    if options.json:
        options.json.write_text(json.dumps(soak.counts))


if __name__ == "__main__":
    testkit.run_script(main)
