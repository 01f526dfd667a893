#!/usr/bin/env python3
"""Upgrades a cluster to another version, one node after another, while clients hold leases.

    cargo build --release
    tests/e2e/upgrade

The other version is made from a copy of these sources. It knows a newer version of the log's data, in which applying an
entry has another outcome. The members are restarted with it one by one, one of them goes back to the old version and
forth again, and then all have the new one. Meanwhile no lease and no request of the client library may be lost, and nodes
that have applied the same entries must be in the same state.

While these sources have only one version of the data, no quick test can see the version gate. So more clusters check its other
rules: a member that is down holds the log back, a new cluster starts with the newest version, and an old node cannot join it.

In the end, the test shows that it can fail: a second cluster has a node that applies the new rule at once, without waiting
for the others. Its state must differ.
"""

import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[1] / "testkit" / "python"))

from testkit import LEASEHOLD as OLD, ROOT, Cluster, Failure, run, run_script, temporary_folder, wait_for

NEW = ROOT / "target" / "debug" / "leasehold-next"
LEASES = 20

# Each text stands exactly once in its file.
CHANGES = [
    ("crates/core/src/version.rs", "pub const NEWEST: Self = Self(1);", "pub const NEWEST: Self = Self(2);"),
    (
        "crates/raft/src/state_machine.rs",
        "        let applied = state.apply_batch(&batch);",
        """        let applied = state.apply_batch(&batch);
        let too_early = std::env::var_os("LEASEHOLD_APPLIES_AT_ONCE").is_some();
        if too_early || state.version() > leasehold_core::DataVersion::OLDEST {
            state.apply(batch.at, &[leasehold_core::Command::Pulse]);
        }""",
    ),
]


def build(sources):
    """Builds the next version in the target folder of these sources, where the quick tests have built most libraries.

    The build replaces nothing there. Its binary has another name, and cargo keeps a library of another optimisation level in
    another file. That also holds for each library that depends on such a one.
    """
    for name in run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split("\0"):
        if (ROOT / name).is_file():
            (sources / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, sources / name)
    for name, old, new in CHANGES:
        text = (sources / name).read_text()
        if text.count(old) != 1:
            raise Failure(f"{name}: this text must stand there once, to make the next version from it: {old}")
        (sources / name).write_text(text.replace(old, new))
    with open(sources / "crates" / "cli" / "Cargo.toml", "a") as manifest:
        manifest.write(f'[[bin]]\nname = "{NEW.name}"\npath = "src/main.rs"\n')
    run("cargo", "build", "--quiet", "--features=test-build", f"--bin={NEW.name}", f"--target-dir={ROOT / 'target'}",
        "--config=profile.dev.package.leasehold-core.opt-level=0", cwd=sources)


def difference(cluster):
    """Waits until all nodes have applied the same entries. Returns their revisions if these differ."""
    def settled():
        nodes = cluster.status()
        return len(nodes) == 3 and len({node["applied_index"] for node in nodes.values()}) == 1 and nodes

    nodes = wait_for(settled, "all nodes to apply the same entries", *cluster.processes)
    revisions = {name: node["revision"] for name, node in nodes.items()}
    return revisions if len(set(revisions.values())) > 1 else None


def check(cluster, when):
    if found := difference(cluster):
        raise Failure(f"{when}: the nodes have applied the same entries, but their revisions differ: {found}")


def uses_new_data(cluster):
    return any("the log uses it now" in node.process.log.read_text() for node in cluster.nodes)


def check_no_way_back(node):
    node.stop()
    old = node.start(OLD).process
    wait_for(lambda: old.poll() is not None, "the old version to end")
    assert old.returncode and "only a newer version of leasehold reads" in old.output(), f"it must say why it ends:{old.last_lines()}"


class Load:
    """Leases that the client library keeps, and requests that it makes one after another. The client has the old version."""

    def __init__(self, cluster):
        self.cluster, self.is_over, self.requests = cluster, False, 0
        # Each holder ends when its standard input is closed.
        lock = lambda name: cluster.spawn(name, "lock", name, "--ttl", "6s", "--", "sh", "-c", "echo holding; cat", stdin=subprocess.PIPE)
        self.holders = [lock(f"kept-{number}") for number in range(LEASES)]
        wait_for(lambda: all("holding" in holder.output() for holder in self.holders), "all leases", *self.holders)
        self.asking = ThreadPoolExecutor().submit(self.ask)

    def ask(self):
        last = 0
        while not self.is_over:
            token = int(self.cluster.run("acquire", "asked", "--ttl", "5s", "--wait", "10s"))
            assert token > last, f"token {token} came after {last}"
            last = token
            self.cluster.run("release", "asked", "--token", token)
            self.requests += 2

    def wait_for_requests(self):
        before = self.requests
        wait_for(lambda: self.requests > before + 10 or self.asking.done() and self.asking.result(), "more requests", *self.holders)

    def finish(self):
        self.is_over = True
        self.asking.result()
        for holder in self.holders:
            holder.stdin.close()
            holder.finish()


def upgrade(cluster):
    load = Load(cluster)
    load.wait_for_requests()
    first, second, third = cluster.nodes
    for node, binary in [(first, NEW), (second, NEW), (first, OLD), (first, NEW), (third, NEW)]:
        assert not uses_new_data(cluster), "the log has new data although a node has the old version"
        node.stop()
        node.start(binary)
        check(cluster, f"{node.name} was restarted with {binary.name}")
        load.wait_for_requests()
    wait_for(lambda: uses_new_data(cluster), "the log to use the new data")
    check(cluster, "all nodes have the new version")
    load.finish()
    check_no_way_back(first)
    print(f"upgraded 3 nodes; {LEASES} leases and {load.requests} requests, none lost")


def member_down(cluster):
    """The new nodes have never heard the version of the third one."""
    first, second, third = cluster.nodes
    for node in cluster.nodes:
        node.stop()
    first.start(NEW)
    second.start(NEW)
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "20s")
    assert not uses_new_data(cluster), "the log has new data although a member that is down may have the old version"
    third.start(OLD)
    check(cluster, "the old member is back")
    print("a member that is down holds the log at the old version")


def new_cluster(cluster):
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "10s")
    assert not uses_new_data(cluster), "the cluster was initialised with the old version, and has changed to the new one"
    old = cluster.new_node("node-4").start(OLD)
    is_refused = lambda: "an older version of leasehold runs" in cluster.attempt("cluster", "--timeout", "3s", "add", old.address).stderr
    wait_for(is_refused, "the refusal of the old node", old.process, timeout=60)
    check_no_way_back(cluster.nodes[0])
    print("a new cluster starts with the newest version, and refuses an old node")


def control(cluster):
    cluster.nodes[0].stop()
    cluster.nodes[0].start(NEW, LEASEHOLD_APPLIES_AT_ONCE="1")
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "10s")
    assert difference(cluster), "this test does not notice a node that applies the new rule too early"
    print("a node that applies the new rule too early is noticed")


def main():
    with temporary_folder() as folder:
        build(folder)
    for test, binary in [(upgrade, OLD), (member_down, OLD), (new_cluster, NEW), (control, OLD)]:
        with temporary_folder() as folder:
            test(Cluster(folder, binary))


run_script(main)
