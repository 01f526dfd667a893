#!/usr/bin/env python3
"""Measures Leasehold at its limits: under overload, with many leases, and in long runs.

usage: benchmarks/comparison/limits.py [--only PART,...] [--brief] [--data-dir DIR] [--leasehold COMMAND]

Parts, each on three new nodes with the shipped defaults, on loopback, with every commit synced:

  saturation  pairs of 1,024 clients for --minutes: does any node start an election?
  overload    three times the sustainable renewal rate: does a lease end whose client sent in time?
  beside      500,000 leases with a ttl of 30 s: the p99 of a pair beside them, and the memory before, with and after them
  restart     the peak memory of a restart and of a catch-up by snapshot, against the peak in a burst of pairs
  million     the same with 1,000,000 leases, and the rate of pairs beside them
  expire      100,000 leases that end together: how long does a concurrent acquire take?
  failover    SIGKILL of the leader to the next grant, --kills times
  sizing      measures and writes the table in docs/scale.md

Prints the figures, and updates them in benchmarks/comparison/target/limits.json. Memory is the RSS of the largest node.
A part fails if its load does not work, but never because it is slow.
The script stops all its child processes, even when it is interrupted or killed.
"""

import argparse
import json
import math
import os
import signal
import tempfile
import time
from contextlib import contextmanager, suppress
from pathlib import Path

import report
import testkit
from clusters import Leasehold, cpu_of, describe_build, describe_machine, durable_directory, leasehold_command, log_progress, memory_of
from testkit import ROOT, Failure, expect, json_rows, run_script, temporary_directory, wait_for

RESULTS = Path(__file__).resolve().parent / "target" / "limits.json"
SCALE = ROOT / "docs" / "scale.md"
MIB = 1 << 20
# The timeout for states that take longer to reach than a startup.
LONG = 600
# The columns of the sizing table: leases, clients, and the ttl in seconds.
SIZES = [(1_000, 100, 30), (100_000, 1_000, 30), (500_000, 2_000, 30)]
# The recommended memory limit is this multiple of the peak.
HEADROOM = 1.5
BURST = ("--clients", 512)


def size(full):
    return max(1, full // 50) if options.brief else full


def seconds(full):
    return 1 if options.brief else full


@contextmanager
def new_cluster():
    with temporary_directory(options.data_dir) as directory:
        yield Leasehold(directory, options.leasehold)


def row_of(rows, measure, outcome="ok"):
    return next((row for row in rows if row["measure"] == measure and row["outcome"] == outcome), None)


def counts(rows, measure):
    return {row["outcome"]: row["count"] for row in rows if row["measure"] == measure}


def ms(row, percentile):
    return None if row is None else round(row["latency_us"][percentile] / 1000, 3)


def pairs(cluster, duration, *load, warmup=0):
    rows = cluster.rows("bench", "pair", *load, "--duration", f"{seconds(duration)}s", "--warmup", f"{warmup}s")
    row, outcomes = row_of(rows, "pair"), {row["outcome"] for row in rows}
    expect(row and "TOO_MANY_CLAIMS" not in outcomes, f"the pairs have ended with {', '.join(outcomes)}; check the limits of the cluster")
    return {
        "per_second": round(row["per_second"]),
        "p50_ms": ms(row, "p50"),
        "p99_ms": ms(row, "p99"),
        "max_ms": ms(row, "max"),
        **counts(rows, "pair"),
    }


def peak_of(*nodes):
    return memory_of([node.process for node in nodes], "VmHWM")


def start_and_catch_up(cluster, node):
    """Starts a stopped node. Returns the seconds until it has applied all entries that it has missed."""
    index, began = cluster.highest("applied_index"), time.monotonic()
    node.start(cluster.binary)
    wait_for(
        lambda: cluster.status().get(node.name, {}).get("applied_index", 0) >= index,
        f"{node.name} to catch up",
        *cluster.processes,
        timeout=LONG,
        pause=0.1,
    )
    return round(time.monotonic() - began, 1)


def snapshot_time(node):
    with suppress(FileNotFoundError):
        return (node.data / "snapshot").stat().st_mtime_ns


def disk_space(node):
    # `du` fails if the node deletes a file meanwhile, but still prints the sum.
    return int(testkit.attempt("du", "-sm", node.data).stdout.split()[0])


def written_mib():
    """The writes to all disks of the machine. /proc/PID/io can be ten times too high, because it counts whole folios of the page cache."""
    return sum(int((it.parent / "stat").read_text().split()[6]) for it in Path("/sys/block").glob("*/device")) * 512 / MIB


# --- The parts


def saturation(cluster):
    term = cluster.highest("term")
    seen = pairs(cluster, options.minutes * 60, "--clients", 1024)
    return {**seen, "changes of term": cluster.highest("term") - term}


def overload(cluster):
    leases, clients = size(100_000), size(1000)
    renew = ("bench", "renew", "--resources", leases, "--ttl", "10s")
    borne = row_of(cluster.rows(*renew, "--clients", clients, "--duration", f"{seconds(5)}s"), "renew")["per_second"]
    messages = 3 * borne / (leases / clients)
    # Enough clients that the offered load does not drop when responses slow down.
    rows = cluster.rows(
        *renew, "--clients", 4 * clients, "--rate", round(messages * 4), "--duration", f"{seconds(30)}s", "--warmup", "0s", "--timeout", "10s"
    )
    return {"borne a second": round(borne), "offered a second": round(3 * borne), **counts(rows, "renew")}


def beside(cluster):
    steady_pairs = lambda: pairs(cluster, 30, "--rate", 2000, "--clients", 256, warmup=seconds(2))
    term = cluster.highest("term")
    time.sleep(seconds(5))
    seen = {"MiB idle": memory_of(cluster.processes), "pairs alone": steady_pairs()}
    hold = cluster.hold(size(500_000), size(1000), ttl="10s" if options.brief else "30s")
    seen |= {
        "pairs beside": steady_pairs(),
        "leases": cluster.locks(),
        "MiB with them": memory_of(cluster.processes),
        "changes of term": cluster.highest("term") - term,
    }
    log_progress(f"{seen}\nwaiting for the leases to expire")
    hold.stop(signal.SIGKILL)
    wait_for(lambda: cluster.locks() == 0, "the end of all leases", *cluster.processes, pause=1)
    after, step = {}, seconds(20)
    for elapsed in range(step, seconds(300) + 1, step):
        time.sleep(step)
        after[elapsed] = memory_of(cluster.processes)
        # The first minute does not count as stable, because a node remembers ended request ids for that long.
        if elapsed >= 140 and after[elapsed] >= 0.98 * after[elapsed - 60]:
            break
    return seen | {"MiB by seconds after their end": after}


def restart(cluster):
    term, follower = cluster.highest("term"), cluster.follower()
    seen = {"burst": pairs(cluster, 40, *BURST), "peak MiB of running": peak_of(follower), "restarts": []}
    # Several restarts, because the peak depends on the length of the log since the last snapshot.
    for _ in range(size(3)):
        follower.stop(signal.SIGKILL)
        seen["restarts"].append({"MiB on disk": disk_space(follower), "s": start_and_catch_up(cluster, follower), "peak MiB": peak_of(follower)})
        pairs(cluster, 6, *BURST)
    # The leader keeps 1,000 entries before its snapshot. A follower that has missed more gets the snapshot.
    follower.stop()
    leader, behind = cluster.leader(), cluster.highest("applied_index")
    write_entries = lambda: pairs(cluster, 3, "--clients", 16)
    wait_for(lambda: write_entries() and cluster.highest("applied_index") > behind + 3000, "3,000 entries", timeout=LONG)
    earlier = snapshot_time(leader)
    wait_for(lambda: write_entries() and snapshot_time(leader) != earlier, "a snapshot of the leader", timeout=LONG)
    seen["catch-up"] = {
        "leader's peak MiB before": peak_of(leader),
        "s": start_and_catch_up(cluster, follower),
        "peak MiB": peak_of(follower),
        "leader's peak MiB after": peak_of(leader),
    }
    return seen | {"changes of term": cluster.highest("term") - term}


def million(cluster):
    seen = {"burst without leases": pairs(cluster, 5, *BURST)}
    term, began = cluster.highest("term"), time.monotonic()
    # Holds a million leases even with --brief, because docs/scale.md says that the default limits allow one client this
    # many.
    cluster.hold(1_000_000, 512, ttl="1h")
    if missing := 1_000_000 - cluster.locks():
        rest = cluster.hold(missing, min(missing, 64), ttl="1h")
        wait_for(lambda: cluster.locks() == 1_000_000, "the rest of the million within the default limits", rest, timeout=60)
    seen |= {"taken in s": round(time.monotonic() - began, 1), "changes of term while taking them": cluster.highest("term") - term}
    # These leases use up the quota of one client address, and the acquire-release load uses the same address.
    cluster.run("cluster", "set", "claims_max", 4_000_000)
    cluster.run("cluster", "set", "claim_bytes_max", 256 * MIB)
    return seen | restart(cluster)


def expire(cluster):
    rows = cluster.rows("bench", "expire", "--clients", size(1000), "--resources", size(100_000), "--ttl", "10s")
    late, before, meanwhile = (row_of(rows, name) for name in ("late", "acquire_before", "acquire_meanwhile"))
    return {
        "late": {"count": late["count"], "p50_ms": ms(late, "p50"), "max_ms": ms(late, "max")},
        "acquire before": {"p50_ms": ms(before, "p50"), "p99_ms": ms(before, "p99")},
        "acquire meanwhile": {
            **counts(rows, "acquire_meanwhile"),
            "p50_ms": ms(meanwhile, "p50"),
            "p99_ms": ms(meanwhile, "p99"),
            "max_ms": ms(meanwhile, "max"),
        },
    }


def failover():
    rows = json_rows(
        testkit.run(options.leasehold, "--output", "json", "bench", "failover", "--kills", size(options.kills), "--data-dir", options.data_dir)
    )
    grant = row_of(rows, "grant")
    return {
        "kills": counts(rows, "grant"),
        "p50_ms": ms(grant, "p50"),
        "p90_ms": ms(grant, "p90"),
        "p99_ms": ms(grant, "p99"),
        "max_ms": ms(grant, "max"),
        "leases": counts(rows, "lease"),
    }


def usage(cluster, duration):
    """Watches the leader. Returns its CPU seconds, log entries and written MiB, each per second, and its peak MiB on disk."""
    leader, space = cluster.leader(), 0
    read = lambda: (cpu_of([leader.process]), cluster.highest("applied_index"), written_mib() / len(cluster.nodes))
    before, began = read(), time.monotonic()
    while time.monotonic() < began + seconds(duration):
        space = max(space, disk_space(leader))
        time.sleep(0.25)
    return *[(new - old) / (time.monotonic() - began) for new, old in zip(read(), before)], space


def measure_size(cluster, leases, clients, ttl):
    """One column of the sizing table."""
    hold = cluster.hold(leases, clients, connections=clients, ttl=f"{ttl}s")
    os.sync()
    time.sleep(seconds(3))
    cores, entries, written, _ = usage(cluster, 10)
    memory, held, peak = memory_of(cluster.processes), cluster.locks(), 0
    burst = cluster.spawn("burst", "bench", "pair", *BURST, "--duration", "1h")
    # A node remembers ended request ids for a minute, so its memory grows for that long.
    burst_cores, _, burst_written, space = usage(cluster, 60)
    wait_for(lambda: cluster.locks() > held, "a grant of the burst, which the limits of the cluster must allow", burst)
    for node in cluster.nodes:
        peak = max(peak, peak_of(node))
        node.stop()
        start_and_catch_up(cluster, node)
    time.sleep(seconds(3))
    peak, left = max(peak, peak_of(*cluster.nodes)), cluster.locks()
    hold.check()
    burst.check()
    expect(left >= 0.9 * leases, f"only {left:,} of {leases:,} leases are left, so the peak would be too low")
    return {
        "Leases": f"{leases:,}",
        "Clients": f"{clients:,}",
        "ttl": f"{ttl} s",
        "Renewals only: memory": f"{memory:,} MiB",
        "Renewals only: CPU": f"{cores:.2f} cores",
        "Renewals only: log entries": f"{entries:,.0f}/s",
        "Renewals only: disk writes": f"{written:.1f} MiB/s",
        "Burst: CPU": f"{burst_cores:.2f} cores",
        "Burst: disk writes": f"{burst_written:.1f} MiB/s",
        "Burst: disk space": f"{space:,} MiB",
        "Burst and rolling restart: peak memory": f"{peak:,} MiB",
        "**Memory limit of the container**": f"**{math.ceil(HEADROOM * peak / 128) * 128:,} MiB**",
    }


def sizing():
    columns = []
    for leases, clients, ttl in SIZES:
        with new_cluster() as cluster:
            idle = memory_of(cluster.processes)
            columns.append(measure_size(cluster, size(leases), size(clients), ttl))
        log_progress(columns[-1])
    header, *rows = [[name, *[column[name] for column in columns]] for name in columns[0]]
    conditions = f"{describe_machine(options.data_dir)} Version: {describe_build(options.leasehold, options.is_built_here)}."
    text = f"{report.markdown(header, rows)}\n\nA new node without clients takes {idle} MiB. {conditions}"
    document = report.with_sections(SCALE, {"sizing": text})
    if not options.brief:
        SCALE.write_text(document)
    return text.splitlines()


PARTS = {part.__name__: part for part in (saturation, overload, beside, restart, million, expire, failover, sizing)}


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--only", default=",".join(PARTS), help="which parts (all)")
    parser.add_argument("--minutes", type=int, default=10, help="of saturation (10)")
    parser.add_argument("--kills", type=int, default=100, help="of failover (100)")
    parser.add_argument(
        "--data-dir", type=Path, default=Path(tempfile.gettempdir()), help="on which disk: a directory, in which one is made and deleted again"
    )
    parser.add_argument("--leasehold", type=Path, help="this command instead of one that is built")
    parser.add_argument("--brief", action="store_true", help="only check that the parts work, with short runs; write no file")
    return parser.parse_args()


def main():
    options.data_dir = durable_directory(options.data_dir)
    parts = options.only.split(",")
    for part in parts:
        if part not in PARTS:
            raise Failure(f"--only {part}: there are {', '.join(PARTS)}")
    options.is_built_here = options.leasehold is None
    options.leasehold = leasehold_command(options.leasehold)
    results = json.loads(RESULTS.read_text()) if RESULTS.exists() else {}
    for part in parts:
        log_progress(part)
        if part in ("failover", "sizing"):
            results[part] = PARTS[part]()
        else:
            with new_cluster() as cluster:
                results[part] = PARTS[part](cluster)
        print(json.dumps({part: results[part]}, indent=1), flush=True)
        if not options.brief:
            RESULTS.parent.mkdir(exist_ok=True)
            RESULTS.write_text(json.dumps(results, indent=1))


if __name__ == "__main__":
    options = arguments()
    run_script(main)
