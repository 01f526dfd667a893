"""Clusters of three nodes on loopback, each durable, each as shipped."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from contextlib import suppress
from pathlib import Path

import testkit
from testkit import ROOT, Failure, Process, attempt, free_port, wait_for

NODES = 3
POSTGRES = Path("/usr/lib/postgresql/15/bin")


def say(text):
    print(text, file=sys.stderr, flush=True)


def file_system(folder):
    return output_of("findmnt", "--noheadings", "--output", "FSTYPE", "--target", folder).split()[-1]


def durable_folder(folder):
    """A folder that --data-dir names, if syncing means something there."""
    folder = folder.resolve()
    if not folder.is_dir():
        raise Failure(f"--data-dir {folder}: there is no such folder")
    if file_system(folder) in ("tmpfs", "ramfs"):
        raise Failure(f"{folder} is in memory, where syncing costs nothing: pass --data-dir")
    return folder


def output_of(*command):
    done = attempt(*command)
    return done.stdout.strip() or done.stderr.strip()


def talk(port, sent):
    """Sends some bytes, and reads until the other side has no more."""
    with socket.create_connection(("127.0.0.1", port), 1) as connection:
        connection.settimeout(2)
        connection.sendall(sent)
        got = b""
        while chunk := connection.recv(65536):
            got += chunk
            if sent.startswith(b"PING"):
                break
        return got.decode(errors="replace")


def free_ports(count):
    return [free_port() for _ in range(count)]


class System:
    """The nodes of another system. `endpoints` are where the load goes."""

    def __init__(self, folder):
        self.folder = folder / self.name
        self.folder.mkdir()
        self.processes, self.endpoints = [], []
        self.start()

    def wait_for(self, condition, description):
        """A node that is starting gives no answer, or half of one."""
        def answer():
            with suppress(OSError, ValueError, KeyError, AttributeError):
                return condition()
        return wait_for(answer, f"{description} of {self.name}", *self.processes)


def leasehold_command(given):
    """Where the command is: the one given, or one that is built now."""
    if given is None:
        if not shutil.which("cargo"):
            raise Failure("cargo is missing: install Rust from https://rustup.rs")
        build = ["cargo", "build", "--release", "--locked", "-p", "leasehold"]
        if subprocess.run(build, cwd=ROOT).returncode:
            raise Failure(f"{' '.join(build)} failed")
    command = ROOT / "target" / "release" / "leasehold" if given is None else given.resolve()
    if not os.access(command, os.X_OK):
        raise Failure(f"{command} cannot be run")
    return command


class Leasehold(testkit.Cluster):
    name = "leasehold"

    def __init__(self, folder, binary, built):
        super().__init__(folder, binary, with_store=True)
        self.built = built

    def version(self):
        if not self.built:
            return output_of(self.binary, "--version")
        revision = output_of("git", "-C", ROOT, "describe", "--always", "--dirty")
        return f"{output_of(self.binary, '--version')} ({revision})"


class Etcd(System):
    name = "etcd"

    def start(self):
        ports = free_ports(2 * NODES)
        clients, peers = ports[:NODES], ports[NODES:]
        members = ",".join(f"n{at}=http://127.0.0.1:{peer}" for at, peer in enumerate(peers))
        for at in range(NODES):
            client, peer = (f"http://127.0.0.1:{port}" for port in (clients[at], peers[at]))
            self.processes.append(Process(self.folder, f"etcd-{at}", [
                "etcd", "--name", f"n{at}", "--data-dir", self.folder / f"n{at}", "--log-level", "error",
                "--listen-client-urls", client, "--advertise-client-urls", client,
                "--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer,
                "--initial-cluster", members, "--initial-cluster-state", "new",
                # The most that its documentation recommends: nothing is compacted meanwhile.
                "--quota-backend-bytes", "8589934592",
            ]))
        self.clients = clients
        self.find_leader()

    def find_leader(self):
        def leader():
            for port in self.clients:
                request = urllib.request.Request(f"http://127.0.0.1:{port}/v3/maintenance/status", b"{}")
                with urllib.request.urlopen(request, timeout=2) as answer:
                    status = json.load(answer)
                if status["leader"] == status["header"]["member_id"]:
                    return port
            return None
        # As Leasehold's load does: whoever is not the leader would only pass it on.
        self.endpoints = [f"127.0.0.1:{self.wait_for(leader, 'the leader')}"]

    def version(self):
        return output_of("etcd", "--version").splitlines()[0].replace("etcd Version:", "etcd")


class ZooKeeper(System):
    name = "zookeeper"

    def start(self):
        ports = free_ports(3 * NODES)
        clients, peers, elections = ports[:NODES], ports[NODES:2 * NODES], ports[2 * NODES:]
        members = "".join(f"server.{at}=127.0.0.1:{peers[at]}:{elections[at]}\n" for at in range(NODES))
        for at in range(NODES):
            data, log = self.folder / f"data-{at}", self.folder / f"log-{at}"
            data.mkdir()
            log.mkdir()
            (data / "myid").write_text(f"{at}\n")
            config = self.folder / f"zoo-{at}.cfg"
            config.write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={data}\ndataLogDir={log}\n"
                f"clientPort={clients[at]}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n"
                f"forceSync=yes\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n{members}")
            # The heap is that of its own start script.
            self.processes.append(Process(self.folder, f"zookeeper-{at}", [
                "java", "-Xmx1000m", "-Djava.net.preferIPv4Stack=true",
                "-cp", "/etc/zookeeper/conf:/usr/share/java/zookeeper.jar",
                "-Dzookeeper.root.logger=WARN,CONSOLE",
                "org.apache.zookeeper.server.quorum.QuorumPeerMain", config,
            ]))
        self.clients = clients
        self.find_leader()

    def find_leader(self):
        def leader():
            modes = {re.search(r"^Mode: (\w+)", talk(port, b"srvr"), re.MULTILINE).group(1): port
                     for port in self.clients}
            return modes.get("leader") if "follower" in modes else None
        self.endpoints = [f"127.0.0.1:{self.wait_for(leader, 'the leader')}"]

    def version(self):
        told = re.search(r"version: ([\d.]+)", talk(self.clients[0], b"srvr"))
        java = re.search(r'"([^"]+)"', output_of("java", "-version"))
        return f"ZooKeeper {told.group(1)} on Java {java.group(1)}"


class Redis(System):
    name = "redis"

    def start(self):
        ports = free_ports(NODES)
        for at, port in enumerate(ports):
            data = self.folder / f"data-{at}"
            data.mkdir()
            # Without snapshots beside the log, which would add nothing to it here but work.
            self.processes.append(Process(self.folder, f"redis-{at}", [
                "redis-server", "--port", port, "--bind", "127.0.0.1", "--dir", data, "--daemonize", "no",
                "--appendonly", "yes", "--appendfsync", "always", "--save", "",
            ]))
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        self.wait_for(lambda: all("PONG" in talk(port, b"PING\r\n") for port in ports), "all nodes")

    def version(self):
        return "Redis " + re.search(r"v=(\S+)", output_of("redis-server", "--version")).group(1)


class Postgres(System):
    name = "postgres"

    def start(self):
        # It refuses to be root; Debian's package comes with a user for it.
        if os.geteuid() == 0:
            shutil.chown(self.folder, "postgres", "postgres")
        data, port = self.folder / "data", free_port()
        testkit.run(POSTGRES / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "--no-locale", "-E", "UTF8", user="postgres")
        self.processes.append(Process(self.folder, "postgres", [
            POSTGRES / "postgres", "-D", data, "-p", port, "-c", "listen_addresses=127.0.0.1",
            "-c", "unix_socket_directories=", "-c", "fsync=on", "-c", "synchronous_commit=on",
            "-c", "max_connections=300",
        ], user="postgres", ending=signal.SIGQUIT))
        self.endpoints = [f"127.0.0.1:{port}"]
        self.wait_for(lambda: attempt(POSTGRES / "pg_isready", "-h", "127.0.0.1", "-p", port).returncode == 0, "the server")

    def version(self):
        return re.sub(r".*\(PostgreSQL\) (\S+).*", r"PostgreSQL \1", output_of(POSTGRES / "postgres", "--version"))
