#!/usr/bin/env python3
"""Measures every call through the CLI and each library, and prints it beside its minimum or its peer.

usage: benchmarks/calls/run.py [--rows REGEX] [--interfaces NAME,...] [--brief] ...        # as root

A trip is a serial round trip. Each row runs with delayed packets, and again without. The difference of the two times, divided by
the round trip, is the number of trips. So CPU time, fsyncs and sleeps do not count as trips. They are in the time without delay.
A bold figure misses its target, or is far below its minimum because of noise.

Each interface has a process with its own network namespace and servers. With the delay, they run together, because they mostly wait.
The rows that start new clients run alone.
"""

import argparse
import contextlib
import functools
import multiprocessing
import queue
import re
import shlex
import statistics
import sys
import time

from testkit import ROOT, Cluster, Failure, expect, run_script, temporary_directory

sys.path += [str(ROOT / it) for it in ("benchmarks/comparison", "tests/conformance", "tests/system/postgresql", "tests/system/postgresql/libraries")]
import beside_peers
import cli_rows
import latency
import library_rows
import programs
import tables
from clusters import log_progress
from lab import Lab, SecureCluster

INTERFACES = [*programs.DRIVERS, "CLI"]
# Seconds. After this time, a slow row gets no more than two tries.
ROW_TIME = 3
# Seconds for each row, in Java and Node.
JIT_WARM_UP = 0.2


def rows_of(interface, options):
    table = cli_rows.TABLE if interface == "CLI" else library_rows.TABLE
    return [row for row in table if re.search(options.rows, row.name) and interface not in row.without]


def measure_row(lab, row, delay, options):
    """Returns the seconds and the fsyncs, or None after a failure."""
    try:
        # This try only opens connections and starts servers.
        if not row.starts_clients:
            lab.measure(row, delay)
        results, began = [], time.monotonic()
        while len(results) < options.tries and (len(results) < 2 or row.starts_clients or time.monotonic() < began + ROW_TIME):
            results.append(lab.measure(row, delay))
    except Failure as failure:
        return log_progress(f"FAILED: {lab.interface}, {row.name}: {failure}")
    seconds, fsyncs = zip(*results)
    if options.verbose:
        log_progress(f"{lab.interface}, {row.name}: {' '.join(f'{it * 1e3:.1f}' for it in seconds)} ms, {fsyncs} fsyncs")
    # The trips of a new client depend on the node that answers first, so its best try is not typical.
    return (statistics.median if row.starts_clients else min)(seconds), min(fsyncs)


def warm_up(lab, rows):
    """Without this, the tries with the delay would run colder code than those without, and the difference would count as trips."""
    for row in rows:
        began = time.monotonic()
        # A failure is reported when the row is measured.
        with contextlib.suppress(Failure):
            while time.monotonic() < began + JIT_WARM_UP:
                lab.measure(row, 0)


def staggered(rows, interface):
    """Each interface begins with another row, so that the rows that need much CPU time do not run together. The last row stays last."""
    first = len(rows) * INTERFACES.index(interface) // len(INTERFACES)
    return rows[first:-1] + rows[:first] + rows[-1:]


def measure_interface(interface, rows, options, barrier, alone):
    """Runs in a process of its own. Returns a `Result` for the name of each row."""
    with temporary_directory(options.data_dir) as directory, contextlib.ExitStack() as stack:
        (sync_log := directory / "fsyncs").touch()
        latency.PACKET_DELAY = latency.SYNC_DELAY = 0
        delay = latency.enter(sync_log)
        cluster = (SecureCluster if rows[0].is_secure else Cluster)(directory, options.binary)
        lab = Lab(stack, cluster, interface, options.drivers.get(interface), sync_log)

        def measure(some, round_trip):
            delay.value = round_trip / 2e3
            return {row.name: measure_row(lab, row, delay.value, options) for row in some}

        starting, others = [row for row in rows if row.starts_clients], [row for row in rows if not row.starts_clients]
        if interface in ("Java", "Node") and not options.brief:
            warm_up(lab, others)
        barrier.wait()
        with alone:
            delayed, direct = measure(starting, options.round_trip), measure(starting, 0)
        barrier.wait()
        delayed |= measure(staggered(others, interface), options.round_trip)
        barrier.wait()
        with alone:
            direct |= measure(others, 0)
    log_progress(f"{interface}: {len(rows)} rows are done")
    return {name: result_of(delayed[name], direct[name], options) for name in delayed}


def result_of(delayed, direct, options):
    if not (delayed and direct):
        return tables.FAILED
    # Periodic fsyncs fall into long tries, and concurrent calls share fewer fsyncs in short ones. So the smaller count is the call's own.
    return tables.Result((delayed[0] - direct[0]) * 1e3 / options.round_trip, min(delayed[1], direct[1]), direct[0])


def measure_together(plan, options):
    """Starts a process for each interface of the plan. Returns the results of each. A failure in one process stops them all."""
    fork = multiprocessing.get_context("fork")
    barrier, alone, finished, results = fork.Barrier(len(plan)), fork.Lock(), fork.Queue(), {}
    work = lambda interface: finished.put((interface, measure_interface(interface, plan[interface], options, barrier, alone)))
    processes = [fork.Process(target=run_script, args=[functools.partial(work, interface)], name=interface, daemon=True) for interface in plan]
    for process in processes:
        process.start()
    while len(results) < len(plan):
        if failed := [process.name for process in processes if process.exitcode]:
            raise Failure(f"the measurement of {', '.join(failed)} has failed")
        with contextlib.suppress(queue.Empty):
            results.update([finished.get(timeout=1)])
    for process in processes:
        process.join()
    return results


def count_trips(options):
    """Returns the results of each interface."""
    results = {interface: {} for interface in options.interfaces}
    for is_secure in False, True:
        plan = {interface: [row for row in rows_of(interface, options) if row.is_secure == is_secure] for interface in options.interfaces}
        if plan := {interface: rows for interface, rows in plan.items() if rows}:
            for interface, its in measure_together(plan, options).items():
                results[interface] |= its
    return results


def arguments():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--rows", default="", metavar="REGEX", help="only the rows whose name matches")
    parser.add_argument("--interfaces", type=programs.names(INTERFACES), default=INTERFACES, help=f"some of {', '.join(INTERFACES)}")
    parser.add_argument("--tries", type=programs.positive(int), default=5, help="of each row; the best one counts (5)")
    parser.add_argument("--round-trip", type=programs.positive(float), default=50, metavar="MS", help="with the delay (50)")
    parser.add_argument("--driver", action="append", default=[], metavar="NAME=COMMAND", help="another conformance driver for an interface")
    parser.add_argument("--verbose", action="store_true", help="print each try")
    programs.add_options(parser)
    if parser.parse_args().brief:
        parser.set_defaults(tries=1, round_trip=2)
    options = parser.parse_args()
    given = {name: shlex.split(command) for name, _, command in (it.partition("=") for it in options.driver)}
    if not given.keys() <= programs.DRIVERS.keys():
        parser.error(f"got --driver for {', '.join(given)}, expected some of {', '.join(programs.DRIVERS)}")
    options.drivers = programs.DRIVERS | given
    return options


def main():
    options = arguments()
    if not beside_peers.selected(options) and not any(rows_of(interface, options) for interface in options.interfaces):
        raise Failure(f"no row of {', '.join(options.interfaces)} matches {options.rows!r}")
    programs.prepare(options, [*programs.FOR_CALLS, *["etcd"] * bool(beside_peers.selected(options)), *options.interfaces])
    results = count_trips(options)
    libraries = {interface: its for interface, its in results.items() if interface != "CLI"}
    groups = [(library_rows.TABLE, libraries), (cli_rows.TABLE, {"CLI": results.get("CLI", {})})]
    comparisons = beside_peers.measure(options)
    print(tables.describe(groups, comparisons))
    expect(all(tables.FAILED not in its.values() for its in results.values()), "a call has failed; its error is above the tables")


if __name__ == "__main__":
    run_script(main)
