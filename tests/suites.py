"""The slow suites that tests/run.py runs: their commands, their prerequisites and their groups. Each also has a line in subjects.toml."""

import dataclasses
import enum

TOOLS = " ".join(f"--package=leasehold-{tool}" for tool in ["sim", "model", "chaos", "attack", "cost"])
# With an example, cargo enables the features of `cargo test --workspace`, and reuses its libraries.
RUST_DRIVER = "cargo build --locked --workspace --example conformance-driver"
BUILDS = {"debug": RUST_DRIVER, "release": f"cargo build --locked --release --package=leasehold {TOOLS}"}
# The race detector leaves out the arithmetic of TLS, because with it a reconnect takes seconds on a busy machine.
GO_RACE = "-race -gcflags=crypto/internal/...=-race=false"
GO_DRIVER = f"cd clients/go && CGO_ENABLED=1 CC=gcc go build {GO_RACE} -o ../../target/go-driver ./internal/driver"
# The race detector's own memory would hide that of the library.
PLAIN_GO_DRIVER = "cd clients/go && go build -o ../../target/plain-go-driver ./internal/driver"
PYTHON_DRIVERS = "target/python-client/bin/python clients/python/tests/drivers"
JAVA_DRIVER, NODE_DRIVER = "tests/conformance/drivers/java", "target/node/bin/node clients/node/tests/driver.mjs"
WHEEL, JARS, NPM_PACKAGE = (f"clients/{language}/test build" for language in ("python", "java", "node"))
FENCE_DRIVERS = " && ".join(f"tests/system/postgresql/drivers/{language}/build" for language in ("go", "java", "rust"))
PREVIOUS_RELEASE = "tests/build-previous-release"
RELEASE_TOOLS = "docker helm java node syft"
# This build reuses the libraries of the quick tests, and does not overwrite their binary.
PORTABLE = (
    "cargo test --locked --package=leasehold --test quick --test e2e --features=test-build,portable,leasehold-testkit/portable "
    """--config 'build.build-dir="target"' --target-dir target/portable"""
)
# The unit tests are built before the first suite, because that build would block other suites on cargo's lock for minutes.
UNITS = "cargo test --locked --workspace --lib --bins --no-run --config=profile.dev.package.leasehold-sim.opt-level=0"
CLIPPY = "cargo clippy --locked --workspace --all-targets"
E2E = "cargo test --locked --workspace --test e2e"
PUBLISH = "cargo publish --locked --workspace --dry-run --allow-dirty --target-dir target/publish"
MUTATOR, MUTATE = f"{BUILDS['debug']} --bin=leasehold-mutations", "target/debug/leasehold-mutations run"
# The minutes of each build that only some suites outside the gate's core need, with a debug profile.
BUILD_MINUTES = {WHEEL: 1.5, UNITS: 0.6, PREVIOUS_RELEASE: 2}


class Gate(enum.Enum):
    """Whether the gate runs a suite. It runs only suites that a slow machine cannot fail."""

    CORE = "core"
    IF_CHANGED = "if changed"  # if one of its subjects has changed, and the budget allows it
    NEVER = "full"


CORE, IF_CHANGED = Gate.CORE, Gate.IF_CHANGED


@dataclasses.dataclass
class Suite:
    """A shell command for each profile, minimums for some of its counters, and its prerequisites.

    With minimums, `--json FILE` is added at the end of the command, or instead of JSON.
    $BINARIES is the directory of the workspace's binaries, and $LEASEHOLD_BINARY is the binary under test.
    """

    name: str
    command: str | None = None  # for all profiles but the long one
    long: str | None = None
    minimums: dict = dataclasses.field(default_factory=dict)
    gate: Gate = Gate.NEVER
    tools: str = ""  # arguments of tests/install
    binaries: str = "leasehold"  # of the workspace
    needs: tuple = ()  # commands that build other programs
    is_release: bool = False  # if so, it needs release builds in every profile
    handles_stalls: bool = False  # if so, it repeats its own tests after a stall; see stalls.py


def cpu_bound_suites(seed):
    """The suites whose results do not depend on time. They run beside the waiting suites."""
    model = "$BINARIES/leasehold-model"

    def seeds(count):
        return f"--seeds {seed}..{seed + count}"

    def sim(name, command, long, minimums, gate=Gate.NEVER):
        commands = [it and f"$BINARIES/leasehold-sim {it}" for it in (command, long)]
        return Suite(name, *commands, minimums, gate, binaries="leasehold-sim")

    per_120_seeds = {
        "simulated_hours": 2,
        "grants": 5_000,
        "expiries": 500,
        "stale_refused": 50,
        "marks_pruned": 500,
        "duplicates_answered": 50,
        "leader_changes": 500,
        "snapshots_installed": 50,
        "torn_tails_cut": 1,  # typically 3 or 4
        "denials_on_open_streams": 1_000,
        "bad_proofs_refused": 1_000,
        "token_skips": 200,
        "proof_keys_rotated": 60,
        "too_large_tokens_refused": 200,
        "other_resource_tokens_refused": 200,
        "shared_writes_refused": 200,
        "forgeries_with_proof_refused": 300,
        "forgeries_without_proof_refused": 300,
        "store_rollbacks": 20,
        "clones_started": 5,
        "adoptions": 15,
        "cluster_rollbacks": 30,
    }
    # Fewer seeds must reach less than their share, because rare events are not spread evenly.
    per_104_seeds = {"seeds": 104} | {counter: least / 2 for counter, least in per_120_seeds.items()}
    per_16_seeds = {"seeds": 16} | {counter: least / 50 for counter, least in per_120_seeds.items() if least >= 200}
    return [
        Suite("clippy", f"{CLIPPY} -- -D warnings", gate=CORE, binaries=""),
        Suite("generated-code", "cargo test --locked --package=leasehold-codegen --features=generator --test generated", gate=CORE, binaries=""),
        # So few seeds cannot reach each rare fault. The sweep of more-seeds checks that.
        sim("simulation", "sweep --few --seeds 0..16", None, per_16_seeds, gate=CORE),
        sim("more-seeds", "sweep --seeds 16..120", f"sweep {seeds(2_000)}", per_104_seeds, gate=IF_CHANGED),
        sim("slow-scenarios", "sweep --slow --seeds 0..50", f"sweep --slow {seeds(500)}", {"seeds": 50}, gate=CORE),
        sim("replay", "meta --seeds 0..3", f"meta {seeds(50)}", {"replayed_seeds": 3}, gate=CORE),
        sim("damage", "damage --depth sample", f"damage --seed {seed}", {"corruptions": 2_000, "power_cuts": 300, "planted_bugs_noticed": 7}),
        sim("sim-load", None, "load", {"load_tests": 7}),
        sim("sim-mutations", "mutations --seeds 0..300", None, {"planted_bugs_noticed": 39}),
        Suite("tool-commands", "cargo test --locked --workspace --test command --test search", gate=IF_CHANGED, binaries=""),
        # Without optimisation, because each of these programs would take minutes to link.
        Suite(
            "tool-units",
            f"{UNITS} 2>&1 | tee -a /dev/stderr | grep -oE 'target/debug/build/.*/leasehold_(sim|model|chaos|attack|cost)-[0-9a-f]+' | xargs -n1 env",
            gate=IF_CHANGED,
            binaries="",
            needs=(UNITS,),
        ),
        Suite("platforms", "tests/platforms", "tests/platforms --long", tools="go", binaries=""),
        Suite("model", f"{model} check try members-shrink members-copies", f"{model} check", {"model_states": 750_000}, binaries="leasehold-model"),
        Suite("model-mutations", f"{model} mutants", None, {"planted_bugs_noticed": 54}, binaries="leasehold-model"),
        Suite("python-lint", "clients/python/test lint", gate=IF_CHANGED, binaries=""),
        Suite(
            "comparison-lint",
            f"{CLIPPY} --manifest-path benchmarks/comparison/Cargo.toml -- -D warnings",
            gate=IF_CHANGED,
            tools="protoc",
            binaries="",
        ),
        Suite("all-seeds", None, "ALL_SEEDS=1 cargo test --locked --package=leasehold-raft --test all", binaries=""),
        Suite("new-cases", None, f"PROPTEST_RNG_SEED={seed} cargo test --locked -p leasehold-core -p leasehold-disk -p leasehold-fence", binaries=""),
        Suite("publish", f"{PUBLISH} --no-verify", PUBLISH, binaries=""),
        # libFuzzer writes new inputs to its first directory, so the tracked corpus stays unchanged.
        Suite(
            "fuzz",
            None,
            """set -e; PATH=$PWD/target/cargo-fuzz/bin:$PATH
              targets=$(cargo fuzz list --fuzz-dir tests/search/fuzz); test -n "$targets"
              for name in $targets; do
                mkdir -p target/fuzz/$name
                CARGO_PROFILE_RELEASE_LTO=off cargo fuzz run --fuzz-dir tests/search/fuzz --features fuzzer --sanitizer none \
                  $name target/fuzz/$name tests/search/fuzz/*/$name -- -max_total_time=45 -max_len=4096 -timeout=60 -rss_limit_mb=1024 \
                  $(find tests/search/fuzz/dictionaries -name $name.dict -printf -dict=%p)
              done""",
            binaries="",
            needs=("cargo install --locked --debug --root target/cargo-fuzz cargo-fuzz --version 0.13.2",),
        ),
    ]


def measuring_suites():
    """The suites that check latencies and wake-ups. No other suite with real processes runs beside them."""
    # In its own network namespace. With Docker or a firewall, the floods would fill the host's conntrack table, which drops packets.
    attack = """unshare --net sh -c 'ip link set lo up && exec "$0" "$@"' target/release/leasehold-attack"""
    return [
        Suite(
            "attack",
            f"{attack} run --profile ci",
            f"{attack} run --profile long",
            {"attacks": 17, "honest_grants": 20_000},
            tools="ip",
            binaries="leasehold leasehold-attack",
            is_release=True,
        ),
        Suite("cost", "target/release/leasehold-cost check", tools="valgrind strace", binaries="leasehold leasehold-cost", is_release=True),
        Suite("memory", "pytest tests/system/test_memory.py", is_release=True),
        Suite("log-burst", None, "tests/faults/log-burst", binaries=""),
        Suite("benchmarks", None, "benchmarks/comparison/brief", tools="go go-drivers ip java node postgresql protoc", needs=(WHEEL,)),
    ]


def chaos(name, command, long, minimums):
    commands = [it and f"$BINARIES/leasehold-chaos {it}" for it in (command, long)]
    return Suite(name, *commands, minimums, tools="ip nft strace", binaries="leasehold leasehold-chaos")


def timed_suites(seed):
    """The suites that check timeouts. No other suite runs beside them."""

    def safety(name, driver, build, tools="", options="", gate=CORE):
        command = f"tests/conformance/run.py --safety {options} JSON -- {driver}"
        minimums = {"scenarios": 27, "rival_attempts": 50}
        return Suite(f"safety-{name}", command, None, minimums, gate, tools=f"{tools} openssl", needs=(build,), handles_stalls=True)

    def conformance(name, driver, build, tools="", options=""):
        minimums = {"scenarios": 77 if "--without-shards" in options else 92, "input_rows": 100, "leases": 1_000, "rival_attempts": 200}
        minimums |= {"sequences": 3, "faults": 20, "losses": 15, "refusals": 10}
        command = f"tests/conformance/run.py --without-load {options} JSON -- {driver}"
        return Suite(f"conformance-{name}", command, None, minimums, gate=IF_CHANGED, tools=f"{tools} openssl", needs=(build,), handles_stalls=True)

    # `grep` fails unless both filters match a test.
    sequences = f"{E2E} --test all -- procedures:: elections:: | tee -a /dev/stderr | grep -c 'ok. [1-9]' | grep -x 2"
    drivers, java, node = PYTHON_DRIVERS, JAVA_DRIVER, NODE_DRIVER
    shards = (
        f"tests/conformance/shards.py target/debug/examples/conformance-driver target/go-driver '{drivers}/blocking.py' '{drivers}/asynchronous.py'"
    )
    six_drivers = ["target/debug/examples/conformance-driver", "target/go-driver", f"{drivers}/blocking.py", f"{drivers}/asynchronous.py", java, node]
    return [
        safety("rust", "target/debug/examples/conformance-driver", RUST_DRIVER),
        safety("go", "target/go-driver", GO_DRIVER, "go"),
        safety("java", java, JARS, "java", "--without-shards"),
        safety("node", node, NPM_PACKAGE, "node", "--without-shards"),
        safety("python", f"{drivers}/blocking.py", WHEEL, gate=IF_CHANGED),
        Suite(
            "server-scenarios",
            "tests/conformance/run.py --scenarios --without-load JSON -- target/debug/examples/conformance-driver",
            None,
            {"scenarios": 92},
            gate=IF_CHANGED,
            tools="openssl",
            needs=(RUST_DRIVER,),
            handles_stalls=True,
        ),
        Suite(
            "conformance-cli",
            'tests/conformance/run.py --only 87 JSON -- tests/conformance/drivers/cli "$LEASEHOLD_BINARY"',
            None,
            {"input_rows": 100},
            gate=IF_CHANGED,
            tools="openssl",
            handles_stalls=True,
        ),
        conformance("rust", "target/debug/examples/conformance-driver", RUST_DRIVER),
        conformance("go", "target/go-driver", GO_DRIVER, "go"),
        conformance("python", f"{drivers}/blocking.py", WHEEL),
        conformance("asyncio", f"{drivers}/asynchronous.py", WHEEL),
        conformance("java", java, JARS, "java", "--without-shards"),
        conformance("node", node, NPM_PACKAGE, "node", "--without-shards"),
        Suite(
            "many-leases",
            " && ".join(f"tests/conformance/run.py --only 25 -- {driver}" for driver in six_drivers),
            tools="go java node",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
            is_release=True,
        ),
        Suite(
            "generated-sequences",
            None,
            " && ".join(f"tests/conformance/run.py --seeds {seed}..{seed + 20} --jobs 5 -- {driver}" for driver in six_drivers),
            tools="go java node",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite(
            "shards",
            f"TMPDIR=/dev/shm {shards} --work count",
            f"{shards} --shards 1024 --workers 20 --ttl 10000",
            {"moves": 50},
            tools="go",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL),
        ),
        Suite("conformance-mutations", "tests/conformance/mutations.py", None, {"planted_bugs_noticed": 96}, tools="go openssl", needs=(GO_DRIVER,)),
        # As on a Mac, `sh` is bash. `grep` fails if the filters match no tests.
        Suite(
            "portable",
            f'PATH="$PWD/target/portable:$PATH" {PORTABLE} -- lock:: watchdog:: signals:: jobs:: kinds:: recipes:: '
            "daemons:: demo:: command::dev | tee -a /dev/stderr | grep -E 'ok. [1-9][0-9]+ passed'",
            tools="ps",
            binaries="",
            needs=(f"{PORTABLE} --no-run && ln -sf /bin/bash target/portable/sh",),
        ),
        chaos(
            "chaos",
            "run --profile ci",
            f"run --profile long --seed {seed}",
            {"sigkills": 100, "pauses": 30, "partitions": 20, "acknowledged_increments": 500, "shared_leases": 30, "slots": 30, "lock_delays": 10},
        ),
        Suite(
            "sequences", f"PROPTEST_RNG_SEED=1 PROPTEST_CASES=10 {sequences}", f"PROPTEST_RNG_SEED={seed} PROPTEST_CASES=100 {sequences}", binaries=""
        ),
        chaos("failed-syncs", "eio", None, {"failed_syncs": 10}),
        Suite(
            "kubernetes",
            "tests/system/kubernetes/run.py",
            "tests/system/kubernetes/run.py --long",
            tools=f"kubernetes ip nft openssl postgresql prometheus {RELEASE_TOOLS}",
            needs=("deploy/release",),
            is_release=True,
        ),
        Suite("mutations", None, f"{MUTATE} --all", {"planted_bugs_noticed": 150}, binaries="", needs=(MUTATOR,)),
    ]


def waiting_suites(seed):
    """The suites with real processes that mostly wait for states."""
    fences = "tests/system/postgresql/libraries"
    matrix = f"{fences}/test_matrix.py"
    postgresql = f"pytest tests/system/postgresql --ignore={fences}"
    files = "pytest tests/system/fenced_files -n 2 --dist loadscope"
    return [
        Suite("e2e", f"tests/minimal-debian {E2E}", gate=CORE, tools="debootstrap", binaries="", needs=(f"{E2E} --no-run",)),
        # Two commands, because with `--tests` cargo leaves out a test that is named beside it.
        Suite("privileged", f"cargo test --locked --workspace --tests -- --ignored --skip engines::postgres:: && {E2E} -- --ignored", binaries=""),
        Suite("busy-demo", 'tests/busy 10 "$LEASEHOLD_BINARY" demo', gate=IF_CHANGED),
        Suite("runner", "pytest tests/system/runner", gate=CORE),
        Suite("book", "pytest tests/system/book", gate=CORE, tools="mdbook"),
        Suite("guides", "pytest tests/system/test_guides.py", tools="curl jq openssl"),
        Suite("python-tests", 'clients/python/test "$LEASEHOLD_BINARY"', gate=IF_CHANGED, tools="postgresql", needs=(WHEEL,)),
        Suite("go-tests", 'clients/go/test "$LEASEHOLD_BINARY"', gate=IF_CHANGED, tools="go", needs=(GO_DRIVER,)),
        Suite("go-guides", """clients/go/test "$LEASEHOLD_BINARY" -run 'Readme|Documents|Guide'""", gate=IF_CHANGED, tools="go"),
        Suite("java-tests", 'clients/java/test "$LEASEHOLD_BINARY"', gate=IF_CHANGED, tools="java openssl", needs=(JARS,)),
        Suite("node-tests", 'clients/node/test "$LEASEHOLD_BINARY"', gate=IF_CHANGED, tools="node", needs=(NPM_PACKAGE,)),
        Suite(
            "library-guides",
            "pytest tests/system/test_library_guides.py tests/system/java",
            gate=IF_CHANGED,
            tools="java node postgresql",
            needs=(JARS, NPM_PACKAGE),
        ),
        Suite("monitoring", "pytest tests/system/monitoring", tools="prometheus"),
        chaos("power-cuts", "power", f"power --seed {seed}", {"power_cuts": 100, "controls_that_lost_something": 2}),
        Suite("chart", "pytest tests/system/test_chart_values.py", gate=IF_CHANGED, tools="helm"),
        Suite("compose", "pytest tests/system/test_compose.py", tools="docker compose", needs=("deploy/build-image.sh",), is_release=True),
        Suite(
            "packages",
            "pytest tests/system/packages",
            tools=f"compose curl debootstrap go ip jq mandoc openssl rpm systemd {RELEASE_TOOLS}",
            needs=("deploy/release",),
            is_release=True,
        ),
        Suite("web-ui", "pytest tests/system/web_ui", tools="chromium ip"),
        Suite("safety-postgresql", f"{postgresql} -n 4 -m safety", gate=CORE, tools="postgresql ps"),
        # In parallel, because many of its tests wait for a timeout of the store.
        Suite("postgresql", f"{postgresql} -n 8", f"{postgresql} -n 8 --long", gate=IF_CHANGED, tools="postgresql pgbouncer openssl ps"),
        Suite(
            "postgresql-18",
            f'POSTGRESQL_BIN="$PWD/target/postgresql-18/bin" {postgresql} -n 8',
            tools="postgresql postgresql-versions pgbouncer openssl ps",
        ),
        Suite(
            "library-fences",
            f"{FENCE_DRIVERS} && pytest {fences} --ignore={matrix} -n 3 --dist loadgroup",
            f"{FENCE_DRIVERS} && pytest {fences} --ignore={matrix} --long",
            gate=IF_CHANGED,
            tools="go go-drivers java node postgresql pgbouncer",
            needs=(WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite(
            "fence-matrix",
            f"{FENCE_DRIVERS} && pytest {matrix} -n 3",
            gate=IF_CHANGED,
            tools="go go-drivers java node postgresql postgresql-versions",
            needs=(WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite("issuers", "pytest tests/system/teams/test_tokens.py tests/system/teams/test_quotas.py -n 6", gate=IF_CHANGED, tools="postgresql"),
        Suite(
            "issuer-libraries", "pytest tests/system/teams/test_libraries.py -n 4", tools="go java node", needs=(PLAIN_GO_DRIVER, JARS, NPM_PACKAGE)
        ),
        Suite("oidc", "pytest tests/system/teams/test_oidc.py", tools="glewlwyd"),
        Suite("full-store", "pytest tests/system/teams/test_full_store.py -n 2"),
        Suite("files", files, f"{files} --long", tools="seaweedfs"),
        Suite("databases", "pytest tests/system/test_databases.py", tools="databases"),
        Suite("upgrade", "pytest tests/system/test_upgrade.py", tools="postgresql", needs=(PREVIOUS_RELEASE,)),
        Suite("fixtures", "pytest tests/system/fixtures", gate=CORE, tools="postgresql"),
        Suite(
            "soak",
            None,
            "tests/conformance/soak.py --shards target/debug/examples/conformance-driver --shards target/plain-go-driver "
            f"--shards '{PYTHON_DRIVERS}/blocking.py' --shards '{PYTHON_DRIVERS}/asynchronous.py' {JAVA_DRIVER} '{NODE_DRIVER}'",
            {"drivers": 6, "rounds": 40, "jobs": 100_000, "increments": 5_000, "shard_starts": 1_000, "marks_pruned": 2_000},
            tools="go java node",
            needs=(RUST_DRIVER, PLAIN_GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
        ),
    ]


def groups(seed):
    """All suites by group."""
    return {
        "cpu-bound": cpu_bound_suites(seed),
        "measuring": measuring_suites(),
        "timed": timed_suites(seed),
        "waiting": waiting_suites(seed),
    }
