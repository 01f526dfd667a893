"""The part `holding` of `run`: the memory of a node, and the CPU time for keeping many locks alive."""

import time

import report
from clusters import PEERS, cpu_of, log_progress, memory_of, wait_for_locks
from testkit import Process, expect

LOCKS_PER_CLIENT = 100
# The system, its method in `leasehold-peers hold`, and the object that the ttl applies to.
HOLD_METHODS = [
    ("leasehold", None, "lock"),
    ("etcd", "etcd-separate", "lock"),
    ("etcd", "etcd-shared", "client"),
    ("zookeeper", "zookeeper", "client"),
]


def measure(start, systems, is_brief):
    """Returns the table. `start` is a context manager that gives a new cluster of a system."""
    # In `period` seconds, each client sends one heartbeat.
    clients, period = (10, 1) if is_brief else (1000, 10)
    locks, rows = clients * LOCKS_PER_CLIENT, []
    for system, way, unit in [it for it in HOLD_METHODS if it[0] in systems]:
        with start(system) as cluster:
            time.sleep(period / 2)
            idle = memory_of(cluster.processes)
            if way:
                load = Process(cluster.directory, "hold", [PEERS, "hold", way, *cluster.endpoints, clients, LOCKS_PER_CLIENT])
                wait_for_locks(cluster, locks, load)
            else:
                load = cluster.hold(locks, clients, connections=clients)
            time.sleep(period)
            before = cpu_of(cluster.processes)
            time.sleep(2 * period)
            cpu, memory = (cpu_of(cluster.processes) - before) / (2 * period), memory_of(cluster.processes)
            load.check()
            left = cluster.locks()
            expect(left >= 0.99 * locks, f"{system} has kept only {left:,} of {locks:,} locks alive")
            rows.append([cluster.version(), unit, f"{idle} MiB", f"{memory} MiB", f"{cpu * 1e3:.0f} ms"])
            log_progress(", ".join(rows[-1]))
    return report.markdown(["", "a ttl for each", "memory, idle", f"with {locks:,} locks", "CPU time per second"], rows) + "\n"
