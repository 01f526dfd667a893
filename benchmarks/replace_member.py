#!/usr/bin/env python3
"""Measures the replacement of a dead member while clients hold many leases.

    cargo build --release
    benchmarks/replace_member.py                     # 1,000,000 leases; about five minutes, 6 GB of memory
    benchmarks/replace_member.py --leases 50000      # a quick trial

Starts three nodes on this machine. One program holds the leases and renews them, and another one acquires and
releases free resources. Then one node is killed, and a node on an empty disk takes its place. Prints how long this took,
how many leases were lost, and the p99 of the pairs before and during the replacement. Fails if a lease was lost, or if it took
longer or slowed the pairs down more than the limits say.
"""

import argparse
import signal
import time

from testkit import LEASEHOLD, Cluster, Failure, json_rows, run_script, temporary_directory, wait_for

SECONDS_MAX = 60
P99_RATIO_MAX = 3


def rows(load, measure):
    """Waits for a load to finish, and returns its results by outcome."""
    return {row["outcome"]: row for row in json_rows(load.finish()) if row["measure"] == measure}


def p99(load):
    return rows(load, "pair")["ok"]["latency_us"]["p99"] / 1000


def measure(leases, time_scale, directory):
    # One client address may have half of all claims.
    cluster = Cluster(directory, settings="[cluster]\nclaims_max = 10000000\nclaim_bytes_max = 640000000\n")
    pairs = lambda seconds: cluster.spawn("pairs", "bench", "pair", "--rate", 2000, "--clients", 256, "--duration", f"{seconds * time_scale:g}s")
    holding = cluster.spawn(
        "holding",
        "bench",
        "hold",
        "--resources",
        leases,
        "--clients",
        1000,
        "--ttl",
        "10m",
        "--warmup",
        "0s",
        "--duration",
        f"{(SECONDS_MAX + 60) * time_scale:g}s",
    )
    claims = [0]

    def holds_all():
        """Under this load, a request may fail, and the load does not retry it. So the count only has to stop growing."""
        time.sleep(2)
        claims.append(max((node["claims"] for node in cluster.status().values()), default=0))
        return claims[-1] >= 0.9 * leases and claims[-1] == claims[-2]

    wait_for(holds_all, "all leases", holding, timeout=3600)
    before = p99(pairs(15))
    dead = cluster.follower()
    load = pairs(30)
    dead.stop(signal.SIGKILL)
    cluster.endpoints.remove(dead.address)
    # In production, the new node has its own CPUs.
    new = cluster.new_node(dead.name).start("nice", "-n", 19, LEASEHOLD)
    began = time.monotonic()
    cluster.run("cluster", "--timeout", "120s", "replace", dead.name, new.address)
    took = time.monotonic() - began
    return took, before, p99(load), {outcome: row["count"] for outcome, row in rows(holding, "lease").items()}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--leases", type=int, default=1_000_000)
    parser.add_argument("--brief", action="store_true", help="only check that the script works, with short runs")
    options = parser.parse_args()
    leases, time_scale = (5000, 0.2) if options.brief else (options.leases, 1)
    with temporary_directory() as directory:
        took, before, meanwhile, kept = measure(leases, time_scale, directory)
    print(f"replaced in {took:.1f} s; leases: {kept}; p99 of a pair: {before:.1f} ms before, {meanwhile:.1f} ms meanwhile")
    is_slow = took > SECONDS_MAX or meanwhile > P99_RATIO_MAX * before
    if list(kept) != ["ok"] or (is_slow and not options.brief):
        raise Failure("a lease was lost, or the replacement exceeded SECONDS_MAX or P99_RATIO_MAX")


run_script(main)
