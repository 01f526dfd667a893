"""Chooses the suites that the gate adds to its core, from the paths that a change touches."""

import os
import pathlib
import subprocess
import time
import tomllib
from collections.abc import Callable, Iterable, Iterator

from suites import BUILD_MINUTES, Gate, Suite

ROOT = pathlib.Path(__file__).resolve().parent.parent
_TABLES = tomllib.loads((ROOT / "tests" / "subjects.toml").read_text())
SUBJECTS, ABOUT = _TABLES["subjects"], _TABLES["suites"]
BUDGET_MINUTES, GATE_MINUTES = 10, 35
RECENT_SECONDS = 4 * 3600


class UnknownChange(Exception):
    """Git cannot say what has changed."""


def git(root: pathlib.Path, *arguments: str) -> str:
    done = subprocess.run(["git", *arguments], cwd=root, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise UnknownChange(f"git {' '.join(arguments)}: {done.stderr.strip()}")
    return done.stdout.rstrip("\n")


def base_commit(root: pathlib.Path) -> str:
    """The commit before the change: GATE_BASE, or else the last one shared with origin/main, or else the last one that is not recent."""
    if given := os.environ.get("GATE_BASE"):
        return git(root, "merge-base", "HEAD", given)
    if git(root, "for-each-ref", "refs/remotes/origin/main"):
        shared = git(root, "merge-base", "HEAD", "origin/main")
        if shared != git(root, "rev-parse", "HEAD"):
            return shared
    last_edit = time.time() if git(root, "status", "--porcelain") else int(git(root, "log", "-1", "--format=%ct"))
    older = git(root, "rev-list", "-1", "--first-parent", f"--min-age={int(last_edit) - RECENT_SECONDS}", "HEAD")
    # If all commits are recent, as in a shallow clone, every file counts as changed.
    return older or git(root, "hash-object", "-t", "tree", os.devnull)


def changed_paths(root: pathlib.Path, base: str) -> set[str]:
    """Includes uncommitted and new files, and both names of a moved file."""
    tracked = git(root, "diff", "--name-only", "--no-renames", "-z", base, "--")
    untracked = git(root, "ls-files", "--others", "--exclude-standard", "-z")
    return set(f"{tracked}\0{untracked}".split("\0")) - {""}


def subjects_of(paths: Iterable[str]) -> list[str]:
    places = {str(place) for path in map(pathlib.PurePosixPath, paths) for place in (path, *path.parents)}
    return [name for name, subject in SUBJECTS.items() if places.intersection(subject["paths"])]


def minutes_of(suites: list[Suite]) -> float:
    """The expected duration, with each build that the gate's core does not need."""
    builds = {command for suite in suites for command in suite.needs}
    return sum(ABOUT[suite.name]["minutes"] for suite in suites) + sum(BUILD_MINUTES.get(command, 0) for command in builds)


def budget_after(core_minutes: float) -> float:
    """The minutes for added suites. A slow core shortens them, so that the whole gate keeps its limit."""
    return max(0, min(BUDGET_MINUTES, GATE_MINUTES - core_minutes))


def within_budget(budget: float, subjects: list[str], suites: dict[str, Suite], minutes_spent: Callable[[], float]) -> Iterator[Suite]:
    """Yields the first suite of each subject, then the second, and so on. The caller runs each before it asks for the next.

    Skips a suite that would exceed the budget, at the speed that this machine has shown so far.
    """
    ranked = []
    for subject in subjects:
        eligible = [suites[name] for name in SUBJECTS[subject]["suites"] if suites[name].gate is Gate.IF_CHANGED]
        ranked += [(rank, minutes_of([suite]), suite.name) for rank, suite in enumerate(eligible)]
    chosen: list[Suite] = []
    for name in dict.fromkeys(name for _, _, name in sorted(ranked)):
        spent, expected = minutes_spent(), minutes_of(chosen)
        slowness = max(1, spent / expected) if chosen else 1
        if spent + slowness * (minutes_of([*chosen, suites[name]]) - expected) <= budget:
            chosen.append(suites[name])
            yield suites[name]
