"""The book builds, its links work, its reference is current, and its tutorial runs. Needs mdbook and lychee.

After a change of the sources, `GENERATE=1 pytest tests/system/book` updates the reference.
"""

import os
import re

import pytest

import reference
from testkit import LEASEHOLD, ROOT, check_generated, follow_console, run

DOCS = ROOT / "docs"
PAGES = {
    "node-config.md": reference.config("leasehold.toml"),
    "store-config.md": reference.config("store.toml"),
    "errors.md": reference.errors(),
    "limits.md": reference.limits(),
    **{f"{package}-api.md": reference.api(package) for package in ("lease", "store", "admin")},
}
# Where reasons are defined, and the code that precedes each of their string literals.
REASON_SOURCES = {
    "crates/types/src/*.rs": r"=> |REASON: &str = ",
    "crates/*/src/error.rs": r"\(",
    "crates/admin/src/inspector/findings/*.rs": r"[(,]\s*",
    "crates/cli/src/**/*.rs": r"::new\(\s*[\w:]+,\s*|NESTED_LOCK: &str = ",
    "clients/go/*.go": r"newError\(",
    "clients/java/src/main/java/leasehold/client/*.java": r"Kind\.\w+,\s*|Exception\(",
    "clients/node/src/*.ts": r'Error\(|"(?:fault|refusal|rejection)", |reason: ',
    "clients/python/src/error.rs": r", ",
}


@pytest.mark.parametrize("page", PAGES)
def test_the_generated_reference_is_up_to_date(page):
    check_generated(page, PAGES[page])


@pytest.mark.parametrize("files", REASON_SOURCES)
def test_each_error_reason_is_documented(files):
    source = "".join(file.read_text() for file in ROOT.glob(files))
    reasons = set(re.findall(rf'(?:{REASON_SOURCES[files]})"([A-Z_]{{4,}})"', source))
    entries = re.findall(r"(?m)^(?:### \w+|\|.*?\|)", (DOCS / "reference/errors.md").read_text())
    assert reasons
    assert reasons <= set(re.findall(r"\w+", " ".join(entries)))


@pytest.mark.parametrize(("package", "refusals"), [("lease", "Refusal"), ("store", "StoreRefusal")])
def test_the_error_list_of_a_proto_file_matches_the_code(package, refusals):
    header = (ROOT / f"proto/leasehold/{package}/v1/{package}.proto").read_text()
    listed = re.findall(r"(?m)^//   ([A-Z_]+) +([A-Z_]+) (.*(?:\n// {4}.*)*)", header)
    rows = {row.reason: row for enum in ("Fault", "AccessRefusal", "WatchRefusal", refusals) for row in reference.error_rows(enum)}
    assert {row.reason for row in reference.error_rows(refusals)} <= {reason for reason, _, _ in listed}
    for reason, grpc_status, text in listed:
        # BAD_FIELD is not a row of a table.
        if reason != "BAD_FIELD":
            keys = re.findall(r"\w+", "".join(re.findall(r"\(metadata[^:]*:([^)=]*)", text)))
            assert (grpc_status, set(keys) - set(rows[reason].metadata)) == (rows[reason].grpc_status, set()), reason


def test_each_page_is_in_the_table_of_contents():
    listed = re.findall(r"\]\((.*)\)", (DOCS / "SUMMARY.md").read_text())
    assert {DOCS / page for page in ["SUMMARY.md", *listed]} == set(DOCS.rglob("*.md"))


def test_the_book_builds_without_warnings_and_has_no_broken_link(directory):
    assert "WARN" not in run("sh", "-c", 'mdbook build "$0" --dest-dir "$1" 2>&1', DOCS, directory / "book")
    assert "lease_lost" in next(directory.glob("book/searchindex*.js")).read_text()
    run("lychee", "--offline", "--include-fragments", "--no-progress", "--root-dir", directory / "book", *directory.glob("book/**/*.html"))


def test_the_tutorial_commands_print_the_documented_output(directory):
    variables = os.environ | {"PATH": f"{LEASEHOLD.parent}:{os.environ['PATH']}"}
    follow_console("tutorial.md", lambda script: run(LEASEHOLD, "dev", "--", "bash", "-c", script, env=variables, cwd=directory))
