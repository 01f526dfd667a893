"""tests/README.md and `tests/run.py` agree, and leave out no part of the product and no test."""

import re

from suites import SUBJECTS, groups
from testkit import ROOT, attempt, run

RUN = ROOT / "tests/run.py"
SUITES = [suite for group in groups(0, "release").values() for suite in group]


def listed(*arguments):
    return set(re.findall(r"^\S+", run(RUN, "--list", *arguments), re.MULTILINE))


def test_each_crate_belongs_to_a_subject():
    section = (ROOT / "tests/README.md").read_text().split("\n## Subjects\n")[1].split("\n## ")[0]
    rows = dict(re.findall(r"^\| `(\w+)` \|.*\| (.*) \|$", section, re.MULTILINE))
    assert tuple(rows) == SUBJECTS
    assert set(re.findall(r"`crates/(\w+)`", str(rows))) == {crate.name for crate in (ROOT / "crates").iterdir()}


def test_a_subject_selects_its_suites_inside_and_outside_the_gate():
    store = listed("store")
    assert {"quick-tests", "postgresql", "model", "power-cuts"} <= store
    assert not {"chart", "node", "soak"} & store
    assert {"soak", "increments"} <= listed("--long", "store")
    assert listed(*SUBJECTS) == listed("--full") | {"quick-tests"}
    assert listed() == {suite.name for suite in SUITES}


def test_an_unknown_name_is_refused_with_the_subjects():
    refused = attempt(RUN, "--list", "stor")
    assert refused.returncode == 1 and "'stor'" in refused.stderr and "store, port" in refused.stderr


def test_each_pytest_file_is_in_a_suite():
    commands = " ".join(f"{suite.command} {suite.long}" for suite in SUITES)
    named = {ROOT / path.removesuffix("/run.py") for path in re.findall(r"tests/system/[\w./]+", commands)}
    files = list((ROOT / "tests/system").rglob("test_*.py"))
    assert files and [file for file in files if not named & {file, *file.parents}] == []
