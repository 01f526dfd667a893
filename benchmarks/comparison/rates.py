"""The parts `local` and `slow` of `run`: the operations per second of each workload."""

import csv
import resource
import statistics
import time
from pathlib import Path

import report
import testkit
from clusters import PEERS, TICKS, Etcd, ZooKeeper, cpu_of, log_progress, start_cluster
from testkit import Failure, json_rows

# The operation that the table reports for each workload.
MEASURES = {"pair": "pair", "handover": "handover", "renew": "renew", "store": "write"}
# The other systems in measurement order: name in the report, cluster, locking method, workloads.
COLUMNS = [
    ("etcd", "etcd", "etcd-lock", {"pair", "handover", "renew"}),
    ("etcd", "etcd", "etcd-txn", {"pair"}),
    ("ZooKeeper", "zookeeper", "zookeeper", {"pair", "handover"}),
    ("Redlock", "redis", "redlock", {"pair", "renew"}),
    ("PostgreSQL", "postgres", "postgres", {"store"}),
]
# Number of connections for each locking method. Each is the fastest of the values that were tried, from 1 to 64.
CONNECTIONS = {"library": 1, "session": 8, "unary": 8, "http": 8, "etcd-lock": 8, "etcd-txn": 8, "zookeeper": 8, "redlock": 4, "postgres": 1}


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

    def baseline(self, directory):
        """Microseconds per fsync and per round trip, as medians over one second."""
        rows = json_rows(testkit.run(self.binary, "--output", "json", "bench", "baseline", "--data-dir", directory))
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


def measure(options, environment, plan, directory):
    """Returns the rows of one environment, and its table with the conditions."""
    clusters = {name: start_cluster(options, name, directory, with_store=True) for name in dict.fromkeys(step[1] for step in plan)}
    bench = Bench(options, clusters)
    bench.prepare(plan)
    rows, baselines, started, total = [], [], time.monotonic(), options.rounds * len(plan)
    for number in range(1, options.rounds + 1):
        baselines.append(bench.baseline(directory))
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
    sync, round_trip = (statistics.median(baseline[name] for baseline in baselines) / 1e3 for name in ("fdatasync", "round_trip"))
    failed = sum(row["failed"] for row in rows)
    return rows, (
        f"{report.table(rows, environment)}\n\n"
        f"Medians of {options.rounds} rounds of {options.seconds:g} s. An fsync took {sync:.2f} ms, and a round trip {round_trip:.2f} ms. "
        f"{f'{failed:,} operations' if failed else 'No operation'} failed."
    )


def save_rows(results, environment, rows):
    """Replaces the rows of one environment in the file."""
    earlier = csv.DictReader(results.read_text().splitlines()) if results.exists() else []
    rows = sorted(rows + [row for row in earlier if row["world"] != environment], key=lambda row: row["world"])
    with open(results, "w") as file:
        writer = csv.DictWriter(file, list(rows[0]), lineterminator="\n")
        writer.writeheader()
        writer.writerows(rows)
