#!/usr/bin/env python3
"""Builds and runs the slow suites. tests/README.md says what each of them proves.

    tests/run.py                       what .ci/run runs
    tests/run.py simulation model      only these suites
    tests/run.py timed                 only one group: cpu-bound, measuring, timed or waiting
    tests/run.py --build               only builds the release binaries that they share
    tests/run.py --long                with new seeds and longer runs, for an unattended machine

Each suite is a command with an exit status. Most also write counters, and this script fails if these are
too small, because a run in which nothing happened is always clean. The logs are in target/suites.
"""

import argparse
import concurrent.futures
import dataclasses
import json
import os
import pathlib
import random
import shlex
import subprocess
import sys
import time

ROOT = pathlib.Path(__file__).resolve().parent.parent
LOGS = ROOT / "target" / "suites"
PYTHON = "target/python/bin/python"
TOOLS = " ".join(f"--package=leasehold-{tool}" for tool in ["sim", "model", "chaos", "attack", "cost"])
LINES_AFTER_FAILURE = 80
RUST_DRIVER = "cargo build --locked --workspace --example conformance-driver"
GO_DRIVER = "cd clients/go && CGO_ENABLED=1 CC=gcc GOFLAGS=-race go build -o ../../target/go-driver ./internal/driver"
WHEEL = "clients/python/test build"
# This build reuses the libraries of the quick tests, and does not overwrite their binary.
PORTABLE = (
    "cargo test --locked --package=leasehold --test all --features=test-build,portable,leasehold-testkit/portable "
    """--config 'build.build-dir="target"' --target-dir target/portable"""
)
# The unit tests are built before the first suite, because a build at idle priority would block other suites on cargo's lock for minutes.
UNITS = "cargo test --locked --workspace --lib --bins --no-run"
os.environ["PATH"] = f"{ROOT}/target/python/bin:{ROOT}/target/go/bin:{os.environ['PATH']}"


@dataclasses.dataclass
class Suite:
    """A shell command for each profile, minimums for some of its counters, and the commands that build its programs.

    With minimums, `--json FILE` is added at the end of the command, or instead of JSON.
    """

    name: str
    ci: str | None
    long: str | None
    minimums: dict = dataclasses.field(default_factory=dict)
    needs: str | tuple = "true"


def cpu_bound_suites(seed):
    """The suites whose results do not depend on time. They get the CPU time that the others leave idle."""
    sim, model = "target/release/leasehold-sim", "target/release/leasehold-model"

    def seeds(count):
        return f"--seeds {seed}..{seed + count}"

    return [
        Suite(
            "simulation",
            f"{sim} sweep --seeds 0..120",
            f"{sim} sweep {seeds(2_000)}",
            {
                "seeds": 120,
                "simulated_hours": 2,
                "grants": 5_000,
                "expiries": 500,
                "stale_refused": 50,
                "marks_pruned": 500,
                "duplicates_answered": 50,
                "leader_changes": 500,
                "snapshots_installed": 50,
                "torn_tails_cut": 5,
                "denials_on_open_streams": 1_000,
                "bad_proofs_refused": 1_000,
            },
        ),
        # Uses the same features as the main build, to avoid rebuilding libraries.
        Suite("tools", f"cargo test --locked --release {TOOLS} --test '*'", None),
        # Without optimisation, because each of these programs would take minutes to link.
        Suite(
            "tool-units",
            None,
            f"{UNITS} 2>&1 | tee -a /dev/stderr | grep -oE 'target/debug/deps/leasehold_(sim|model|chaos|attack|cost)-[0-9a-f]+' | xargs -n1 env",
            needs=UNITS,
        ),
        Suite("platforms", "tests/platforms", "tests/platforms --long"),
        Suite(
            "damage",
            f"{sim} damage --depth sample",
            f"{sim} damage --seed {seed}",
            {"corruptions": 2_000, "power_cuts": 300, "planted_bugs_noticed": 7},
        ),
        Suite("sim-load", None, f"{sim} load", {"load_tests": 7}),
        Suite("slow-scenarios", f"{sim} sweep --slow --seeds 0..50", f"{sim} sweep --slow {seeds(500)}", {"seeds": 50}),
        Suite("replay", f"{sim} meta --seeds 0..10", f"{sim} meta {seeds(50)}", {"replayed_seeds": 10}),
        Suite("model", f"{model} check try members-shrink members-copies", f"{model} check", {"model_states": 750_000}),
        Suite("sim-mutations", None, f"{sim} mutations --seeds 0..300", {"planted_bugs_noticed": 30}),
        Suite("model-mutations", f"{model} mutants", None, {"planted_bugs_noticed": 54}),
        Suite("python-lint", None, "clients/python/test lint"),
        Suite("all-seeds", None, "ALL_SEEDS=1 cargo test --locked --package=leasehold-raft --test all"),
        Suite("publish", None, "cargo publish --locked --workspace --dry-run --allow-dirty --target-dir target/lints"),
        # libFuzzer writes new inputs to its first directory, so the tracked corpus stays unchanged.
        Suite(
            "fuzz",
            None,
            """set -e; PATH=$PWD/target/cargo-fuzz/bin:$PATH
              targets=$(cargo fuzz list --fuzz-dir tests/fuzz); test -n "$targets"
              for name in $targets; do
                mkdir -p target/fuzz/$name
                CARGO_PROFILE_RELEASE_LTO=off cargo fuzz run --fuzz-dir tests/fuzz --features fuzzer --sanitizer none \
                  $name target/fuzz/$name tests/fuzz/*/$name -- -max_total_time=45 -max_len=4096 -timeout=60 -rss_limit_mb=1024 \
                  $(find tests/fuzz/dictionaries -name $name.dict -printf -dict=%p)
              done""",
            needs="cargo install --locked --debug --root target/cargo-fuzz cargo-fuzz --version 0.13.2",
        ),
    ]


def measuring_suites():
    """The suites that check latencies and wake-ups. No other suite with real processes runs beside them."""
    # In its own network namespace. With Docker or a firewall, the floods would fill the host's conntrack table, which drops packets.
    attack = """unshare --net sh -c 'ip link set lo up && exec "$0" "$@"' target/release/leasehold-attack"""
    return [
        Suite("attack", f"{attack} run --profile ci", f"{attack} run --profile long", {"attacks": 17, "honest_grants": 20_000}),
        # At idle priority, this suite's node could exceed its startup timeout.
        Suite("cost", "target/release/leasehold-cost check", None),
        Suite("memory", "pytest tests/e2e/test_memory.py", None),
        Suite("log-burst", None, "tests/e2e/log-burst"),
        Suite("benchmarks", None, "tests/comparison/brief", needs=WHEEL),
    ]


def timed_suites(seed):
    """The suites that check timeouts. They run one at a time."""
    chaos = "target/release/leasehold-chaos"

    def conformance(name, driver, needs):
        return Suite(
            f"conformance-{name}",
            f"tests/conformance/run.py JSON -- {driver}",
            None,
            {"scenarios": 46, "leases": 11_000, "rival_attempts": 200},
            needs,
        )

    drivers = "target/python-client/bin/python clients/python/tests/drivers"
    shards = (
        f"tests/conformance/shards.py target/debug/examples/conformance-driver target/go-driver '{drivers}/blocking.py' '{drivers}/asynchronous.py'"
    )
    return [
        conformance("rust", "target/debug/examples/conformance-driver", RUST_DRIVER),
        conformance("go", "target/go-driver", GO_DRIVER),
        conformance("python", f"{drivers}/blocking.py", WHEEL),
        conformance("asyncio", f"{drivers}/asynchronous.py", WHEEL),
        Suite(
            "shards",
            f"TMPDIR=/dev/shm {shards} --work count",
            f"{shards} --shards 1024 --workers 20 --ttl 10000",
            {"moves": 50},
            (RUST_DRIVER, GO_DRIVER, WHEEL),
        ),
        Suite("conformance-mutations", None, "tests/conformance/mutations.py", {"planted_bugs_noticed": 43}, GO_DRIVER),
        # As on a Mac, `sh` is bash. `grep` fails if the filters match no tests.
        Suite(
            "portable",
            f'PATH="$PWD/target/portable:$PATH" {PORTABLE} -- lock:: watchdog:: signals:: jobs:: kinds:: recipes:: '
            "daemons:: demo:: command::dev | tee -a /dev/stderr | grep -E 'ok. [1-9][0-9]+ passed'",
            None,
            needs=f"{PORTABLE} --no-run && ln -sf /bin/bash target/portable/sh",
        ),
        Suite(
            "chaos",
            f"{chaos} run --profile ci",
            f"{chaos} run --profile long --seed {seed}",
            {"sigkills": 100, "pauses": 30, "partitions": 20, "acknowledged_increments": 500, "shared_leases": 30, "slots": 30, "lock_delays": 10},
        ),
        Suite("failed-syncs", f"{chaos} eio", None, {"failed_syncs": 10}),
        Suite("kubernetes", "tests/e2e/kubernetes/run.py", "tests/e2e/kubernetes/run.py --long", needs="deploy/build-image.sh"),
        Suite("increments", None, f"{chaos} run --profile increments --minutes 10", {"acknowledged_increments": 200_000, "sigkills": 80}),
        Suite("mutations", None, "cargo run --locked --package=leasehold-mutations -- run --all", {"planted_bugs_noticed": 150}),
    ]


def waiting_suites(seed):
    """The suites with real processes that only wait for states. One of them runs beside the timed suites."""
    chaos = "target/release/leasehold-chaos"
    return [
        Suite("privileged", "cargo test --locked --workspace --tests -- --ignored --skip engines::postgres::", None),
        Suite("book", "pytest tests/e2e/book", None),
        Suite("guides", "pytest tests/e2e/test_guides.py", None),
        Suite("python", "clients/python/test target/release/leasehold", None, needs=WHEEL),
        Suite("go", "clients/go/test target/release/leasehold", None, needs=GO_DRIVER),
        Suite("monitoring", "pytest tests/e2e/monitoring", None),
        Suite("power-cuts", f"{chaos} power", f"{chaos} power --seed {seed}", {"power_cuts": 100, "controls_that_lost_something": 2}),
        Suite("compose", "pytest tests/e2e/test_compose.py", None, needs="deploy/build-image.sh"),
        Suite("packages", "pytest tests/e2e/packages", None, needs="deploy/release"),
        Suite("web-ui", "pytest tests/e2e/web_ui", None),
        # In parallel, because many of its tests wait for a timeout of the store.
        Suite("postgresql", "pytest tests/e2e/postgresql -n 8", None),
        Suite("files", "pytest tests/e2e/fenced_files -n 2 --dist loadscope", "pytest tests/e2e/fenced_files -n 2 --dist loadscope --long"),
        Suite("databases", "pytest tests/e2e/test_databases.py", None),
        Suite("upgrade", "pytest tests/e2e/test_upgrade.py", None),
    ]


def build(suites):
    """Builds the programs of these suites, and installs what the Python suites import."""
    for command in [
        f"cargo build --locked --release --package=leasehold {TOOLS}",
        f"test -x {PYTHON} || python3 -m venv target/python",
        f"{PYTHON} -m pip install --quiet --disable-pip-version-check --editable tests",
        *sorted({it for suite in suites for it in ([suite.needs] if isinstance(suite.needs, str) else suite.needs)}),
    ]:
        if subprocess.run(command, shell=True, cwd=ROOT, check=False).returncode != 0:
            sys.exit(f"tests/run.py: this has failed: {command}")


def run(suite, command, prefix):
    """Runs one suite. Returns its failure messages."""
    log, counters = LOGS / f"{suite.name}.log", LOGS / f"{suite.name}.json"
    counters.unlink(missing_ok=True)
    print(f"{suite.name}: {command}", flush=True)
    if suite.minimums:
        option = f" --json {shlex.quote(str(counters))}"
        command = command.replace(" JSON", option) if " JSON" in command else command + option
    started = time.monotonic()
    with log.open("wb") as output:
        child = subprocess.Popen([*prefix, "bash", "-o", "pipefail", "-c", command], cwd=ROOT, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
        _, status, usage = os.wait4(child.pid, 0)
        child.returncode = os.waitstatus_to_exitcode(status)
    found = json.loads(counters.read_text()) if counters.exists() else {}
    failures = [
        f"{suite.name}: {what} is {found.get(what, 0)}, but must be at least {least}"
        for what, least in suite.minimums.items()
        if found.get(what, 0) < least
    ]
    if child.returncode != 0:
        tail = log.read_text(errors="replace").splitlines()[-LINES_AFTER_FAILURE:]
        failures = ["\n    ".join([f"{suite.name} has failed with status {child.returncode}; {log} ends with:", *tail])]
    summary = "".join(f", {what} {found.get(what, 0):,}" for what in suite.minimums)
    print(
        f"{suite.name}: {'FAILED' if failures else 'passed'} in {time.monotonic() - started:.0f} s, "
        f"{usage.ru_utime + usage.ru_stime:.0f} CPU-s{summary}",
        flush=True,
    )
    # Print failures immediately, because a time limit can end the run before its summary.
    for text in failures:
        print(text, flush=True)
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="by default all suites of the profile")
    parser.add_argument("--build", action="store_true", help="make the release build, and run no suite")
    parser.add_argument("--long", action="store_true", help="run the long profile")
    parser.add_argument(
        "--seed", type=int, default=random.SystemRandom().randrange(10**6, 10**9), help="the first seed of the long profile; by default a random one"
    )
    options = parser.parse_args()
    cpu_bound, measuring = cpu_bound_suites(options.seed), measuring_suites()
    timed, waiting = timed_suites(options.seed), waiting_suites(options.seed)
    suites = cpu_bound + measuring + timed + waiting
    groups = {"cpu-bound": cpu_bound, "measuring": measuring, "timed": timed, "waiting": waiting}
    names = [suite.name for suite in suites]
    readme = (ROOT / "tests" / "README.md").read_text()
    for name in names:
        if f"\n| {name} |" not in readme:
            sys.exit(f"tests/run.py: the suite {name} needs a row in tests/README.md")
    for name in options.suites:
        if name not in names and name not in groups:
            sys.exit(f"tests/run.py: there is no suite {name!r}; there are {', '.join(names)}, and the groups {', '.join(groups)}")
    of_groups = [suite for name in options.suites or groups for suite in groups.get(name, [])]

    def chosen(suites):
        for suite in suites:
            command, other = (suite.long, suite.ci) if options.long else (suite.ci, suite.long)
            if suite.name in options.suites or (command and suite in of_groups):
                yield suite, command or other

    if options.build:
        return build([])
    build(suite for suite, _ in chosen(suites))
    LOGS.mkdir(parents=True, exist_ok=True)
    if options.long:
        print(f"to repeat this run: tests/run.py --long --seed {options.seed}", flush=True)
    first, second, idle = [concurrent.futures.ThreadPoolExecutor(workers) for workers in (1, 1, 2)]
    runs = [first.submit(run, *one, []) for one in chosen(measuring)]
    # The long profile checks latencies, and even a process at idle priority raises them.
    for pool in [second, idle, idle] if options.long else [second]:
        pool.submit(concurrent.futures.wait, list(runs))
    runs += [first.submit(run, *one, []) for one in chosen(timed)]
    runs += [second.submit(run, *one, []) for one in chosen(waiting)]
    runs += [idle.submit(run, *one, ["chrt", "--idle", "0"]) for one in chosen(cpu_bound)]
    try:
        all_failures = [failure for one in runs for failure in one.result()]
    finally:
        # After Ctrl-C, no further suite starts.
        for one in runs:
            one.cancel()
    for failure in all_failures:
        print(f"\n{failure}")
    sys.exit(1 if all_failures else 0)


if __name__ == "__main__":
    main()
