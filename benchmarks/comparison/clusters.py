"""Clusters of three nodes on loopback, with durable commits and default settings.

The systems with a leader have these methods, in which a node is an index into `processes`:

    find_leader()        waits for a leader, and returns it
    acquire(node, name)  asks for a lock on a new connection, and returns whether it was granted
    restart(node)        starts a node that has exited
    locks()              counts the locks that are held
    log_index()          the index of the last log entry
"""

import datetime
import json
import os
import platform
import re
import resource
import shutil
import signal
import socket
import struct
import subprocess
import sys
from base64 import b64encode
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import testkit
from testkit import ROOT, Failure, Process, attempt, expect, free_port, wait_for

NODES = 3
PEERS = Path(__file__).resolve().parent / "target" / "release" / "leasehold-peers"
TICKS = os.sysconf("SC_CLK_TCK")

# The usual soft limit of 1,024 open files is too low for loads with a connection for each client.
resource.setrlimit(resource.RLIMIT_NOFILE, [resource.getrlimit(resource.RLIMIT_NOFILE)[1]] * 2)


def log_progress(text):
    print(text, file=sys.stderr, flush=True)


def file_system(directory):
    return output_of("findmnt", "--noheadings", "--output", "FSTYPE", "--target", directory).split()[-1]


def durable_directory(directory):
    """The directory of --data-dir, which must be on a file system with a real fsync."""
    directory = directory.resolve()
    if not directory.is_dir():
        raise Failure(f"--data-dir {directory}: there is no such directory")
    if file_system(directory) in ("tmpfs", "ramfs"):
        raise Failure(f"{directory} is in memory, where syncing costs nothing: pass --data-dir")
    return directory


def describe_machine(directory):
    cpu = re.search(r"^model name\s*: (.+)$", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    return f"Measured on {datetime.date.today()} with {os.cpu_count()} cores ({cpu[1] if cpu else platform.machine()}) and {file_system(directory)}."


def describe_build(binary, is_built_here):
    """The version of Leasehold. The builds between two releases share a version, so a build of this checkout also names its commit."""
    version = re.search(r"\d+(\.\d+)+", output_of(binary, "--version"))[0]
    if not (is_built_here and (ROOT / ".git").exists()):
        return version
    return f"{version} at commit {output_of('git', '-C', ROOT, 'describe', '--always', '--dirty', '--exclude=*')}"


def cpu_of(processes):
    """CPU seconds that these processes and their children have used."""
    stats, children = {}, {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            try:
                fields = (entry / "stat").read_text().rpartition(")")[2].split()
            except OSError:
                continue
            stats[int(entry.name)] = sum(int(ticks) for ticks in fields[11:15])
            children.setdefault(int(fields[1]), []).append(int(entry.name))
    total, left = 0, [process.pid for process in processes]
    while left:
        pid = left.pop()
        total += stats.get(pid, 0)
        left += children.get(pid, [])
    return total / TICKS


def memory_of(processes, field="VmRSS"):
    """The resident memory of the largest process, in MiB. The field VmHWM is its peak."""
    for process in processes:
        process.check()
    return round(max(int(re.search(rf"{field}:\s*(\d+)", Path(f"/proc/{it.pid}/status").read_text())[1]) for it in processes) / 1024)


def wait_for_locks(cluster, count, load):
    """Waits until the load holds its locks. 5 % may be missing, because a load does not retry a failed request."""
    counts = []

    def is_done():
        counts.append(cluster.locks())
        return counts[-1] >= count or (len(counts) > 20 and counts[-1] <= counts[-20])

    wait_for(is_done, f"{count:,} locks", load, *cluster.processes, timeout=900, pause=1)
    expect(counts[-1] >= 0.95 * count, f"the load has got only {counts[-1]:,} of {count:,} locks; check the limits of {cluster.name}")
    if counts[-1] < count:
        log_progress(f"the load has got only {counts[-1]:,} of {count:,} locks")


def post(address, path, body, timeout=1):
    """Sends JSON over HTTP/1.1. Returns the response, even if it is an error."""
    with closing(HTTPConnection(address, timeout=timeout)) as connection:
        connection.request("POST", path, json.dumps(body), {"Content-Type": "application/json"})
        return json.load(connection.getresponse())


def output_of(*command):
    done = attempt(*command)
    return done.stdout.strip() or done.stderr.strip()


def exchange_bytes(port, sent):
    """Sends some bytes, and reads until the end of the stream."""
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
    """The nodes of another system. The load generator connects to `endpoints`."""

    def __init__(self, directory):
        self.directory = directory / self.name
        self.directory.mkdir()
        self.processes, self.endpoints = [], []
        self.start()

    def restart(self, node):
        ended = self.processes[node]
        self.processes[node] = Process(self.directory, ended.name, ended.args)

    def wait_for(self, condition, description):
        """Polls, and ignores the missing or truncated responses of a starting node."""

        def answer():
            with suppress(OSError, ValueError, KeyError, AttributeError):
                return condition()

        return wait_for(answer, f"{description} of {self.name}", *self.processes)


def leasehold_command(given):
    """The path of the given binary, or else of a fresh build."""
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
    name, title = "leasehold", "Leasehold"

    def find_leader(self):
        return self.nodes.index(self.leader())

    def acquire(self, node, name):
        request = {"resource": name, "requestId": b64encode(os.urandom(16)).decode(), "ttl": "30s"}
        return "lease" in post(self.nodes[node].address, "/leasehold.lease.v1.LeaseService/Acquire", request)

    def restart(self, node):
        self.nodes[node].start(self.binary)

    def highest(self, figure):
        return max(node[figure] for node in wait_for(self.status, "the status of a node").values())

    def locks(self):
        return self.highest("claims")

    def log_index(self):
        return self.highest("applied_index")

    def hold(self, leases, clients, connections=8, ttl="30s", over="session"):
        """Starts a load that renews this many leases until it is stopped. Returns its process when it has them."""
        sizes = ("--resources", leases, "--clients", clients, "--connections", connections)
        load = self.spawn("hold", "bench", "hold", *sizes, "--ttl", ttl, "--over", over, "--duration", "1h")
        wait_for_locks(self, leases, load)
        return load


def etcd_version(command):
    """The version as a tuple of numbers. It is empty if the command is not etcd."""
    found = re.search(r"etcd Version: (\d+)\.(\d+)\.(\d+)", output_of(command, "--version"))
    return tuple(map(int, found.groups())) if found else ()


class Etcd(System):
    name, title = "etcd", "etcd"

    def __init__(self, directory, binary):
        self.binary = binary
        super().__init__(directory)

    def start(self):
        ports = free_ports(2 * NODES)
        clients, peers = ports[:NODES], ports[NODES:]
        members = ",".join(f"n{at}=http://127.0.0.1:{peer}" for at, peer in enumerate(peers))
        for at in range(NODES):
            client, peer = (f"http://127.0.0.1:{port}" for port in (clients[at], peers[at]))
            self.processes.append(
                Process(
                    self.directory,
                    f"etcd-{at}",
                    [
                        self.binary,
                        "--name",
                        f"n{at}",
                        "--data-dir",
                        self.directory / f"n{at}",
                        "--log-level",
                        "error",
                        "--listen-client-urls",
                        client,
                        "--advertise-client-urls",
                        client,
                        "--listen-peer-urls",
                        peer,
                        "--initial-advertise-peer-urls",
                        peer,
                        "--initial-cluster",
                        members,
                        "--initial-cluster-state",
                        "new",
                        # The largest quota that etcd recommends, because the benchmark never compacts.
                        "--quota-backend-bytes",
                        "8589934592",
                    ],
                )
            )
        self.addresses = [f"127.0.0.1:{port}" for port in clients]
        self.find_leader()
        self.lease = self.wait_for(lambda: post(self.endpoints[0], "/v3/lease/grant", {"TTL": 3600})["ID"], "a lease")

    def find_leader(self):
        def leads(address):
            status = post(address, "/v3/maintenance/status", {})
            return status["leader"] == status["header"]["member_id"]

        # The load goes to the leader, as with Leasehold, because a follower would only forward it.
        self.endpoints = self.wait_for(lambda: list(filter(leads, self.addresses))[:1], "the leader")
        return self.addresses.index(self.endpoints[0])

    def acquire(self, node, name):
        key = b64encode(name.encode()).decode()
        request = {"compare": [{"key": key, "target": "VERSION", "version": 0}], "success": [{"request_put": {"key": key, "lease": self.lease}}]}
        return post(self.addresses[node], "/v3/kv/txn", request).get("succeeded")

    def locks(self):
        all_keys = {"key": "AA==", "range_end": "AA==", "count_only": True, "serializable": True}
        return int(post(self.endpoints[0], "/v3/kv/range", all_keys, timeout=60).get("count", 0))

    def log_index(self):
        return int(post(self.endpoints[0], "/v3/maintenance/status", {}, timeout=60)["raftIndex"])


class ZooKeeper(System):
    name, title = "zookeeper", "ZooKeeper"

    def start(self):
        ports = free_ports(3 * NODES)
        clients, peers, elections = ports[:NODES], ports[NODES : 2 * NODES], ports[2 * NODES :]
        members = "".join(f"server.{at}=127.0.0.1:{peers[at]}:{elections[at]}\n" for at in range(NODES))
        for at in range(NODES):
            data, log = self.directory / f"data-{at}", self.directory / f"log-{at}"
            data.mkdir()
            log.mkdir()
            (data / "myid").write_text(f"{at}\n")
            config = self.directory / f"zoo-{at}.cfg"
            config.write_text(
                f"tickTime=2000\ninitLimit=10\nsyncLimit=5\ndataDir={data}\ndataLogDir={log}\n"
                f"clientPort={clients[at]}\nclientPortAddress=127.0.0.1\nmaxClientCnxns=0\n"
                f"forceSync=yes\nadmin.enableServer=false\n4lw.commands.whitelist=srvr\n{members}"
            )
            # The heap size of ZooKeeper's own start script.
            self.processes.append(
                Process(
                    self.directory,
                    f"zookeeper-{at}",
                    [
                        "java",
                        "-Xmx1000m",
                        "-Djava.net.preferIPv4Stack=true",
                        "-cp",
                        "/etc/zookeeper/conf:/usr/share/java/zookeeper.jar",
                        "-Dzookeeper.root.logger=WARN,CONSOLE",
                        "org.apache.zookeeper.server.quorum.QuorumPeerMain",
                        config,
                    ],
                )
            )
        self.clients = clients
        self.find_leader()

    def find_leader(self):
        def leader():
            modes = {re.search(r"^Mode: (\w+)", exchange_bytes(port, b"srvr"), re.MULTILINE).group(1): port for port in self.clients}
            return modes.get("leader") if "follower" in modes else None

        port = self.wait_for(leader, "the leader")
        self.endpoints = [f"127.0.0.1:{port}"]
        return self.clients.index(port)

    def acquire(self, node, name):
        """Opens a session, and creates an ephemeral node. src/zookeeper/session.rs has the same messages."""
        sized = lambda data: struct.pack(">i", len(data)) + data
        hello = struct.pack(">iqiq", 0, 0, 30_000, 0) + sized(bytes(16)) + b"\0"
        open_to_all = struct.pack(">ii", 1, 31) + sized(b"world") + sized(b"anyone")
        create = struct.pack(">ii", 1, 1) + sized(f"/{name}".encode()) + sized(b"") + open_to_all + struct.pack(">i", 1)
        with socket.create_connection(("127.0.0.1", self.clients[node]), 1) as connection, connection.makefile("rb") as answers:
            for request in (hello, create):
                connection.sendall(sized(request))
                answer = answers.read(int.from_bytes(answers.read(4), "big"))
        return answer.endswith(name.encode())

    def locks(self):
        """The count includes a few nodes of ZooKeeper itself."""
        return int(self.wait_for(lambda: re.search(r"Node count: (\d+)", exchange_bytes(self.clients[0], b"srvr")), "the node count")[1])

    def log_index(self):
        return int(self.wait_for(lambda: re.search(r"Zxid: (\w+)", exchange_bytes(self.clients[0], b"srvr")), "the zxid")[1], 16)


class Redis(System):
    name = "redis"

    def start(self):
        ports = free_ports(NODES)
        for at, port in enumerate(ports):
            data = self.directory / f"data-{at}"
            data.mkdir()
            # RDB snapshots are off, because the append-only file already provides durability.
            self.processes.append(
                Process(
                    self.directory,
                    f"redis-{at}",
                    [
                        "redis-server",
                        "--port",
                        port,
                        "--bind",
                        "127.0.0.1",
                        "--dir",
                        data,
                        "--daemonize",
                        "no",
                        "--appendonly",
                        "yes",
                        "--appendfsync",
                        "always",
                        "--save",
                        "",
                    ],
                )
            )
        self.endpoints = [f"127.0.0.1:{port}" for port in ports]
        self.wait_for(lambda: all("PONG" in exchange_bytes(port, b"PING\r\n") for port in ports), "all nodes")


def postgres_programs():
    """The directory of the newest server that is installed, or None."""
    directories = [it.parent for it in Path("/usr/lib/postgresql").glob("*/bin/postgres")]
    return max(directories, key=lambda it: float(it.parent.name), default=None)


class Postgres(System):
    name = "postgres"

    def start(self):
        self.programs = postgres_programs()
        # PostgreSQL refuses to run as root; Debian's package comes with a user for it.
        if os.geteuid() == 0:
            shutil.chown(self.directory, "postgres", "postgres")
        data, port = self.directory / "data", free_port()
        testkit.run(self.programs / "initdb", "-D", data, "-U", "postgres", "-A", "trust", "--no-locale", "-E", "UTF8", user="postgres")
        self.processes.append(
            Process(
                self.directory,
                "postgres",
                [
                    self.programs / "postgres",
                    "-D",
                    data,
                    "-p",
                    port,
                    "-c",
                    "listen_addresses=127.0.0.1",
                    "-c",
                    "unix_socket_directories=",
                    "-c",
                    "fsync=on",
                    "-c",
                    "synchronous_commit=on",
                    "-c",
                    "max_connections=300",
                ],
                user="postgres",
                stop_signal=signal.SIGQUIT,
            )
        )
        self.endpoints = [f"127.0.0.1:{port}"]
        self.wait_for(lambda: attempt(self.programs / "pg_isready", "-h", "127.0.0.1", "-p", port).returncode == 0, "the server")


KINDS = {kind.name: kind for kind in (Leasehold, Etcd, ZooKeeper, Redis, Postgres)}


def start_cluster(options, name, directory, with_store=False):
    log_progress(f"starting {name}")
    if name == "leasehold":
        return Leasehold(directory, options.binary, with_store=with_store)
    return Etcd(directory, options.etcd) if name == "etcd" else KINDS[name](directory)
