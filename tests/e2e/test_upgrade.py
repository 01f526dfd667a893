"""Rolling upgrades, while clients hold leases.

The next version is built from a patched copy of these sources. It has a newer data version, in which applying an entry has a
different outcome. The real sources have only one data version, so no quick test can exercise the version gate.
"""

import shutil
import subprocess
from concurrent.futures import ThreadPoolExecutor

import pytest

from testkit import LEASEHOLD as OLD
from testkit import ROOT, Cluster, run, wait_for

NEW = ROOT / "target" / "debug" / "leasehold-next"
LEASES = 20

# Each text occurs exactly once in its file.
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


@pytest.fixture(scope="module", autouse=True)
def build_next_version(module_directory):
    """Builds the next version in the target directory of these sources, where the quick tests have built most libraries.

    The build replaces nothing there. Its binary has another name, and cargo keeps a library of another optimisation level in
    another file. The same holds for the libraries that depend on it.
    """
    for name in run("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split("\0"):
        if (ROOT / name).is_file():
            (module_directory / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, module_directory / name)
    for name, old, new in CHANGES:
        text = (module_directory / name).read_text()
        assert text.count(old) == 1, f"cannot patch {name}: this text must occur exactly once: {old}"
        (module_directory / name).write_text(text.replace(old, new))
    with open(module_directory / "crates" / "cli" / "Cargo.toml", "a") as manifest:
        manifest.write(f'[[bin]]\nname = "{NEW.name}"\npath = "src/main.rs"\n')
    run(
        "cargo",
        "build",
        "--quiet",
        "--features=test-build",
        f"--bin={NEW.name}",
        f"--target-dir={ROOT / 'target'}",
        "--config=profile.dev.package.leasehold-core.opt-level=0",
        cwd=module_directory,
    )


@pytest.fixture
def cluster(directory):
    return Cluster(directory, OLD)


def diverging_revisions(cluster):
    """Waits until all nodes have applied the same entries. Returns their revisions if these differ."""

    def settled():
        nodes = cluster.status()
        return len(nodes) == 3 and len({node["applied_index"] for node in nodes.values()}) == 1 and nodes

    nodes = wait_for(settled, "all nodes to apply the same entries", *cluster.processes)
    revisions = {name: node["revision"] for name, node in nodes.items()}
    return revisions if len(set(revisions.values())) > 1 else None


def assert_same_state(cluster, when):
    assert not diverging_revisions(cluster), f"{when}: the nodes have applied the same entries, but their revisions differ"


def uses_new_data(cluster):
    return any("the log uses it now" in node.process.log.read_text() for node in cluster.nodes)


def assert_downgrade_fails(node):
    node.stop()
    old = node.start(OLD).process
    wait_for(lambda: old.poll() is not None, "the old version to end")
    assert old.returncode and "only a newer version of leasehold reads" in old.output(), f"it must say why it ends:{old.last_lines()}"


class Load:
    """Leases that the client library keeps, and requests that it makes one after another. The client has the old version."""

    def __init__(self, cluster):
        self.cluster, self.is_over, self.requests = cluster, False, 0
        # Each holder exits when its standard input is closed.
        lock = lambda name: cluster.spawn(name, "lock", name, "--ttl", "6s", "--", "sh", "-c", "echo holding; cat", stdin=subprocess.PIPE)
        self.holders = [lock(f"kept-{number}") for number in range(LEASES)]
        wait_for(lambda: all("holding" in holder.output() for holder in self.holders), "all leases", *self.holders)
        self.sender = ThreadPoolExecutor().submit(self.send_requests)

    def send_requests(self):
        last = 0
        while not self.is_over:
            token = int(self.cluster.run("acquire", "asked", "--ttl", "5s", "--wait", "10s"))
            assert token > last, f"token {token} came after {last}"
            last = token
            self.cluster.run("release", "asked", "--token", token)
            self.requests += 2

    def wait_for_requests(self):
        before = self.requests
        wait_for(lambda: self.requests > before + 10 or self.sender.done() and self.sender.result(), "more requests", *self.holders)

    def finish(self):
        self.is_over = True
        self.sender.result()
        for holder in self.holders:
            holder.stdin.close()
            holder.finish()


def test_a_rolling_upgrade_with_one_rollback_loses_no_lease_and_no_request(cluster):
    load = Load(cluster)
    load.wait_for_requests()
    first, second, third = cluster.nodes
    for node, binary in [(first, NEW), (second, NEW), (first, OLD), (first, NEW), (third, NEW)]:
        assert not uses_new_data(cluster), "the log has new data although a node has the old version"
        node.stop()
        node.start(binary)
        assert_same_state(cluster, f"{node.name} was restarted with {binary.name}")
        load.wait_for_requests()
    wait_for(lambda: uses_new_data(cluster), "the log to use the new data")
    assert_same_state(cluster, "all nodes have the new version")
    load.finish()
    assert_downgrade_fails(first)


def test_the_log_version_is_not_upgraded_while_a_member_is_down(cluster):
    """The upgraded nodes have never learned the version of the third node."""
    first, second, third = cluster.nodes
    for node in cluster.nodes:
        node.stop()
    first.start(NEW)
    second.start(NEW)
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "20s")
    assert not uses_new_data(cluster), "the log has new data although a member that is down may have the old version"
    third.start(OLD)
    assert_same_state(cluster, "the old member is back")


def test_a_new_cluster_starts_with_the_newest_version_and_refuses_an_old_node(directory):
    cluster = Cluster(directory, NEW)
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "10s")
    assert not uses_new_data(cluster), "the cluster was initialised with the old version, and has changed to the new one"
    old = cluster.new_node("node-4").start(OLD)
    is_refused = lambda: "runs an older version of leasehold" in cluster.attempt("cluster", "--timeout", "3s", "add", old.address).stderr
    wait_for(is_refused, "the refusal of the old node", old.process, timeout=60)
    assert_downgrade_fails(cluster.nodes[0])


def test_a_node_that_enables_new_version_behaviour_too_early_is_detected(cluster):
    cluster.nodes[0].stop()
    cluster.nodes[0].start(NEW, LEASEHOLD_APPLIES_AT_ONCE="1")
    cluster.run("acquire", "one", "--ttl", "5s", "--wait", "10s")
    assert diverging_revisions(cluster), "this test does not notice a node that applies the new rule too early"
