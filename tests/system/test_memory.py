"""The peak memory of a node."""

import re
import signal
from pathlib import Path

from testkit import Cluster, wait_for

LEASES, PAIRS = 150_000, 150_000


def peak_mib(node):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) // 1024


def test_restart_and_snapshot_install_need_at_most_25_percent_extra_memory(directory):
    cluster = Cluster(directory, settings="[snapshots]\nbytes = 25000000\nkeep_entries = 10\n")
    node = cluster.follower()

    def highest(field):
        return max(row[field] or 0 for row in cluster.status().values())

    def load_until(field, minimum, *workload):
        load = cluster.spawn("load", "bench", *workload, "--clients", 512, "--duration", "1h")
        wait_for(lambda: highest(field) >= minimum, f"a {field} of {minimum}", load, pause=0.3)
        load.stop(signal.SIGKILL)

    def snapshots():
        return {(file, file.stat().st_mtime_ns) for file in directory.glob("*/snapshot")}

    def start(what):
        index = highest("applied_index")
        node.start(cluster.binary)
        wait_for(lambda: cluster.status().get(node.name, {}).get("applied_index", 0) >= index, what, node.process, pause=0.3)
        print(f"{what}: {peak_mib(node)} MiB, after {running} MiB")
        assert peak_mib(node) <= 1.25 * running, f"{what} needs more than 1.25 times the memory of running"

    load_until("claims", LEASES, "hold", "--resources", 2 * LEASES, "--ttl", "1h")
    load_until("revision", highest("revision") + 2 * PAIRS, "pair")
    running = peak_mib(node)
    node.stop()
    start("a restart")
    node.stop(signal.SIGKILL)
    load_until("applied_index", highest("applied_index") + 100, "renew")
    before = snapshots()
    # Large renewals fill the log, and add nothing to the state.
    load = cluster.spawn("load", "bench", "renew", "--resources", 4000, "--clients", 4, "--duration", "1h")
    wait_for(lambda: len(snapshots() - before) == 2, "a snapshot on both other nodes", load, pause=0.3)
    load.stop(signal.SIGKILL)
    # The other follower has processed the same entries without a restart, so it serves as the baseline.
    running = max(running, min(peak_mib(other) for other in cluster.nodes if other is not node))
    before = snapshots()
    start("a catch-up")
    assert node.data / "snapshot" in dict(snapshots() - before), "the node received no snapshot"
