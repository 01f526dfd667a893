"""The part `failover` of `run`: the time from a fault of the leader until the next grant."""

import itertools
import random
import signal
import statistics
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.client import HTTPException

import report
from clusters import log_progress
from testkit import wait_for

FAULTS = {"crash (SIGKILL)": signal.SIGKILL, "silence (SIGSTOP)": signal.SIGSTOP}
# Seconds between two attempts.
PAUSE = 0.005


def grant_time(cluster, node):
    """Asks this node for a new lock. Returns the time of the grant, or None."""
    with suppress(OSError, HTTPException):
        return time.monotonic() if cluster.acquire(node, uuid.uuid4().hex) else None


def failover_ms(cluster, fault):
    nodes = range(len(cluster.processes))
    wait_for(lambda: all(grant_time(cluster, node) for node in nodes), "a grant through each node", *cluster.processes)
    # The jitter varies the time of the fault within the heartbeat interval.
    time.sleep(1 + random.random())
    leader = cluster.find_leader()
    followers, attempts = itertools.cycle(node for node in nodes if node != leader), []
    # Attempts overlap, because a follower may forward a request to the old leader and never answer it.
    with ThreadPoolExecutor(1000) as pool:

        def grants():
            attempts[:] = [it for it in attempts if not it.done() or it.result()]
            attempts.append(pool.submit(grant_time, cluster, next(followers)))
            return [it.result() for it in attempts if it.done() and it.result()]

        began = time.monotonic()
        cluster.processes[leader].send_signal(fault)
        time.sleep(PAUSE)
        granted = min(wait_for(grants, f"a grant of {cluster.name}", pause=PAUSE))
        cluster.processes[leader].stop(signal.SIGKILL)
        cluster.restart(leader)
    return (granted - began) * 1e3


def measure(start, systems, faults):
    """Returns the table. `start` is a context manager that gives a new cluster of a system."""
    rows = []
    for system in systems:
        with start(system) as cluster:
            rows.append([cluster.title])
            for name, fault in FAULTS.items():
                times = [round(failover_ms(cluster, fault)) for _ in range(faults)]
                log_progress(f"{system}, {name}: {times} ms")
                rows[-1].append(f"{statistics.median(times):,.0f} ms ({min(times):,} to {max(times):,})")
    return f"{report.markdown(['', *FAULTS], rows)}\n\nEach figure is the median of {faults} faults, with the range."
