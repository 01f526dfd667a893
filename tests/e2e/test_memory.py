#!/usr/bin/env python3
"""Checks that a restart and a catch-up by snapshot need at most a quarter more memory than running did."""

import re
import signal
import sys
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "testkit" / "python"))

from testkit import Cluster, expect, run_script, temporary_folder, wait_for

LEASES, PAIRS = 150_000, 150_000


def peak(node):
    return int(re.search(r"VmHWM:\s+(\d+)", Path(f"/proc/{node.process.pid}/status").read_text())[1]) // 1024


def main():
    with temporary_folder() as folder:
        cluster = Cluster(folder, settings="[snapshots]\nbytes = 25000000\nkeep = 10\n")
        node = cluster.follower()

        def highest(figure):
            return max(row[figure] or 0 for row in cluster.status().values())

        def load_until(figure, least, *workload):
            load = cluster.spawn("load", "bench", *workload, "--clients", 512, "--duration", "1h")
            wait_for(lambda: highest(figure) >= least, f"a {figure} of {least}", load, pause=0.3)
            load.stop(signal.SIGKILL)

        def snapshots():
            return {(file, file.stat().st_mtime_ns) for file in folder.glob("*/snapshot")}

        def start(what):
            index = highest("applied_index")
            node.start(cluster.binary)
            wait_for(lambda: cluster.status().get(node.name, {}).get("applied_index", 0) >= index, what, node.process, pause=0.3)
            print(f"{what}: {peak(node)} MiB, after {running} MiB")
            expect(peak(node) <= 1.25 * running, f"{what} needs more than 1.25 times the memory of running")

        load_until("claims", LEASES, "hold", "--resources", 2 * LEASES, "--ttl", "1h")
        load_until("last_token", highest("last_token") + PAIRS, "pair")
        running = peak(node)
        node.stop()
        start("a restart")
        node.stop(signal.SIGKILL)
        load_until("applied_index", highest("applied_index") + 100, "renew")
        before = snapshots()
        # Large renewals fill the log, and add nothing to the state.
        load = cluster.spawn("load", "bench", "renew", "--resources", 4000, "--clients", 4, "--duration", "1h")
        wait_for(lambda: len(snapshots() - before) == 2, "a snapshot on both other nodes", load, pause=0.3)
        load.stop(signal.SIGKILL)
        # The other follower has run through the load that this node must catch up with.
        running = max(running, min(peak(other) for other in cluster.nodes if other is not node))
        before = snapshots()
        start("a catch-up")
        expect(node.data / "snapshot" in dict(snapshots() - before), "the node has got no snapshot")


if __name__ == "__main__":
    run_script(main)
