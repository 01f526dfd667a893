#!/usr/bin/env python3
"""Runs a two-minute workload on a real cluster, and writes the screenshot docs/web-ui.png.

Needs Debian's packages chromium, chromium-driver, pngquant, fonts-inter and fonts-jetbrains-mono.
"""

import argparse
import os
import signal
import time
from contextlib import closing

from browser import Browser
from testkit import ROOT, Failure, run, run_script, temporary_directory
from ui_cluster import SecureCluster

BYTES_MAX = 200_000


def write(browser, directory, path):
    cluster = SecureCluster(directory, token_floor=None)
    ui = cluster.start_ui()
    clients, tokens = {}, {}

    def lock(resource, holder, *options, ttl="15s"):
        """Starts a client that waits for the resource, and then renews its lease."""
        clients[holder] = cluster.spawn(
            holder, "lock", resource, "--holder", holder, "--ttl", ttl, "--wait", "forever", *options, "--", "sleep", "600"
        )

    def shard(holder):
        lock("ingest/shards", holder, "--slots", 3)

    def read(holder):
        lock("search/index", holder, "--shared")

    def stop(*holders, number=signal.SIGTERM):
        for holder in holders:
            os.kill(clients[holder].pid, number)

    def token_of(resource):
        return cluster.rows("get", resource)[0]["token"]

    def put(holder):
        if holder not in tokens:
            tokens[holder] = token_of("billing/invoices")
        cluster.attempt("data", "put", "billing/invoices", "batch", holder, "--token", tokens[holder])

    def force(resource, reason):
        cluster.run("force-release", resource, "--token", token_of(resource), "--reason", reason)

    def restart_leader():
        leader = cluster.leader()
        leader.stop(signal.SIGKILL)
        cluster.leader()
        leader.start(cluster.binary)

    def cron(number):
        cluster.spawn("cron", "lock", "sync/prices", "--holder", f"cron-{number % 3}", "--", "sleep", 5 + -number % 4)

    # Each step's start time in seconds, its function and the arguments. The picture shows the last 120 s.
    steps = [
        (0, lock, "billing/invoices", "worker-a"),
        (0, lock, "billing/scheduler", "api-2", "--note", "10.0.4.17:8443"),
        (0, shard, "ingest-0"),
        (1, shard, "ingest-1"),
        (2, shard, "ingest-2"),
        (3, shard, "ingest-3"),
        (4, shard, "ingest-4"),
        (0, read, "query-1"),
        (0, read, "query-2"),
        (0, lock, "storage/volume-7", "db-7", "--lock-delay", "60s"),
        (5, lock, "billing/scheduler", "api-1"),
        (5, lock, "billing/invoices", "worker-b"),
        (8, lock, "deploy/web", "ci-5820"),
        (23, stop, "worker-a"),
        (12, lock, "deploy/web", "ci-5821"),
        (14, lock, "search/index", "indexer"),
        (26, stop, "query-1"),
        (27, put, "worker-b"),
        (31, restart_leader),
        (35, stop, "query-2"),
        (38, stop, "ingest-2"),
        (40, lock, "billing/invoices", "worker-c", "--note", "batch 8 of 20"),
        (45, stop, "ci-5820"),
        (52, lambda: stop("worker-b", number=signal.SIGSTOP)),
        (56, lock, "billing/invoices", "worker-d"),
        (60, read, "query-3"),
        (60, read, "query-4"),
        (62, lock, "deploy/web", "ci-5822"),
        (70, stop, "indexer"),
        (75, put, "worker-c"),
        (76, stop, "ingest-1"),
        (80, shard, "ingest-5"),
        (86, put, "worker-b"),
        (90, lambda: stop("db-7", number=signal.SIGSTOP)),
        (93, force, "deploy/web", "the runner hangs"),
        (100, lock, "billing/invoices", "worker-a"),
        *((11 + 15 * number, cron, number) for number in range(8)),
        (122, browser.open, f"{ui.url}&resource=billing/invoices"),
        (124, browser.wait_for_text, "#rows", "Late write refused"),
    ]
    browser.resize(1440, 900, scale=1.5)
    start = time.monotonic()
    for second, step, *arguments in sorted(steps, key=lambda step: step[0]):
        time.sleep(max(0, start + second - time.monotonic()))
        step(*arguments)
    (directory / "web-ui.png").write_bytes(browser.screenshot())
    run("pngquant", "--force", "--nofs", "--speed=1", "--output", path, directory / "web-ui.png")
    if path.stat().st_size > BYTES_MAX:
        raise Failure(f"the picture has {path.stat().st_size} bytes, but may have {BYTES_MAX}; lower its scale")


def main():
    argparse.ArgumentParser(description=__doc__).parse_args()
    with temporary_directory() as directory, closing(Browser(directory)) as browser:
        write(browser, directory, ROOT / "docs" / "web-ui.png")


if __name__ == "__main__":
    run_script(main)
