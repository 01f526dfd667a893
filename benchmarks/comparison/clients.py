#!/usr/bin/env python3
"""Measures each library beside the peers that its users have: with one task, with 64 tasks on 64 locks, and with 64 tasks on one lock.

usage: benchmarks/comparison/clients.py [--interfaces NAME,...] [--rounds N] [--seconds S] [--brief] ...

A pair is an acquire, which may wait, and its release. The tasks of a program share one client.

The programs in `pairs` take turns, so that a change of the machine's load hits all of them. Each line of a program's input is a turn:
`SECONDS PREFIX TASKS LOCKS`. Task n repeats pairs on the lock PREFIX-m, where m is n modulo LOCKS, and starts none after SECONDS. Then
the program prints the number of pairs, and the seconds that they took. Any error ends the program.
"""

import argparse
import select
import statistics
import subprocess

import programs
from clusters import log_progress, start_cluster
from programs import HERE, NODE, PYTHON, TARGET, names, positive
from report import digits, markdown
from testkit import TIMEOUT, Process, expect, run, run_script, temporary_directory

# Tasks and locks.
LOADS = {"1 task": (1, 1), "64 tasks, 64 locks": (64, 64), "64 tasks, 1 lock": (64, 1)}
SCRIPT, PEERS_PYTHON = HERE / "pairs/pairs.py", TARGET / "python/bin/python"
JARS = [f"/usr/share/java/{name}.jar" for name in ("curator-client", "curator-framework", "curator-recipes", "zookeeper", "guava", "slf4j-nop")]
JAVA = ["java", "-classpath", ":".join([programs.JAVA_CLASSES, *JARS]), HERE / "pairs/Pairs.java"]
RUST = [TARGET / "release/leasehold-pairs"]
LIBRARIES = {
    "Rust": RUST,
    "Python": [PYTHON, SCRIPT, "blocking"],
    "asyncio": [PYTHON, SCRIPT, "asyncio"],
    "Go": [TARGET / "go-pairs"],
    "Java": JAVA,
    "Node": [NODE, HERE / "pairs/pairs.mjs"],
}
# Each peer's name, its system, and its command, which also gets the system's address.
PEERS = {
    "Rust": [("etcd-client on etcd", "etcd", RUST)],
    "Python": [
        ("kazoo on ZooKeeper", "zookeeper", [PEERS_PYTHON, SCRIPT, "kazoo"]),
        ("redis-py on one Redis", "redis", [PEERS_PYTHON, SCRIPT, "redis"]),
        ("redis-py on one Redis without fsync", "unsynced", [PEERS_PYTHON, SCRIPT, "redis"]),
    ],
    "asyncio": [("aetcd on etcd", "etcd", [PEERS_PYTHON, SCRIPT, "aetcd"])],
    "Go": [
        ("clientv3 on etcd", "etcd", [TARGET / "go-peers", "etcd"]),
        ("go-zookeeper on ZooKeeper", "zookeeper", [TARGET / "go-peers", "zookeeper"]),
    ],
    "Java": [("Curator on ZooKeeper", "zookeeper", JAVA)],
    "Node": [],
}
# Seconds for each load. Java and Node need a JIT warm-up, and so do ZooKeeper's servers.
WARM_UP, JIT_WARM_UP = 0.2, 3
WITH_JIT = ("Java", "Node", "Curator on ZooKeeper", "kazoo on ZooKeeper", "go-zookeeper on ZooKeeper")


class Program(Process):
    def __init__(self, directory, title, command, environment):
        self.title = title
        super().__init__(directory, title.replace(" ", "-"), command, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def turn(self, seconds, load):
        """Returns the pairs per second."""
        print(seconds, self.name, *LOADS[load], file=self.stdin, flush=True)
        answer = self.stdout.readline().split() if select.select([self.stdout], [], [], TIMEOUT)[0] else []
        expect(len(answer) == 2, f"{self.title} has failed with {load}:{self.last_lines()}")
        return int(answer[0]) / float(answer[1])


def start_programs(options, directory):
    environment = start_cluster(options, "leasehold", directory).environment()
    endpoints = {name: start_cluster(options, name, directory).endpoints for name in ("etcd", "zookeeper", "redis")}
    # The nodes of Redis are independent.
    endpoints["unsynced"] = endpoints["redis"][1:]
    run("redis-cli", "-e", "-u", f"redis://{endpoints['unsynced'][0]}", "config", "set", "appendonly", "no")
    commands = {}
    for library in options.interfaces:
        commands |= {library: LIBRARIES[library]} | {name: [*command, endpoints[system][0]] for name, system, command in PEERS[library]}
    return [Program(directory, title, command, environment) for title, command in commands.items()]


def measure(options, running):
    """Returns the rates of all rounds, for each program and load."""
    log_progress("warming up")
    for program in running:
        for load in LOADS:
            program.turn(JIT_WARM_UP if program.title in WITH_JIT and not options.brief else WARM_UP, load)
    rates = {(program.title, load): [] for program in running for load in LOADS}
    for number in range(options.rounds):
        log_progress(f"round {number + 1} of {options.rounds}")
        for load in LOADS:
            for program in running:
                rates[program.title, load].append(rate := program.turn(options.seconds, load))
                expect(rate, f"{program.title} has started no pair within {options.seconds:g} s; use more --seconds")
    return rates


def describe(options, rates):
    ratio = lambda first, second, load: digits(statistics.median(a / b for a, b in zip(rates[first, load], rates[second, load])), 2)
    rate = lambda title, load: digits(statistics.median(rates[title, load]), 3)
    rows = []
    for library in options.interfaces:
        rows.append([f"**{library}**", *[rate(library, load) for load in LOADS]])
        rows += [[peer, *[f"{rate(peer, load)} ({ratio(library, peer, load)})" for load in LOADS]] for peer, _, _ in PEERS[library]]
    text = f"{markdown(['pairs per second', *LOADS], rows)}\n\nMedians of {options.rounds} rounds of {options.seconds:g} s."
    if "Python" in options.interfaces:
        for library in [it for it in options.interfaces if it in ("Java", "Node")]:
            text += (
                f"\nWith 64 tasks on 64 locks, {library} needs {ratio('Python', library, '64 tasks, 64 locks')} times Python's time for each pair."
            )
    return text


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--interfaces", type=names(LIBRARIES), default=list(LIBRARIES), help=f"some of {', '.join(LIBRARIES)}")
    parser.add_argument("--rounds", type=positive(int), default=5, help="turns of each program with each load (5)")
    parser.add_argument("--seconds", type=positive(float), default=1, help="of each turn (1)")
    programs.add_options(parser)
    if parser.parse_args().brief:
        parser.set_defaults(rounds=1, seconds=0.2)
    options = parser.parse_args()
    programs.prepare(options, [*programs.FOR_CLIENTS, *options.interfaces])
    with temporary_directory(options.data_dir) as directory:
        rates = measure(options, start_programs(options, directory))
    print(describe(options, rates))


if __name__ == "__main__":
    run_script(main)
