"""The tables of suites and subjects agree with each other and with tests/README.md, and leave out no crate and no test."""

import re

import pytest

from selection import ABOUT, BUDGET_MINUTES, SUBJECTS, minutes_of, subjects_of
from suites import Gate, groups
from testkit import ROOT, attempt, run

RUN = ROOT / "tests/run.py"
SUITES = {suite.name: suite for group in groups(0).values() for suite in group}
SUBJECT_MINUTES_MAX = 20


def listed(*arguments):
    return set(re.findall(r"^\S+", run(RUN, "--list", *arguments), re.MULTILINE))


def test_each_suite_has_a_purpose_and_each_name_one_meaning():
    assert ABOUT.keys() == SUITES.keys()
    names = [*SUITES, *SUBJECTS, *groups(0)]
    assert len(set(names)) == len(names)


def test_the_readme_has_a_row_for_each_subject():
    section = (ROOT / "tests/README.md").read_text().split("\n## Subjects\n")[1].split("\n## ")[0]
    assert re.findall(r"^\| `(\w+)` \|", section, re.MULTILINE) == list(SUBJECTS)


def test_each_crate_and_library_belongs_to_a_subject():
    parts = [str(it.relative_to(ROOT)) for parent in ("crates", "clients") for it in (ROOT / parent).iterdir() if it.is_dir()]
    assert parts and [part for part in parts if not subjects_of([part])] == []


@pytest.mark.parametrize("name", SUBJECTS)
def test_a_subject_has_real_paths_and_fits_its_time_with_debug_builds(name):
    suites = [SUITES[it] for it in SUBJECTS[name]["suites"]]
    assert [path for path in SUBJECTS[name]["paths"] if not (ROOT / path).exists()] == []
    assert minutes_of(suites) <= SUBJECT_MINUTES_MAX
    assert all(suite.command and suite.gate is not Gate.CORE for suite in suites)
    assert name == "speed" or not any(suite.is_release for suite in suites)


def test_some_change_can_select_each_suite_that_the_gate_may_add():
    for suite in SUITES.values():
        if suite.gate is Gate.IF_CHANGED:
            assert any(suite.name in it["suites"] and it["paths"] for it in SUBJECTS.values()), suite.name
            assert minutes_of([suite]) <= BUDGET_MINUTES and not suite.is_release, suite.name


def test_names_and_profiles_select_their_suites():
    assert listed("store", "chart") == {*SUBJECTS["store"]["suites"], "chart"}
    assert listed("--full") == {name for name, suite in SUITES.items() if suite.command}
    assert "soak" in listed("--long", "waiting") - listed("--full", "waiting")
    assert listed() == SUITES.keys()


def test_an_unknown_name_is_refused_with_the_subjects():
    refused = attempt(RUN, "--list", "stor")
    assert refused.returncode == 1 and "'stor'" in refused.stderr and "store, port" in refused.stderr


def test_each_pytest_file_is_in_a_suite():
    commands = " ".join(f"{suite.command} {suite.long}" for suite in SUITES.values())
    named = {ROOT / path.removesuffix("/run.py") for path in re.findall(r"tests/system/[\w./]+", commands)}
    files = list((ROOT / "tests/system").rglob("test_*.py"))
    assert files and [file for file in files if not named & {file, *file.parents}] == []
