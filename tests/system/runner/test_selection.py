"""The gate finds what has changed, and adds the right suites within its budget."""

import os
import time

import pytest

from selection import BUDGET_MINUTES, SUBJECTS, UnknownChange, base_commit, budget_after, changed_paths, minutes_of, subjects_of, within_budget
from suites import Gate, groups
from testkit import run

SUITES = {suite.name: suite for group in groups(0).values() for suite in group}


def added(subjects, slowness=1, core_minutes=25):
    """The suites that the gate adds on a machine that takes `slowness` times their expected minutes."""
    suites = []
    for suite in within_budget(budget_after(core_minutes), subjects, SUITES, lambda: slowness * minutes_of(suites)):
        suites.append(suite)
    return suites


def added_for(*paths):
    return {suite.name for suite in added(subjects_of(paths))}


def commit(root, name, hours_ago):
    (root / name).write_text(name)
    date = f"@{int(time.time() - hours_ago * 3600)} +0000"
    run("git", "add", name, cwd=root)
    identity = ["-c", "user.name=test", "-c", "user.email=test@example.com", "-c", "commit.gpgsign=false"]
    run("git", *identity, "commit", "--message", name, cwd=root, env=os.environ | {"GIT_COMMITTER_DATE": date})


def changed(root):
    return changed_paths(root, base_commit(root))


@pytest.fixture
def root(directory, monkeypatch):
    """A repository with two old commits, and two more that were made together yesterday."""
    monkeypatch.delenv("GATE_BASE", raising=False)
    run("git", "init", cwd=directory)
    for name, hours_ago in ("first", 90), ("second", 60), ("third", 25), ("fourth", 24):
        commit(directory, name, hours_ago)
    return directory


def test_without_a_base_the_change_is_the_last_run_of_commits(root):
    assert changed(root) == {"third", "fourth"}
    run("git", "update-ref", "refs/remotes/origin/main", "HEAD", cwd=root)
    assert changed(root) == {"third", "fourth"}


def test_uncommitted_work_counts_with_both_names_of_a_moved_file_but_without_old_commits(root):
    run("git", "mv", "first", "moved", cwd=root)
    (root / "new é.txt").touch()
    assert changed(root) == {"first", "moved", "new é.txt"}


def test_the_change_begins_at_the_given_base_or_else_at_the_main_branch_of_the_remote(root, monkeypatch):
    run("git", "update-ref", "refs/remotes/origin/main", "HEAD~3", cwd=root)
    assert changed(root) == {"second", "third", "fourth"}
    monkeypatch.setenv("GATE_BASE", "HEAD~1")
    assert changed(root) == {"fourth"}
    monkeypatch.setenv("GATE_BASE", "mistyped")
    with pytest.raises(UnknownChange, match="mistyped"):
        changed(root)


def test_in_a_shallow_clone_every_file_counts_as_changed(root):
    run("git", "clone", "--depth=1", f"file://{root}", root / "clone")
    assert changed(root / "clone") == {"first", "second", "third", "fourth"}


def test_a_change_of_one_library_adds_its_own_suites_and_none_of_another():
    assert added_for("clients/go/renew.go") == {"go-tests", "conformance-go", "library-fences", "fence-matrix"}
    assert added_for("clients/gopher/renew.go", "CHANGELOG.md") == set()


def test_a_change_of_all_libraries_adds_the_tests_and_lints_of_each():
    names = added_for("crates/client/src/lib.rs", *(f"clients/{language}/test" for language in ("go", "java", "node", "python")))
    assert names >= {"go-tests", "java-tests", "node-tests", "python-tests"}


@pytest.mark.parametrize("slowness", [1, 3])
def test_a_change_of_everything_fills_the_budget_but_does_not_exceed_it_even_on_a_slow_machine(slowness):
    suites = added(list(SUBJECTS), slowness)
    assert BUDGET_MINUTES - 2 < slowness * minutes_of(suites) <= BUDGET_MINUTES
    assert {suite.gate for suite in suites} == {Gate.IF_CHANGED}


@pytest.mark.parametrize(("core_minutes", "least", "most"), [(10, 8, 10), (31, 2, 4), (40, 0, 0)])
def test_a_slow_core_leaves_only_the_rest_of_35_minutes_for_what_has_changed(core_minutes, least, most):
    assert least <= minutes_of(added(list(SUBJECTS), core_minutes=core_minutes)) <= most
