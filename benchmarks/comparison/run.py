#!/usr/bin/env python3
"""Measures Leasehold, etcd, ZooKeeper, Redlock and PostgreSQL side by side, and writes docs/performance.md.

usage: benchmarks/comparison/run.py [--parts PART,...] [--rounds N] [--only NAME,...] [--cells CELL,...] [--data-dir DIR] ...

Installs what is missing from Debian's packages, and starts three nodes of each system on loopback, with every commit synced.

  local     the rate of each workload, on this machine as it is
  failover  the time from SIGKILL or SIGSTOP of the leader until the next grant
  holding   the CPU time and the memory of an idle cluster, with 100,000 locks, and with 5,000 clients
  slow      the rates with fsyncs of 2 ms and round trips of 1 ms

Each part prints its table, and replaces its own figures in docs/performance.md, docs/performance.svg and
benchmarks/comparison/results.csv. With --only, --cells, --no-report or --brief, the script writes only benchmarks/comparison/target/results.csv.

The script stops all its child processes, even when it is interrupted or killed. Its directory is deleted, unless it is killed.

Needs: Linux, cargo, python3; root for the slow environment, and for apt-get unless everything is there.
"""

import argparse
import contextlib
import csv
import os
import resource
import shutil
import statistics
import subprocess
import tempfile
import time
from pathlib import Path

import failover
import holding
import latency
import report
import testkit
from clusters import (
    PEERS,
    TICKS,
    Etcd,
    Leasehold,
    Postgres,
    Redis,
    ZooKeeper,
    cpu_of,
    describe_machine,
    durable_directory,
    etcd_version,
    leasehold_command,
    log_progress,
    postgres_programs,
)
from testkit import ROOT, Failure, json_rows, run_script, temporary_directory

HERE = Path(__file__).resolve().parent
DOCUMENT, RESULTS = ROOT / "docs" / "performance.md", HERE / "results.csv"
# The slow environment is last, because a process cannot leave it.
PARTS = ["local", "failover", "holding", "slow"]
ETCD_MIN = (3, 5)
# The operation that the table reports for each workload.
MEASURES = {"pair": "pair", "handover": "handover", "renew": "renew", "store": "write"}


# --- Prerequisites


NEEDED = {
    # The build always needs protoc, for etcd's client.
    "drivers": [
        ("protobuf-compiler", lambda: shutil.which("protoc")),
        ("libprotobuf-dev", lambda: Path("/usr/include/google/protobuf/descriptor.proto").exists()),
    ],
    "slow": [("iproute2", lambda: shutil.which("ip"))],
    "zookeeper": [("zookeeper", lambda: Path("/usr/share/java/zookeeper.jar").exists()), ("default-jre-headless", lambda: shutil.which("java"))],
    "redis": [("redis-server", lambda: shutil.which("redis-server"))],
    "postgres": [("postgresql", postgres_programs)],
}


@contextlib.contextmanager
def service_autostart_disabled():
    """Debian's packages start their services on installation, unless policy-rc.d forbids it."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():
        yield
        return
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    try:
        yield
    finally:
        policy.unlink()


def install(clusters, may):
    missing = [package for name in clusters for package, there in NEEDED.get(name, []) if not there()]
    if not missing:
        return
    command = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing]
    if not may or os.geteuid() != 0 or not shutil.which("apt-get"):
        raise Failure(f"missing: {', '.join(missing)}; as root: {' '.join(command)}")
    log_progress(f"installing {', '.join(missing)}")
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    with service_autostart_disabled():
        for step in (["apt-get", "update", "-qq"], command):
            done = subprocess.run(step, env=environment, stdout=subprocess.DEVNULL)
            if done.returncode:
                raise Failure(f"{' '.join(step)} failed with {done.returncode}")


def unpack_etcd(target):
    """Unpacks the etcd of Debian 13 from this machine's mirror. apt verifies the signatures, and keeps its state in a temporary directory."""
    mirrors = testkit.attempt("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout.split()
    if not mirrors:
        raise Failure("apt knows no Debian mirror to download etcd from; run apt-get update, or pass etcd 3.5 or later with --etcd PATH")
    log_progress("downloading the etcd of Debian 13")
    with temporary_directory() as directory:
        (directory / "lists").mkdir()
        (directory / "sources.list").write_text(f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirrors[0]} trixie main\n")
        apt = [
            "apt-get",
            f"-oDir::Etc::SourceList={directory}/sources.list",
            "-oDir::Etc::SourceParts=-",
            f"-oDir::State::Lists={directory}/lists",
            f"-oDir::Cache={directory}",
        ]
        testkit.run(*apt, "update")
        testkit.run(*apt, "download", "etcd-server/trixie", cwd=directory)
        target.mkdir(parents=True, exist_ok=True)
        testkit.run("dpkg-deb", "--extract", *directory.glob("*.deb"), target)


def etcd_command(given, may_install):
    """The given etcd, or a recent one in the PATH, or the Debian 13 package."""
    command, target = given or "etcd", HERE / "target" / "etcd"
    if not given and etcd_version(command) < ETCD_MIN:
        unpacked = target / "usr" / "bin" / "etcd"
        if may_install and not unpacked.exists():
            unpack_etcd(target)
        command = unpacked if unpacked.exists() else command
    if (version := etcd_version(command)) < ETCD_MIN:
        found = f"has version {'.'.join(map(str, version))}" if version else "prints no etcd version"
        raise Failure(f"{command} {found}, but the comparison needs etcd 3.5 or later; pass one with --etcd PATH")
    return command


def build_drivers():
    if not shutil.which("cargo"):
        raise Failure("cargo is missing: install Rust from https://rustup.rs")
    if subprocess.run(["cargo", "build", "--release", "--locked"], cwd=HERE).returncode:
        raise Failure(f"cargo build --release --locked failed in {HERE.name}")


# The other systems in measurement order: name in the report, cluster, locking method, workloads.
COLUMNS = [
    ("etcd", "etcd", "etcd-lock", {"pair", "handover", "renew"}),
    ("etcd", "etcd", "etcd-txn", {"pair"}),
    ("ZooKeeper", "zookeeper", "zookeeper", {"pair", "handover"}),
    ("Redlock", "redis", "redlock", {"pair", "renew"}),
    ("PostgreSQL", "postgres", "postgres", {"store"}),
]
KINDS = {kind.name: kind for kind in (Leasehold, Etcd, ZooKeeper, Redis, Postgres)}
# Number of connections for each locking method. Each is the fastest of the values that were tried, from 1 to 64.
CONNECTIONS = {"library": 1, "session": 8, "unary": 8, "etcd-lock": 8, "etcd-txn": 8, "zookeeper": 8, "redlock": 4, "postgres": 1}


# --- Measuring


def cpu_of_machine():
    """CPU seconds of the whole machine, without idle and iowait."""
    user, nice, system, _, _, irq, softirq, steal, *_ = map(int, Path("/proc/stat").read_text().split()[1:11])
    return (user + nice + system + irq + softirq + steal) / TICKS


def cpu_of_load():
    used = resource.getrusage(resource.RUSAGE_CHILDREN)
    return used.ru_utime + used.ru_stime


class Bench:
    """The running clusters of one environment."""

    def __init__(self, options, clusters):
        self.options, self.binary, self.clusters = options, options.binary, clusters

    def command(self, cluster, way, workload, clients, seconds, warmup):
        if cluster.name == "leasehold":
            return [
                self.binary,
                "--endpoints",
                ",".join(cluster.endpoints),
                "--store",
                cluster.store,
                "--output",
                "json",
                "bench",
                workload,
                "--over",
                way,
                "--clients",
                clients,
                "--connections",
                CONNECTIONS[way],
                "--duration",
                f"{seconds}s",
                "--warmup",
                f"{warmup}s",
            ]
        return [
            PEERS,
            "load",
            way,
            workload,
            "--endpoints",
            ",".join(cluster.endpoints),
            "--connections",
            CONNECTIONS[way],
            "--clients",
            clients,
            "--seconds",
            seconds,
            "--warmup",
            warmup,
        ]

    def load(self, step, seconds):
        """Runs one step of the plan. Returns its row."""
        system, name, way, workload, clients = step
        cluster = self.clusters[name]
        # Look up the leader again, because it may have changed.
        if isinstance(cluster, (Etcd, ZooKeeper)):
            cluster.find_leader()
        before = time.monotonic(), cpu_of(cluster.processes), cpu_of_load(), cpu_of_machine()
        rows = json_rows(testkit.run(*self.command(cluster, way, workload, clients, seconds, self.options.warmup)))
        after = time.monotonic(), cpu_of(cluster.processes), cpu_of_load(), cpu_of_machine()
        for process in cluster.processes:
            process.check()
        wall, servers, load, machine = (new - old for new, old in zip(after, before))
        good = next((row for row in rows if (row["measure"], row["outcome"]) == (MEASURES[workload], "ok")), None)
        if not good:
            raise Failure(f"{way}: no {workload} of {clients} clients succeeded")
        return {
            "system": system,
            "way": way,
            "workload": workload,
            "clients": clients,
            "per_second": round(good["per_second"], 1),
            "p50_us": round(good["latency_us"]["p50"]),
            "p99_us": round(good["latency_us"]["p99"]),
            "failed": sum(row["count"] for row in rows if row["outcome"] != "ok"),
            "servers_cores": round(servers / wall, 2),
            "load_cores": round(load / wall, 2),
            "elsewhere_cores": round(max(0.0, machine - servers - load) / wall, 2),
        }

    def prepare(self, plan):
        """Verifies that each system really performs the counted operations, and warms it up."""
        for system, name, way, workload, _ in {step[2]: step for step in reversed(plan)}.values():
            log_progress(f"checking and warming up {system}: {way}")
            if name != "leasehold":
                testkit.run(PEERS, "verify", way, "--endpoints", ",".join(self.clusters[name].endpoints))
            self.load((system, name, way, workload, 64), self.options.settle if name == "zookeeper" else 1)

    def floor(self, directory):
        """Microseconds per fsync and per round trip, as medians over one second."""
        rows = json_rows(testkit.run(self.binary, "--output", "json", "bench", "floor", "--data-dir", directory))
        return {row["measure"]: row["latency_us"]["p50"] for row in rows}


def plan_of(environment, options):
    """The steps of one round: name in the report, cluster, locking method, workload and clients."""
    lines = report.LINES[environment]
    cells = dict.fromkeys(line[:2] for line in lines)
    if options.cells:
        cells = [(cell.partition(":")[0], cell.partition(":")[2]) for cell in options.cells.split(",")]
        if not all(workload in MEASURES and clients.isdigit() and int(clients) > 0 for workload, clients in cells):
            raise Failure(f"--cells {options.cells}: each is one of {', '.join(MEASURES)}, a colon and a number of clients")
    plan = []
    for workload, clients in cells:
        ways = [way for *cell, way in lines if cell == [workload, int(clients)]] or ["session" if workload == "renew" else "library"]
        plan += [("Leasehold", "leasehold", way, workload, int(clients)) for way in ways]
        plan += [(*column, workload, int(clients)) for *column, workloads in COLUMNS if workload in workloads]
    plan = [step for step in plan if step[1] in options.only]
    if not plan:
        raise Failure("none of these systems does any of these workloads")
    return plan


def start(options, name, directory, with_store):
    log_progress(f"starting {name}")
    if name == "leasehold":
        return Leasehold(directory, options.binary, options.leasehold is None, with_store)
    return Etcd(directory, options.etcd) if name == "etcd" else KINDS[name](directory)


def measure_rates(options, environment, plan, directory):
    """Returns the rows of one environment, and its table with the conditions."""
    clusters = {name: start(options, name, directory, with_store=True) for name in dict.fromkeys(step[1] for step in plan)}
    bench = Bench(options, clusters)
    bench.prepare(plan)
    rows, floors, started, total = [], [], time.monotonic(), options.rounds * len(plan)
    for number in range(1, options.rounds + 1):
        floors.append(bench.floor(directory))
        for step in plan:
            rows.append(row := {"world": environment, "round": number, **bench.load(step, options.seconds)})
            left = (time.monotonic() - started) / len(rows) * (total - len(rows)) / 60
            log_progress(
                "{world} {round}  {workload:<8} x{clients:<4} {way:<10} {per_second:>9,.0f}/s  p50 {p50_us:>6} µs  p99 {p99_us:>6} µs  "
                "{servers_cores:.2f}+{load_cores:.2f} cores  {failed} failed".format(**row)
                + f"  {left:.0f} min left"
            )
    if (busy := statistics.median(row["elsewhere_cores"] for row in rows)) > 0.5:
        log_progress(f"other processes used {busy:.2f} cores meanwhile, so these figures say little")
    sync, round_trip = (statistics.median(floor[name] for floor in floors) / 1e3 for name in ("fdatasync", "round_trip"))
    failed = sum(row["failed"] for row in rows)
    return rows, (
        f"{report.table(rows, environment)}\n\n{', '.join(cluster.version() for cluster in clusters.values())}.\n"
        f"Medians of {options.rounds} rounds of {options.seconds:g} s. An fsync took {sync:.2f} ms, and a round trip {round_trip:.2f} ms. "
        f"{f'{failed:,} operations' if failed else 'No operation'} failed."
    )


def save_rows(results, environment, rows):
    """Replaces the rows of one environment in the file. Returns the rows of all environments."""
    earlier = csv.DictReader(results.read_text().splitlines()) if results.exists() else []
    rows = sorted(rows + [row for row in earlier if row["world"] != environment], key=lambda row: row["world"])
    with open(results, "w") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
    return rows


def positive(kind):
    def parse(text):
        value = kind(text)
        if value <= 0:
            raise ValueError
        return value

    parse.__name__ = f"positive {kind.__name__}"
    return parse


def names(allowed):
    def parse(text):
        if not set(text.split(",")) <= set(allowed):
            raise argparse.ArgumentTypeError(f"{text} is not allowed; there are {', '.join(allowed)}")
        return [name for name in allowed if name in text.split(",")]

    return parse


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=positive(int), default=5)
    parser.add_argument("--seconds", type=positive(float), default=3, help="that count, for each cell (3)")
    parser.add_argument("--warmup", type=positive(float), default=1, help="seconds before them (1)")
    parser.add_argument(
        "--settle", type=positive(float), default=20, help="seconds of load on ZooKeeper before the first round (20): Java compiles meanwhile"
    )
    parser.add_argument("--faults", type=positive(int), default=5, help="faults of each kind in the part failover (5)")
    parser.add_argument("--parts", type=names(PARTS), default=PARTS, help=f"some of {', '.join(PARTS)}")
    parser.add_argument("--only", type=names(KINDS), default=list(KINDS), help=f"systems: some of {', '.join(KINDS)}")
    parser.add_argument("--cells", help="workloads and clients, such as pair:1,store:64 (those of the report)")
    parser.add_argument(
        "--data-dir", type=Path, default=Path(tempfile.gettempdir()), help="on which disk: a directory, in which one is made and deleted again"
    )
    parser.add_argument("--leasehold", type=Path, help="this command instead of one that is built")
    parser.add_argument("--etcd", metavar="PATH", help="etcd 3.5 or later (the one in the PATH, or else that of Debian 13)")
    parser.add_argument("--no-install", action="store_true", help="install nothing")
    parser.add_argument("--no-report", action="store_true", help="do not write docs/performance.md")
    parser.add_argument("--brief", action="store_true", help="only check that the parts work, with short runs")
    if parser.parse_args().brief:
        parser.set_defaults(rounds=1, seconds=1, warmup=0.1, settle=2, faults=1, no_report=True)
    return parser.parse_args()


def run(options):
    plans = {part: plan_of(part, options) for part in options.parts if part in report.LINES}
    if "slow" in plans and os.geteuid() != 0:
        raise Failure("the slow environment needs root; run as root, or omit slow from --parts")
    writes_document = len(options.only) == len(KINDS) and not (options.cells or options.no_report)
    data_dir = durable_directory(options.data_dir)
    install(["drivers", *options.parts, *options.only], not options.no_install)
    if "etcd" in options.only:
        options.etcd = etcd_command(options.etcd, not options.no_install)
    if options.parts != ["failover"]:
        build_drivers()
    options.binary = leasehold_command(options.leasehold)
    with_leader = [name for name in options.only if hasattr(KINDS[name], "find_leader")]

    @contextlib.contextmanager
    def start_alone(name):
        with temporary_directory(data_dir) as directory:
            yield start(options, name, directory, with_store=False)

    for part in options.parts:
        if part == "failover":
            text = failover.measure(start_alone, with_leader, options.faults)
        elif part == "holding":
            text = holding.measure(start_alone, with_leader, options.brief)
        else:
            if part == "slow":
                latency.enter()
            with temporary_directory(data_dir) as directory:
                rows, text = measure_rates(options, part, plans[part], directory)
            plot = report.plot(save_rows(RESULTS if writes_document else HERE / "target" / RESULTS.name, part, rows))
            if writes_document:
                DOCUMENT.with_suffix(".svg").write_text(plot)
        text += f"\n{describe_machine(data_dir)}"
        print(f"\n{text}\n", flush=True)
        document = report.with_section(DOCUMENT, part, text)
        if writes_document:
            DOCUMENT.write_text(document)


if __name__ == "__main__":
    run_script(lambda: run(arguments()))
