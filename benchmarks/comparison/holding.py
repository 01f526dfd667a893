"""The part `holding` of `run`: the memory and the CPU time of an idle cluster, and for keeping many locks alive."""

import time

import report
from clusters import PEERS, cpu_of, log_progress, memory_of, wait_for_locks
from testkit import Process, expect

# The system, its method in `leasehold bench hold` or `leasehold-peers hold`, and the method's name in the table.
HOLD_METHODS = [
    ("leasehold", "library", "Leasehold"),
    ("etcd", "etcd-separate", "etcd, a lease for each lock"),
    ("etcd", "etcd-shared", "etcd, a lease for each client"),
    ("zookeeper", "zookeeper", "ZooKeeper, a session for each client"),
]


def usage(cluster, seconds):
    """Lets the cluster settle. Returns its CPU time per second, the memory of its largest node, and its log entries per second."""
    time.sleep(seconds / 2)
    entries, began, cpu = cluster.log_index(), time.monotonic(), cpu_of(cluster.processes)
    time.sleep(seconds)
    cpu, took = cpu_of(cluster.processes) - cpu, time.monotonic() - began
    return f"{cpu / took * 1e3:.0f} ms", f"{memory_of(cluster.processes)} MiB", f"{(cluster.log_index() - entries) / took:.0f}"


def usage_while_holding(cluster, way, clients, each, seconds):
    locks = clients * each
    if cluster.name == "leasehold":
        load = cluster.hold(locks, clients, connections=clients, over=way)
    else:
        load = Process(cluster.directory, "hold", [PEERS, "hold", way, *cluster.endpoints, clients, each])
        wait_for_locks(cluster, locks, load)
    figures = usage(cluster, seconds)
    load.check()
    left = cluster.locks()
    expect(left >= 0.99 * locks, f"{cluster.name} has kept only {left:,} of {locks:,} locks alive")
    return figures


def measure(start, systems, renewals, is_brief):
    """Returns the table. `start` is a context manager that gives a new cluster of a system. A figure covers `renewals` of each client."""
    # In `period` seconds, each client sends one heartbeat.
    few, many, each, period = (10, 50, 100, 0.5) if is_brief else (1_000, 5_000, 100, 10)
    rows, seconds = [], renewals * period
    for system, way, name in [it for it in HOLD_METHODS if it[0] in systems]:
        with start(system) as cluster:
            idle_cpu, idle_memory, _ = usage(cluster, seconds / 2)
            cpu, memory, _ = usage_while_holding(cluster, way, few, each, seconds)
        with start(system) as cluster:
            clients_cpu, _, entries = usage_while_holding(cluster, way, many, 1, seconds)
        rows.append([name, idle_cpu, cpu, clients_cpu, idle_memory, memory, entries])
        log_progress(", ".join(rows[-1]))
    locks, clients = f"{few * each:,} locks", f"{many:,} clients"
    header = ["", "CPU, idle", f"CPU, {locks}", f"CPU, {clients}", "memory, idle", f"memory, {locks}", f"log entries, {clients}"]
    return report.markdown(header, rows)
