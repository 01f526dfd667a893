#!/usr/bin/env python3
"""The fence in a PostgreSQL cluster whose leader fails repeatedly.

    pip install 'patroni[etcd3,psycopg3]==4.1.5'
    tests/system/postgresql/patroni.py --minutes 10

Starts etcd and three PostgreSQL nodes under Patroni in a temporary directory. A commit waits for one of the two standbys. While clients
write, the leader's postgres is killed, then the leader's whole node, and then both standbys are stopped for some seconds. In the end,
each acknowledged write must be there exactly once, and no write may come after one with a newer token. The holders keep their
leases, and no operator helps the stores.
"""

import argparse
import importlib.metadata
import itertools
import json
import logging
import os
import random
import shutil
import signal
import subprocess
import sys
import threading
import time
import urllib.request
from contextlib import ExitStack, contextmanager, suppress

import grpc
import psycopg

from servers import bin_directory, chown_to_postgres, fence, install
from stores import Leases, append, log_of, replicas
from testkit import Process, free_port, run_script, temporary_directory, wait_for

LOG_WRITERS, HISTORY_WRITERS = 32, 8


# The cluster


class Node:
    """A PostgreSQL server and the Patroni that runs it."""

    def __init__(self, directory, etcd_port):
        self.name, self.directory, self.data = directory.name, directory, directory / "data"
        self.port, self.patroni_port = free_port(), free_port()
        # With `primary_start_timeout` 0, another node takes over after a crash of postgres. By default, postgres is restarted.
        settings = {
            "ttl": 20,
            "loop_wait": 2,
            "retry_timeout": 5,
            "primary_start_timeout": 0,
            "synchronous_mode": "quorum",
            "synchronous_mode_strict": True,
        }
        directory.mkdir()
        (directory / "patroni.json").write_text(
            json.dumps(
                {
                    "scope": "leasehold",
                    "name": self.name,
                    "etcd3": {"host": f"127.0.0.1:{etcd_port}"},
                    "restapi": {"listen": f"127.0.0.1:{self.patroni_port}"},
                    "bootstrap": {"dcs": settings, "initdb": [{"auth": "trust"}, "data-checksums"]},
                    "postgresql": {
                        "listen": f"127.0.0.1:{self.port}",
                        "data_dir": str(self.data),
                        "bin_dir": str(bin_directory()),
                        "use_pg_rewind": True,
                        "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "postgres"}},
                        "pg_hba": ["host all all 127.0.0.1/32 trust", "host replication all 127.0.0.1/32 trust"],
                        "parameters": {"unix_socket_directories": "", "wal_sender_timeout": "5s"},
                    },
                }
            )
        )
        self.start()

    def start(self):
        # PostgreSQL refuses to run as root. With the capability, its user can read a Python that belongs to root.
        user = "setpriv --reuid=postgres --regid=postgres --clear-groups --inh-caps=+dac_override --ambient-caps=+dac_override".split()
        command = [*(user if os.getuid() == 0 else []), sys.executable, "-m", "patroni", self.directory / "patroni.json"]
        self.patroni = Process(self.directory, self.name, command, cwd=self.directory)

    def postgres(self):
        """The ids of PostgreSQL's programs that use the data of this node, and of their children."""
        lines = subprocess.check_output(["ps", "-A", "-ww", "-o", "pid=,ppid=,args="], text=True).splitlines()
        processes = [(*line.split(maxsplit=2), "")[:3] for line in lines]
        parents = {pid for pid, _, command in processes if command.startswith(str(bin_directory())) and str(self.data) in command}
        return {int(pid) for pid, parent, _ in processes if pid in parents or parent in parents}

    def signal(self, number, patroni=True):
        """Sends a signal to Patroni first, because it would start postgres again."""
        if patroni and self.patroni.poll() is None:
            os.killpg(self.patroni.pid, number)
        reached = set()
        while new := self.postgres() - reached:
            for process in new:
                with suppress(ProcessLookupError):
                    os.kill(process, number)
            reached |= new


class Cluster:
    def __init__(self, nodes):
        self.nodes = nodes
        self.wait_until_complete()

    def url(self, user="postgres"):
        hosts = ",".join(f"127.0.0.1:{node.port}" for node in self.nodes)
        return f"postgresql://{user}@{hosts}/postgres?target_session_attrs=read-write&connect_timeout=2"

    def connect(self, user="postgres", **options):
        return psycopg.connect(self.url(user), **options)

    def members(self):
        """The state of all nodes in etcd, from the first Patroni that answers."""
        for node in self.nodes:
            with suppress(OSError), urllib.request.urlopen(f"http://127.0.0.1:{node.patroni_port}/cluster", timeout=2) as answer:
                return json.load(answer)["members"]
        return []

    def leader(self):
        """The leading node and its timeline, which grows with each failover."""
        leading = lambda: [member for member in self.members() if member["role"] == "leader" and "timeline" in member]
        [member] = wait_for(leading, "a leader")
        return next(node for node in self.nodes if node.name == member["name"]), member["timeline"]

    def wait_until_complete(self):
        complete = [("leader", "running"), ("quorum_standby", "streaming"), ("quorum_standby", "streaming")]
        wait_for(lambda: sorted((member["role"], member["state"]) for member in self.members()) == complete, "two synchronous standbys")

    def kill_postgres(self, patroni=False):
        """Kills the leader's postgres. Returns the old leader after the failover."""
        leader, timeline = self.leader()
        leader.signal(signal.SIGKILL, patroni)
        wait_for(lambda: self.leader()[1] > timeline, "a failover")
        return leader

    def kill_node(self):
        """Kills the leader's postgres and Patroni, and starts them again after the failover."""
        self.kill_postgres(patroni=True).start()

    @contextmanager
    def cut_off_standbys(self):
        """Stops both standbys until the block ends."""
        leader, _ = self.leader()
        standbys = [node for node in self.nodes if node != leader]
        try:
            [standby.signal(signal.SIGSTOP) for standby in standbys]
            yield
        finally:
            [standby.signal(signal.SIGCONT) for standby in standbys]


@contextmanager
def patroni_cluster(directory):
    """Three nodes and one etcd. In the end, all are killed."""
    etcd = shutil.which("etcd") or sys.exit(
        "etcd is not in the PATH. Install Debian's etcd-server, or run `micromamba create -y -p DIR -c conda-forge etcd` and add DIR/bin to the PATH."
    )
    if not list(importlib.metadata.distributions(name="patroni")):
        sys.exit(f"Patroni is not installed. Run `{sys.executable} -m pip install 'patroni[etcd3,psycopg3]==4.1.5'`.")
    port, peer_port = free_port(), free_port()
    url, peer_url, nodes = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{peer_port}", []
    command = [
        etcd,
        "--data-dir",
        directory / "etcd",
        "--listen-client-urls",
        url,
        "--advertise-client-urls",
        url,
        "--listen-peer-urls",
        peer_url,
        "--initial-advertise-peer-urls",
        peer_url,
        "--initial-cluster",
        f"default={peer_url}",
    ]
    Process(directory, "etcd", command)
    chown_to_postgres(directory)
    try:
        for number in range(3):
            nodes.append(Node(directory / f"node{number}", port))
        yield Cluster(nodes)
    finally:
        [node.signal(signal.SIGKILL) for node in nodes]


# The clients


class Clients:
    """Threads that write until `stopping`, and reconnect after errors. Half of the log writers use `leasehold store`."""

    def __init__(self, cluster, leases, stores):
        self.cluster, self.stores, self.stopping = cluster, stores, False
        self.log_tokens = [leases.acquire(f"log/{writer}") for writer in range(LOG_WRITERS)]
        # For each write to the log: when it was sent, and when it was acknowledged.
        self.acknowledged = []
        self.written, self.repeated = [0] * LOG_WRITERS, 0
        self.tokens, self.history, self.stale = itertools.count(1), [], 0
        work = [(self.write_log, writer) for writer in range(LOG_WRITERS)] + [(self.write_history, None)] * HISTORY_WRITERS
        self.threads = [threading.Thread(target=self.run, args=arguments, daemon=True) for arguments in work]
        [thread.start() for thread in self.threads]

    def run(self, write, writer):
        while not self.stopping:
            try:
                with self.cluster.connect() as connection:
                    while not self.stopping:
                        write(connection, writer)
            except psycopg.OperationalError:
                time.sleep(0.1)

    def write_log(self, connection, writer):
        """Writes the next number. After an error it is the same number again, because the write may have been committed."""
        number, sent = self.written[writer] + 1, time.monotonic()
        if writer % 2:
            is_new = True
            try:
                append(self.stores[number % 2], f"log/{writer}", self.log_tokens[writer], number, f"{number} ", timeout=10)
            except grpc.RpcError as error:
                raise psycopg.OperationalError from error
        else:
            with connection.transaction():
                is_new = fence(connection, f"log/{writer}", self.log_tokens[writer], number)
                if is_new:
                    connection.execute("insert into log (writer, number) values (%s, %s)", (writer, number))
        self.acknowledged.append((sent, time.monotonic()))
        self.written[writer] = number
        self.repeated += not is_new

    def write_history(self, connection, _):
        """Writes under a new token, and sleeps between all steps. Meanwhile, others write under newer tokens."""
        pause = lambda: time.sleep(random.random() * 0.02)
        token = next(self.tokens)
        pause()
        try:
            with connection.transaction():
                fence(connection, "history", token)
                pause()
                connection.execute("insert into history (token) values (%s)", (token,))
            self.history.append(token)
        except psycopg.DatabaseError as error:
            if error.sqlstate != "LH001":
                raise
            self.stale += 1

    def wait_for_writes(self):
        """Returns when each writer of the log has written again."""
        before = list(self.written)
        failed = lambda: not all(thread.is_alive() for thread in self.threads)
        wait_for(lambda: failed() or all(now > then for now, then in zip(self.written, before)), "a write of each client")
        assert not failed(), "a client failed, see above"


def nothing_is_acknowledged_without_a_standby(cluster, clients):
    waiting = "from pg_stat_activity where wait_event = 'SyncRep'"
    with cluster.connect(autocommit=True) as admin:
        count = lambda rows: admin.execute(f"select count(*) {rows}").fetchone()[0]
        with cluster.cut_off_standbys():
            begin = time.monotonic()
            # Expected waiting commits: one per directly connected log writer, one for the history (its other writers wait for a lock), and at least
            # one per store.
            expected = LOG_WRITERS // 2 + 3
            wait_for(lambda: count(waiting) >= expected, "commits that wait for a standby")
            # The clients lose their connections and retry their writes, which only the leader has committed.
            now, _ = admin.execute(f"select now(), count(pg_terminate_backend(pid)) {waiting}").fetchone()
            wait_for(lambda: count(f"{waiting} and backend_start > '{now}'") >= LOG_WRITERS // 2, "repeated commits that wait for a standby")
            # Patroni notices that the standbys are gone. It must not turn synchronous commits off.
            wait_for(lambda: count("from pg_stat_replication") == 0, "the end of the standbys' connections")
            time.sleep(5)
            end = time.monotonic()
    early = sum(begin < sent and acknowledged < end for sent, acknowledged in clients.acknowledged)
    assert not early, f"{early} writes were acknowledged while both standbys were cut off"


def check(cluster, clients):
    with cluster.connect(autocommit=True) as admin:
        for writer, last in enumerate(clients.written):
            if writer % 2:
                kept = [int(number) for number in log_of(clients.stores[0], f"log/{writer}").split()]
            else:
                kept = [row[0] for row in admin.execute("select number from log where writer = %s order by id", (writer,))]
            # One more write may have been committed without an acknowledgement.
            assert kept in [list(range(1, last + more)) for more in (1, 2)], (
                f"writer {writer}: expected the numbers 1 to {last}, got {len(kept)} numbers, {len(set(kept))} of them different"
            )
        history = [row[0] for row in admin.execute("select token from history order by id")]
        assert history == sorted(set(history)), "an old token wrote after a newer one"
        assert set(clients.history) <= set(history), "an acknowledged write of the history was lost"
        try:
            fence(admin, "log/0", clients.log_tokens[0] - 1)
            raise AssertionError("a stale token was accepted")
        except psycopg.DatabaseError as error:
            assert error.sqlstate == "LH001", error
    assert clients.repeated and clients.stale, "the run shows too little: no write was repeated, or none was stale"


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--minutes", type=float, default=10, help="how long faults go on (default: 10). Each happens at least once")
    minutes = parser.parse_args().minutes
    # psycopg logs a warning for each transaction that it cannot roll back, because the connection was lost.
    logging.getLogger("psycopg").setLevel(logging.ERROR)

    with temporary_directory() as directory, patroni_cluster(directory) as cluster, ExitStack() as stack:
        install(cluster.url())
        with cluster.connect(autocommit=True) as admin:
            admin.execute("create table log (id bigserial, writer int, number int)")
            admin.execute("create table history (id bigserial, token bigint)")
        leases = Leases(directory)
        stores = stack.enter_context(replicas(leases, cluster.url(), cluster.url()))
        clients = Clients(cluster, leases, [store.stub() for store in stores])
        faults = [
            ("killed the leader's postgres", cluster.kill_postgres),
            ("killed the leader's node", cluster.kill_node),
            ("stopped both standbys", lambda: nothing_is_acknowledged_without_a_standby(cluster, clients)),
        ]
        end, count = time.monotonic() + 60 * minutes, 0
        while time.monotonic() < end or count < len(faults):
            name, fault = faults[count % len(faults)]
            cluster.wait_until_complete()
            clients.wait_for_writes()
            (old, _), begin, before = cluster.leader(), time.monotonic(), len(clients.acknowledged)
            fault()
            clients.wait_for_writes()
            times = [begin, *(acknowledged for _, acknowledged in clients.acknowledged[before:])]
            gap = max(later - earlier for earlier, later in itertools.pairwise(times))
            new, timeline = cluster.leader()
            print(f"ok   {name}: {gap:.1f} s without a write, leader {old.name} -> {new.name}, timeline {timeline}", flush=True)
            count += 1
        clients.stopping = True
        [thread.join() for thread in clients.threads]
        check(cluster, clients)
        print(
            f"ok   {count} faults, {len(clients.acknowledged)} writes acknowledged, {clients.repeated} of them when repeated; "
            f"{len(clients.history)} writes under new tokens, {clients.stale} stale ones refused"
        )


if __name__ == "__main__":
    run_script(main)
