"""The slow suites that tests/run.py runs: their purposes, commands, prerequisites and their groups."""

import dataclasses

# tests/README.md says which files belong to each subject.
SUBJECTS = ("core", "raft", "store", "port", "cli", "clients", "deploy", "docs")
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
RELEASE_TOOLS = "docker helm java node syft"
# This build reuses the libraries of the quick tests, and does not overwrite their binary.
PORTABLE = (
    "cargo test --locked --package=leasehold --test all --features=test-build,portable,leasehold-testkit/portable "
    """--config 'build.build-dir="target"' --target-dir target/portable"""
)
# The unit tests are built before the first suite, because a build at idle priority would block other suites on cargo's lock for minutes.
UNITS = "cargo test --locked --workspace --lib --bins --no-run --config=profile.dev.package.leasehold-sim.opt-level=0"
PUBLISH = "cargo publish --locked --workspace --dry-run --allow-dirty --target-dir target/publish"
MUTATOR, MUTATE = f"{BUILDS['debug']} --bin=leasehold-mutations", "target/debug/leasehold-mutations run"
# From crates that build quickly.
TEN_MUTATIONS = [
    "client-a-late-proof-revives-a-lost-lease",
    "client-pushed-grant-is-believed",
    "client-ttl-counted-from-the-response",
    "core-ended-ids-are-not-remembered",
    "core-last-come-first-served",
    "core-tokens-start-again",
    "disk-failed-sync-is-tried-again",
    "disk-groups-are-not-synced",
    "fence-floor-ignored",
    "fence-smaller-token-admitted",
]


@dataclasses.dataclass
class About:
    """What `tests/run.py --list` says about a suite."""

    subjects: str  # of SUBJECTS; a change to one of them can make the suite fail
    purpose: str
    minutes: str  # alone on two cores, without the build

    def __post_init__(self) -> None:
        if not self.subjects or not set(self.subjects.split()) <= set(SUBJECTS):
            raise ValueError(f"got the subjects {self.subjects!r}, expected some of {', '.join(SUBJECTS)}")


@dataclasses.dataclass
class Suite:
    """A shell command for each profile, minimums for some of its counters, and its prerequisites.

    With minimums, `--json FILE` is added at the end of the command, or instead of JSON.
    """

    name: str
    about: About
    command: str | None = None  # for --full, and with `gate` also for the gate
    long: str | None = None
    minimums: dict = dataclasses.field(default_factory=dict)
    gate: bool = False
    tools: str = ""  # arguments of tests/install
    binaries: str = "leasehold"  # of the workspace
    needs: tuple = ()  # commands that build other programs
    is_in_profiles: bool = True  # if not, it runs only by its name or a subject


def cpu_bound_suites(seed, profile):
    """The suites whose results do not depend on time. They get the CPU time that the others leave idle."""
    model = "target/release/leasehold-model"
    sweep, replays = (48, 3) if profile == "debug" else (120, 10)

    def seeds(count):
        return f"--seeds {seed}..{seed + count}"

    def sim(name, about, command, long, minimums, gate=False):
        commands = [it and f"target/{profile}/leasehold-sim {it}" for it in (command, long)]
        return Suite(name, about, *commands, minimums, gate, binaries="leasehold-sim")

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
    # A third of the seeds must reach a fifth of each count, because rare events are not spread evenly.
    per_sweep = {"seeds": sweep} | {counter: least / 5 if profile == "debug" else least for counter, least in per_120_seeds.items()}
    return [
        sim(
            "simulation",
            About(
                "core raft store port clients",
                "Whole clusters in virtual time meet all guarantees under faults, rollbacks, forged tokens and changing access rules. The gate runs "
                "48 fixed seeds, and `--full` 120.",
                minutes="3",
            ),
            f"sweep --seeds 0..{sweep}",
            f"sweep {seeds(2_000)}",
            per_sweep,
            gate=True,
        ),
        sim(
            "slow-scenarios",
            About("core raft clients", "Simulated clusters stay available with slow disks, links and DNS lookups.", minutes="0.2"),
            "sweep --slow --seeds 0..50",
            f"sweep --slow {seeds(500)}",
            {"seeds": 50},
            gate=True,
        ),
        sim(
            "replay",
            About("core raft store port clients", "A seed always gives the same run.", minutes="0.2"),
            f"meta --seeds 0..{replays}",
            f"meta {seeds(50)}",
            {"replayed_seeds": replays},
            gate=True,
        ),
        sim(
            "damage",
            About(
                "core raft store",
                "A damaged file is detected or harmless. `--full` flips every seventh bit of small files, and `--long` flips every bit.",
                minutes="1; long: 2",
            ),
            "damage --depth sample",
            f"damage --seed {seed}",
            {"corruptions": 2_000, "power_cuts": 300, "planted_bugs_noticed": 7},
        ),
        sim(
            "sim-load",
            About("core raft", "Thousands of concurrent claims are served, and their state survives a snapshot.", minutes="2"),
            None,
            "load",
            {"load_tests": 7},
        ),
        sim(
            "sim-mutations",
            About("core raft store port clients", "The simulator finds each of its injected bugs.", minutes="2"),
            "mutations --seeds 0..300",
            None,
            {"planted_bugs_noticed": 39},
        ),
        # Uses the same features as the main build, to avoid rebuilding libraries.
        Suite(
            "tools",
            About("core raft store port clients", "The simulator, the model and the other tools pass their own tests.", minutes="1.5"),
            f"cargo test --locked --release {TOOLS} --test '*'",
        ),
        # Without optimisation, because each of these programs would take minutes to link.
        Suite(
            "tool-units",
            About("core raft store port clients", "The test tools pass their unit tests.", minutes="0.5"),
            f"{UNITS} 2>&1 | tee -a /dev/stderr | grep -oE 'target/debug/build/.*/leasehold_(sim|model|chaos|attack|cost)-[0-9a-f]+' | xargs -n1 env",
            binaries="",
            needs=(UNITS,),
        ),
        Suite(
            "platforms",
            About(
                "core raft store port cli clients",
                "The code compiles for macOS and Windows. With `--long`: also for arm64 Linux, and the Python library for macOS.",
                minutes="3; long: 5",
            ),
            "tests/platforms",
            "tests/platforms --long",
            tools="go",
            binaries="",
        ),
        Suite(
            "model",
            About("core raft store clients", "No order of events breaks the protocol in a small configuration.", minutes="0.3"),
            f"{model} check try members-shrink members-copies",
            f"{model} check",
            {"model_states": 750_000},
            binaries="leasehold-model",
        ),
        Suite(
            "model-mutations",
            About("core raft store clients", "The model finds each of its injected bugs.", minutes="0.3"),
            f"{model} mutants",
            None,
            {"planted_bugs_noticed": 54},
            binaries="leasehold-model",
        ),
        Suite(
            "python-lint",
            About("clients", "The Rust part of the Python package passes clippy.", minutes="1"),
            "clients/python/test lint",
            gate=True,
            binaries="",
        ),
        Suite(
            "comparison-lint",
            About("cli clients", "The programs of the comparison with other systems compile, and pass clippy.", minutes="1.5"),
            "cargo clippy --locked --workspace --all-targets --manifest-path benchmarks/comparison/Cargo.toml -- -D warnings",
            gate=True,
            tools="protoc",
            binaries="",
        ),
        Suite(
            "ten-mutations",
            About("core raft store clients", "The quick tests find ten of the bugs that `mutations` injects into the sources.", minutes="3"),
            f"{MUTATE} --test-seconds 1800 {' '.join(TEN_MUTATIONS)}",
            None,
            {"planted_bugs_noticed": 10},
            binaries="",
            needs=(MUTATOR,),
        ),
        Suite(
            "all-seeds",
            About("raft", "The tests of `raft` pass with all their seeds. The quick tests use only a sample of the seeds.", minutes="2"),
            None,
            "ALL_SEEDS=1 cargo test --locked --package=leasehold-raft --test all",
            binaries="",
        ),
        Suite(
            "publish",
            About(
                "core port clients deploy", "Each public crate can be packaged. With `--long`: it builds from its package.", minutes="0.1; long: 3"
            ),
            f"{PUBLISH} --no-verify",
            PUBLISH,
            binaries="",
        ),
        # libFuzzer writes new inputs to its first directory, so the tracked corpus stays unchanged.
        Suite(
            "fuzz",
            About(
                "core raft store port cli clients",
                "No fuzzed input crashes a parser or breaks an invariant. The quick tests replay the inputs that once failed.",
                minutes="15",
            ),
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
            About(
                "core raft store port cli clients",
                "A hostile client does not harm honest ones, over gRPC or HTTP/1.1. Only `--long` checks their latencies.",
                minutes="5.5",
            ),
            f"{attack} run --profile ci",
            f"{attack} run --profile long",
            {"attacks": 17, "honest_grants": 20_000},
            tools="ip",
            binaries="leasehold leasehold-attack",
        ),
        # At idle priority, this suite's node could exceed its startup timeout.
        Suite(
            "cost",
            About(
                "core raft store port",
                "Whole requests stay within their budgets of instructions, system calls and wake-ups. A command costs little more in a large state.",
                minutes="1.5",
            ),
            "target/release/leasehold-cost check",
            tools="valgrind strace",
            binaries="leasehold leasehold-cost",
        ),
        Suite(
            "memory",
            About("core raft cli", "A restart and a catch-up by snapshot need about as much memory as normal operation.", minutes="1"),
            "pytest tests/system/test_memory.py",
        ),
        Suite(
            "log-burst",
            About("core port", "A node on a busy machine stays responsive while it logs thousands of lost leases.", minutes="1"),
            None,
            "tests/faults/log-burst",
            binaries="",
        ),
        Suite(
            "benchmarks",
            About(
                "core store cli clients",
                "Each benchmark script still works, and the default limits allow one client a million leases. It installs the other systems.",
                minutes="9",
            ),
            None,
            "benchmarks/comparison/brief",
            tools="go ip java node postgresql",
            needs=(WHEEL,),
        ),
    ]


def chaos(name, about, command, long, minimums):
    commands = [it and f"target/release/leasehold-chaos {it}" for it in (command, long)]
    return Suite(name, about, *commands, minimums, tools="ip nft strace", binaries="leasehold leasehold-chaos")


def timed_suites(seed):
    """The suites that check timeouts. They run one at a time."""

    def conformance(name, about, driver, build, tools="", options=""):
        minimums = {"scenarios": 73 if "--without-shards" in options else 88, "input_rows": 100, "leases": 11_000, "rival_attempts": 200}
        minimums |= {"sequences": 3, "faults": 20, "losses": 15, "refusals": 10}
        command = f"tests/conformance/run.py {options} JSON -- {driver}"
        return Suite(f"conformance-{name}", about, command, None, minimums, gate=True, tools=f"{tools} openssl", needs=(build,))

    # `grep` fails unless both filters match a test.
    sequences = "cargo test --locked --workspace --test all -- procedures:: elections:: | tee -a /dev/stderr | grep -c 'ok. [1-9]' | grep -x 2"
    drivers, java, node = PYTHON_DRIVERS, JAVA_DRIVER, NODE_DRIVER
    shards = (
        f"tests/conformance/shards.py target/debug/examples/conformance-driver target/go-driver '{drivers}/blocking.py' '{drivers}/asynchronous.py'"
    )
    six_drivers = ["target/debug/examples/conformance-driver", "target/go-driver", f"{drivers}/blocking.py", f"{drivers}/asynchronous.py", java, node]
    return [
        # `.ci/run` runs these tests itself, on a minimal system.
        Suite(
            "quick-tests",
            About(
                " ".join(SUBJECTS),
                "Each crate passes its own tests, and those without I/O agree with reference models under random commands. "
                "Real processes do what the documents say. Mixing sessions and unary calls violates no guarantee.",
                minutes="5",
            ),
            "cargo test --locked --workspace",
            binaries="",
            needs=("cargo test --locked --workspace --no-run",),
            is_in_profiles=False,
        ),
        Suite(
            "conformance-cli",
            About(
                "cli",
                "The CLI reads endpoints, ids, PEM files, keys and tokens as one table requires. The suite of each library runs that table too.",
                minutes="0.3",
            ),
            'tests/conformance/run.py --only 87 JSON -- tests/conformance/drivers/cli "$LEASEHOLD_BINARY"',
            None,
            {"input_rows": 100},
            gate=True,
            tools="openssl",
        ),
        conformance(
            "rust",
            About(
                "core store port clients",
                "The Rust library follows the rules for a client under real faults, in scenarios and in three generated sequences.",
                minutes="2.5",
            ),
            "target/debug/examples/conformance-driver",
            RUST_DRIVER,
        ),
        conformance(
            "go",
            About("core store port clients", "The Go library follows the client rules, under the race detector.", minutes="2.5"),
            "target/go-driver",
            GO_DRIVER,
            "go",
        ),
        conformance("python", About("clients", "The blocking Python API follows the client rules.", minutes="2.5"), f"{drivers}/blocking.py", WHEEL),
        conformance("asyncio", About("clients", "The asyncio API follows the client rules.", minutes="2.5"), f"{drivers}/asynchronous.py", WHEEL),
        conformance(
            "java",
            About("clients", "The Java library follows the client rules, except those for shards.", minutes="2.5"),
            java,
            JARS,
            "java",
            "--without-shards",
        ),
        conformance(
            "node",
            About("clients", "The Node library follows the client rules, except those for shards.", minutes="2.5"),
            node,
            NPM_PACKAGE,
            "node",
            "--without-shards",
        ),
        Suite(
            "generated-sequences",
            About("clients", "Each of the six drivers passes 20 new generated sequences.", minutes="12"),
            None,
            " && ".join(f"tests/conformance/run.py --seeds {seed}..{seed + 20} --jobs 5 -- {driver}" for driver in six_drivers),
            tools="go java node",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite(
            "counter",
            About("store clients", "Five languages increment one fenced counter under pauses and failovers, and no update is lost.", minutes="0.3"),
            f"tests/conformance/counter.py target/debug/examples/conformance-driver target/go-driver '{drivers}/blocking.py' {java} '{node}'",
            None,
            {"drivers": 5, "losses": 5, "increments": 50},
            gate=True,
            tools="go java node",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite(
            "shards",
            About(
                "core clients",
                "Workers in Python, Go and Rust share one group. Joins and faults move only the necessary shards, and no counter value is "
                "acknowledged twice. With `--long`: the benchmark with 1,024 shards.",
                minutes="0.7; long: 1.5",
            ),
            f"TMPDIR=/dev/shm {shards} --work count",
            f"{shards} --shards 1024 --workers 20 --ttl 10000",
            {"moves": 50},
            tools="go",
            needs=(RUST_DRIVER, GO_DRIVER, WHEEL),
        ),
        Suite(
            "conformance-mutations",
            About("clients", "The scenarios detect an injected bug for each rule.", minutes="1"),
            "tests/conformance/mutations.py",
            None,
            {"planted_bugs_noticed": 93},
            tools="go openssl",
            needs=(GO_DRIVER,),
        ),
        Suite(
            "sequence-mutations",
            About(
                "clients",
                "The gate's generated sequences detect bugs injected into Java and Node, at least one for each check of their oracle.",
                minutes="3",
            ),
            "tests/conformance/sequence_mutations.py",
            None,
            {"planted_bugs_noticed": 8},
            tools="java node",
            needs=(JARS,),
        ),
        # As on a Mac, `sh` is bash. `grep` fails if the filters match no tests.
        Suite(
            "portable",
            About("cli", "The code for macOS passes the tests of `lock`, signals, daemons and the demo, on Linux.", minutes="1"),
            f'PATH="$PWD/target/portable:$PATH" {PORTABLE} -- lock:: watchdog:: signals:: jobs:: kinds:: recipes:: '
            "daemons:: demo:: command::dev | tee -a /dev/stderr | grep -E 'ok. [1-9][0-9]+ passed'",
            tools="ps",
            binaries="",
            needs=(f"{PORTABLE} --no-run && ln -sf /bin/bash target/portable/sh",),
        ),
        chaos(
            "chaos",
            About("core raft store cli clients", "Real clusters meet all guarantees under kills, pauses and partitions.", minutes="4"),
            "run --profile ci",
            f"run --profile long --seed {seed}",
            {"sigkills": 100, "pauses": 30, "partitions": 20, "acknowledged_increments": 500, "shared_leases": 30, "slots": 30, "lock_delays": 10},
        ),
        Suite(
            "sequences",
            About(
                "core raft store cli",
                "The two slowest model-based tests pass ten more sequences each. With `--long`: 100 new ones.",
                minutes="2; long: 20",
            ),
            f"PROPTEST_RNG_SEED=1 PROPTEST_CASES=10 {sequences}",
            f"PROPTEST_RNG_SEED={seed} PROPTEST_CASES=100 {sequences}",
            binaries="",
        ),
        chaos(
            "failed-syncs",
            About("raft store", "A daemon acknowledges nothing after a failed fsync.", minutes="0.5"),
            "eio",
            None,
            {"failed_syncs": 10},
        ),
        Suite(
            "kubernetes",
            About(
                "store port cli deploy docs",
                "On a real Kubernetes, the released chart works, the guide gives a pod its own identity, and an upgrade preserves all leases. With "
                "`--long`: faults, the loss of all volumes, PostgreSQL and misuse.",
                minutes="2; long: 18",
            ),
            "tests/system/kubernetes/run.py",
            "tests/system/kubernetes/run.py --long",
            tools=f"kubernetes ip nft openssl postgresql prometheus {RELEASE_TOOLS}",
            needs=("deploy/release",),
        ),
        chaos(
            "increments",
            About("raft store", "All 200,000 fenced increments survive while processes are killed.", minutes="10"),
            None,
            "run --profile increments --minutes 10",
            {"acknowledged_increments": 200_000, "sigkills": 80},
        ),
        Suite(
            "mutations",
            About("core raft store port cli clients", "The quick tests find each bug injected into the sources.", minutes="70"),
            None,
            f"{MUTATE} --all",
            {"planted_bugs_noticed": 150},
            binaries="",
            needs=(MUTATOR,),
        ),
    ]


def waiting_suites(seed):
    """The suites with real processes that only wait for states. With release builds, one of them runs beside the timed suites."""
    fences = "tests/system/postgresql/libraries"
    files = "pytest tests/system/fenced_files -n 2 --dist loadscope"
    return [
        Suite(
            "privileged",
            About(
                "raft store cli clients",
                "The quick tests that are ignored because they need root or ptrace: full disks, other users, and a suspended machine.",
                minutes="1",
            ),
            "cargo test --locked --workspace --tests -- --ignored --skip engines::postgres::",
            binaries="",
        ),
        Suite("demo", About("cli", "The release build plays the demo.", minutes="0.2"), '"$LEASEHOLD_BINARY" demo'),
        Suite(
            "book",
            About(
                "core store port cli deploy docs",
                "The manual builds, its links work, its reference is current, and its tutorial runs.",
                minutes="0.3",
            ),
            "pytest tests/system/book",
            gate=True,
            tools="mdbook",
        ),
        Suite(
            "guides",
            About(
                "port cli clients docs",
                "The examples for curl, `buf curl` and plain gRPC work as they are written. `cargo shards` counts each record once.",
                minutes="1",
            ),
            "pytest tests/system/test_guides.py",
            tools="curl jq openssl",
        ),
        Suite(
            "python",
            About("clients docs", "The wheel survives forks, the GIL and Ctrl-C, and its examples and recipes run.", minutes="0.5"),
            'clients/python/test "$LEASEHOLD_BINARY"',
            gate=True,
            tools="postgresql",
            needs=(WHEEL,),
        ),
        Suite(
            "go",
            About("clients docs", "The Go library passes its own tests, and its examples and recipes run.", minutes="1"),
            'clients/go/test "$LEASEHOLD_BINARY"',
            gate=True,
            tools="go",
            needs=(GO_DRIVER,),
        ),
        Suite(
            "java",
            About("clients", "The Java library survives interrupts, a busy common pool, silent connections and rotations.", minutes="0.7"),
            'clients/java/test "$LEASEHOLD_BINARY"',
            gate=True,
            tools="java openssl",
            needs=(JARS,),
        ),
        Suite(
            "node",
            About("clients", "The Node library survives a blocked event loop, silent connections and rotations, on Node 20 and 24.", minutes="0.9"),
            'clients/node/test "$LEASEHOLD_BINARY"',
            gate=True,
            tools="node",
            needs=(NPM_PACKAGE,),
        ),
        Suite(
            "library-guides",
            About(
                "clients docs",
                "The guides for Java and Node work as they are written, with the built jar and npm package. The Java library runs in Spring and "
                "Tomcat. The Node package loads in Jest, TypeScript and esbuild.",
                minutes="0.8",
            ),
            "pytest tests/system/test_library_guides.py tests/system/java",
            gate=True,
            tools="java node postgresql",
            needs=(JARS, NPM_PACKAGE),
        ),
        Suite(
            "monitoring",
            About(
                "core raft store port cli deploy docs",
                "Each alert rule fires when it should, and only then. A real Prometheus has data for the whole dashboard.",
                minutes="0.5",
            ),
            "pytest tests/system/monitoring",
            tools="prometheus",
        ),
        chaos(
            "power-cuts",
            About("raft store", "A power cut at any fsync loses nothing that was acknowledged.", minutes="1"),
            "power",
            f"power --seed {seed}",
            {"power_cuts": 100, "controls_that_lost_something": 2},
        ),
        Suite(
            "chart",
            About("deploy", "The rendered chart opens no port without the operator's choice, and each pod mounts only its own keys.", minutes="1"),
            "pytest tests/system/test_chart_values.py",
            gate=True,
            tools="helm",
        ),
        Suite(
            "compose",
            About("port cli deploy docs", "The compose cluster starts, serves the web UI, and survives the loss of its leader.", minutes="1"),
            "pytest tests/system/test_compose.py",
            tools="docker compose",
            needs=("deploy/build-image.sh",),
        ),
        Suite(
            "packages",
            About(
                "core store port cli clients deploy docs",
                "The files of a release have their licences and lists of dependencies. Each refuses a late write on a minimal system, and the owner's"
                " commands work on a copy. Every command of the operating and security guides works with the .deb and a real systemd, including the "
                "restore of the timer's backups. Data and configs survive upgrades and removals.",
                minutes="3",
            ),
            "pytest tests/system/packages",
            tools=f"compose curl debootstrap go ip jq mandoc openssl rpm systemd {RELEASE_TOOLS}",
            needs=("deploy/release",),
        ),
        Suite(
            "web-ui",
            About(
                "core store port cli", "The web UI shows a late write and forces a release in Chromium, and each attack on it fails.", minutes="1.5"
            ),
            "pytest tests/system/web_ui",
            tools="chromium ip",
        ),
        # In parallel, because many of its tests wait for a timeout of the store.
        Suite(
            "postgresql",
            About("store cli docs", "The fence and the store work in PostgreSQL, also across a failover.", minutes="2.5"),
            f"pytest tests/system/postgresql -n 8 --ignore={fences}",
            gate=True,
            tools="postgresql pgbouncer openssl ps",
        ),
        Suite(
            "library-fences",
            About(
                "store clients docs",
                "`lease.fence` behaves alike with 12 database drivers. Behind PgBouncer, workers that are paused at random lose no update, block no "
                "successor, and prune their marks.",
                minutes="0.6",
            ),
            f"{FENCE_DRIVERS} && pytest {fences} -n 3 --dist loadgroup",
            f"{FENCE_DRIVERS} && pytest {fences} --long",
            gate=True,
            tools="go go-drivers java node postgresql pgbouncer",
            needs=(WHEEL, JARS, NPM_PACKAGE),
        ),
        Suite(
            "files",
            About(
                "cli docs",
                "The recipes for files and S3 do not lose writes when a writer pauses at any step. With `--long`: their tests detect each injected "
                "bug.",
                minutes="1.5; long: 7",
            ),
            files,
            f"{files} --long",
            tools="seaweedfs",
        ),
        Suite(
            "databases",
            About(
                "cli docs",
                "The fences for MySQL, SQLite and Redis do not lose updates in any interleaving of two holders' statements. An update is lost if the "
                "fence is not raised before the read.",
                minutes="0.2",
            ),
            "pytest tests/system/test_databases.py",
            tools="databases",
        ),
        Suite(
            "upgrade",
            About(
                "core raft store port cli",
                "During the upgrade from the real binary of the previous release, by the changelog's steps and with TLS, no holder loses its lease "
                "and no acknowledged write is lost. It needs the git history.",
                minutes="1",
            ),
            "pytest tests/system/test_upgrade.py",
            tools="postgresql",
            needs=("tests/build-previous-release",),
        ),
        Suite(
            "fixtures",
            About("core raft store port cli", "This code opens the data, backups and configs of each release.", minutes="0.5"),
            "pytest tests/system/fixtures",
            gate=True,
            tools="postgresql",
        ),
        Suite(
            "soak",
            About(
                "core raft store clients",
                "Memory, open files and disk use level off in servers and in all libraries, during rollouts, rotations, revocations, backups and "
                "prunes.",
                minutes="61",
            ),
            None,
            "tests/conformance/soak.py --shards target/debug/examples/conformance-driver --shards target/plain-go-driver "
            f"--shards '{PYTHON_DRIVERS}/blocking.py' --shards '{PYTHON_DRIVERS}/asynchronous.py' {JAVA_DRIVER} '{NODE_DRIVER}'",
            {"drivers": 6, "rounds": 40, "jobs": 100_000, "increments": 5_000, "shard_starts": 1_000, "marks_pruned": 2_000},
            tools="go java node",
            needs=(RUST_DRIVER, PLAIN_GO_DRIVER, WHEEL, JARS, NPM_PACKAGE),
        ),
    ]


def groups(seed, profile):
    """All suites by group. `profile` is the directory of their binaries in target: debug or release."""
    return {
        "cpu-bound": cpu_bound_suites(seed, profile),
        "measuring": measuring_suites(),
        "timed": timed_suites(seed),
        "waiting": waiting_suites(seed),
    }
