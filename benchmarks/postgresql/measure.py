#!/usr/bin/env python3
"""How fast the store is with PostgreSQL, beside the embedded engine and beside plain writes of the same server.

    cargo build --release
    (cd benchmarks/comparison && cargo build --release)      # needs protoc, for the client of etcd
    benchmarks/postgresql/measure.py

Prints two tables. Each figure is the median of --rounds rounds, each of which measures all variants.
"""

import argparse
import json
import os
import statistics
import sys

from testkit import LEASEHOLD, ROOT, run, run_script, temporary_directory

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import start_pair
from stores import Leases, replicas, start_embedded

PEERS = ROOT / "benchmarks" / "comparison" / "target" / "release" / "leasehold-peers"


def through_a_store(address, clients):
    rows = run(
        LEASEHOLD,
        "--store",
        address,
        "--output",
        "json",
        "bench",
        "store",
        "--clients",
        str(clients),
        "--duration",
        f"{options.seconds}s",
        "--warmup",
        f"{options.warmup}s",
    )
    return json.loads(rows.splitlines()[0])["per_second"]


def plain(way, server, clients):
    """Measures with one and with two connections, and returns the better result."""
    load = [
        PEERS,
        "load",
        way,
        "store",
        "--endpoints",
        f"{server.directory}:{server.port}",
        "--clients",
        str(clients),
        "--seconds",
        str(options.seconds),
        "--warmup",
        options.warmup,
    ]
    return max(json.loads(run(*load, "--connections", str(links)).splitlines()[0])["per_second"] for links in (1, 2))


def busy_resource(*stores):
    """64 clients read and write one resource."""
    rows = run(PEERS, "load", "busy-resource", "store", "--endpoints", ",".join(stores), "--seconds", options.seconds, "--warmup", options.warmup)
    return json.loads(rows.splitlines()[0])["per_second"]


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--brief", action="store_true", help="only check that the script works, with short runs")
    parser.set_defaults(seconds=3, warmup=2)
    if parser.parse_args().brief:
        parser.set_defaults(rounds=1, seconds=1, warmup=0)
    return parser.parse_args()


def main():
    with temporary_directory() as directory:
        primary, _ = start_pair(directory, fsync=True)
        cluster = Leases(directory)
        os.environ.update(cluster.environment())
        embedded = start_embedded(cluster)
        with replicas(cluster, primary.url(), primary.url()) as [store, second]:
            figures = {}
            for _ in range(options.rounds):
                for clients in (1, 64, 512):
                    for name, measured in [
                        ("embedded", through_a_store(embedded.address, clients)),
                        ("postgres", through_a_store(store.address(), clients)),
                        ("upserts", plain("postgres-upserts", primary, clients)),
                        ("at once", plain("postgres-at-once", primary, clients)),
                    ]:
                        figures.setdefault((clients, name), []).append(measured)
                for name, stores in [("embedded", [embedded.address]), ("one", [store.address()]), ("two", [store.address(), second.address()])]:
                    figures.setdefault(("busy", name), []).append(busy_resource(*stores))
        of = {name: statistics.median(measured) for name, measured in figures.items()}
    print("| writes a second | embedded | PostgreSQL | plain upserts | as one statement |\n|---|---:|---:|---:|---:|")
    for clients in (1, 64, 512):
        figures = " | ".join(f"{of[clients, name]:,.0f}" for name in ("embedded", "postgres", "upserts", "at once"))
        print(f"| {clients} client{'s' * (clients > 1)} | {figures} |")
    print("\n| operations a second | embedded | PostgreSQL | through two stores |\n|---|---:|---:|---:|")
    print(f"| one resource, 64 clients | {' | '.join(format(of['busy', name], ',.0f') for name in ('embedded', 'one', 'two'))} |")


if __name__ == "__main__":
    options = arguments()
    run_script(main)
