"""Plants bugs in a client library, and checks that the conformance runner fails with each. The sources are not changed."""

import argparse
import json
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import NamedTuple

import testkit
from testkit import Failure

RUNNER = Path(__file__).resolve().with_name("run.py")

# Only one build runs at a time, to leave CPU time for the running scenarios.
_building = threading.Lock()


class Bug(NamedTuple):
    """`text` occurs in `file` exactly once. `rule` is a rule in docs/reference/client-rules.md. Without a `scenario`, the gate's sequences run.

    `rows` selects rows of the table in inputs.py.
    """

    name: str
    rule: int | str
    scenario: int | None
    expected_failure: str
    file: str
    text: str
    replacement: str
    rows: str = ""

    def applied_to(self, library: Path) -> str:
        """The text of `file` with the bug."""
        source = (library / self.file).read_text()
        if (count := source.count(self.text)) != 1:
            raise Failure(f"{self.name}: {self.text!r} occurs {count} times in {library / self.file}, expected once")
        return source.replace(self.text, self.replacement)


# Builds a driver with the bug in the directory, and returns its command.
Build = Callable[[Bug, Path], list]


def is_bug_detected(bug: Bug, build: Build, directory: Path, leasehold: Path) -> bool:
    with _building:
        driver = build(bug, directory)
    selection, place = (["--only", bug.scenario], f"scenario {bug.scenario:2}") if bug.scenario else (["--seeds", "fixed"], "sequences")
    done = testkit.attempt(sys.executable, RUNNER, "--leasehold", leasehold, *selection, "--rows", bug.rows, "--", *driver)
    noticed = done.returncode != 0 and bug.expected_failure in done.stdout
    line = f"{'noticed' if noticed else 'MISSED '}  rule {bug.rule:>2}  {place}  {bug.name}\n"
    print(line if noticed else f"{line}expected {bug.expected_failure!r} in:\n{done.stdout}{done.stderr}", end="", flush=True)
    return noticed


def main(description: str, all_bugs: list[Bug], build: Build, jobs: int | None = None) -> None:
    """The command line of a script with bugs. `jobs` limits how many run at a time."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="BUG", help="plant only these bugs")
    parser.add_argument("--leasehold", default=testkit.LEASEHOLD, metavar="BINARY", help="by default $LEASEHOLD_BINARY, or the release build")
    parser.add_argument("--json", type=Path, metavar="FILE", help="write the figures to this file")
    options = parser.parse_args()
    known = [bug.name for bug in all_bugs]
    if unknown := set(options.names) - set(known):
        parser.error(f"there is no bug {min(unknown)}; the bugs are {', '.join(known)}")
    bugs = [bug for bug in all_bugs if bug.name in (options.names or known)]
    with testkit.temporary_directory() as directory, ThreadPoolExecutor(jobs or len(bugs)) as pool:
        noticed = sum(pool.map(lambda bug: is_bug_detected(bug, build, directory, options.leasehold), bugs))
    if options.json:
        options.json.write_text(json.dumps({"planted_bugs_noticed": noticed}))
    print(f"{noticed} of {len(bugs)} planted bugs were noticed")
    if noticed < len(bugs):
        raise Failure("the runner has missed a bug, or has failed for another reason")
