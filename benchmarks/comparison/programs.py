"""Installs and builds the programs that the benchmarks run. Each has a name, which `prepare` takes."""

import argparse
import contextlib
import os
import platform
import re
import shutil
import subprocess
import tempfile
from pathlib import Path

from clusters import describe_build, durable_directory, etcd_version, leasehold_command, log_progress, output_of, postgres_programs
from testkit import ROOT, Failure, attempt, run, temporary_directory

HERE = Path(__file__).resolve().parent
TARGET = HERE / "target"
PYTHON, NODE = ROOT / "target/python-client/bin/python", ROOT / "target/node/bin/node"
JAVA_CLASSES = f"{ROOT}/target/java-driver:/usr/share/java/gson.jar"
ETCD_MIN = (3, 5)

# The conformance driver of each library. They are optimised builds, unlike those of the conformance suite.
DRIVERS = {
    "Rust": [TARGET / "release/conformance-driver"],
    "Python": [PYTHON, ROOT / "clients/python/tests/drivers/blocking.py"],
    "asyncio": [PYTHON, ROOT / "clients/python/tests/drivers/asynchronous.py"],
    "Go": [TARGET / "go-driver"],
    "Java": ["java", "-classpath", JAVA_CLASSES, "leasehold.client.Driver"],
    "Node": [NODE, ROOT / "clients/node/tests/driver.mjs"],
}

# Debian's packages of the other systems and their clients.
PACKAGES = {
    "zookeeper": ["zookeeper", "default-jre-headless"],
    "redis": ["redis-server"],
    "peer-libraries": ["libcurator-recipes-java", "golang-etcd-server-dev", "golang-github-samuel-go-zookeeper-dev"],
}
# Shell commands, which run in the root of the repository.
FENCE_DRIVERS = "tests/system/postgresql/drivers"
WHEEL = "clients/python/test build"
COMMANDS = {
    "latency": ["tests/install ip"],
    "postgres": ["tests/install postgresql"],
    "load": ["tests/install protoc", f"cd {HERE} && cargo build --release --locked --workspace"],
    "Python": [WHEEL],
    "asyncio": [WHEEL],
    "Go": [
        "tests/install go go-drivers",
        f"cd clients/go && go build -o {TARGET}/go-driver ./internal/driver",
        f"cd clients/go && go build -o {TARGET}/go-pairs {HERE}/pairs/loop.go {HERE}/pairs/leasehold.go",
        f"{FENCE_DRIVERS}/go/build",
    ],
    "Java": ["tests/install java", "clients/java/test build", f"{FENCE_DRIVERS}/java/build"],
    "Node": ["tests/install node", "clients/node/test build"],
    "peer-libraries": [
        "tests/install go",
        f"cd {HERE}/pairs && {ROOT}/{FENCE_DRIVERS}/go/go-with-drivers build -o {TARGET}/go-peers loop.go peers.go",
        f"python3 -m venv {TARGET}/python && {TARGET}/python/bin/pip install --quiet --disable-pip-version-check -r {HERE}/pairs/requirements.txt",
    ],
}
COMMANDS["Rust"] = [*COMMANDS["load"], f"{FENCE_DRIVERS}/rust/build"]
# In addition to the libraries, clients.py and ../calls/run.py need these.
FOR_CLIENTS, FOR_CALLS = ["etcd", "zookeeper", "redis", "peer-libraries"], ["latency", "postgres"]


def positive(kind):
    def parse(text):
        value = kind(text)
        if value <= 0:
            raise ValueError
        return value

    parse.__name__ = f"positive {kind.__name__}"
    return parse


def names(allowed):
    def parse(text):
        if not set(text.split(",")) <= set(allowed):
            raise argparse.ArgumentTypeError(f"{text} is not allowed; there are {', '.join(allowed)}")
        return [name for name in allowed if name in text.split(",")]

    return parse


def add_options(parser):
    parser.add_argument("--data-dir", type=Path, help="a directory on the disk to measure (default: the one for temporary files)")
    parser.add_argument("--leasehold", type=Path, help="the CLI and the servers (default: a release build)")
    parser.add_argument(
        "--etcd", metavar="PATH", help="etcd 3.5 or later, with etcdctl beside it (default: the one in the PATH, or else that of Debian 13)"
    )
    parser.add_argument("--no-build", action="store_true", help="install and build nothing")
    parser.add_argument("--brief", action="store_true", help="only check that the script works, with short runs")


def prepare(options, names):
    """Provides these programs. Sets `binary`, `etcd` and `data_dir` in the options."""
    options.data_dir = durable_directory(options.data_dir or Path(tempfile.gettempdir()))
    if "etcd" in names:
        options.etcd = etcd_command(options.etcd, not options.no_build)
    if not options.no_build:
        install([package for name in names for package in PACKAGES.get(name, [])])
        TARGET.mkdir(exist_ok=True)
        for command in dict.fromkeys(command for name in names for command in COMMANDS.get(name, [])):
            log_progress(command)
            if subprocess.run(command, shell=True, cwd=ROOT, env=os.environ | {"PATH": f"{ROOT}/target/go/bin:{os.environ['PATH']}"}).returncode:
                raise Failure(f"{command} failed")
    options.binary = leasehold_command(options.leasehold or (ROOT / "target/release/leasehold" if options.no_build else None))


def describe_versions(options):
    """The versions of everything that a complete run uses."""
    number = lambda *command: re.search(r"\d+(\.\d+)+", output_of(*command))[0]
    debian = lambda package: number("dpkg-query", "--show", "--showformat=${source:Upstream-Version}", package)
    versions = {
        "Leasehold": describe_build(options.binary, not (options.leasehold or options.no_build)),
        "etcd": number(options.etcd, "--version"),
        "ZooKeeper": debian("zookeeper"),
        "Redis": number("redis-server", "--version"),
        "PostgreSQL": number(postgres_programs() / "postgres", "--version"),
        "Rust": number("rustc", "--version"),
        "Python": platform.python_version(),
        "Go": number(ROOT / "target/go/bin/go", "version"),
        "Java": number("java", "-version"),
        "Node": number(NODE, "--version"),
        "etcd-client": re.search(r'"etcd-client"\nversion = "(.*)"', (HERE / "Cargo.lock").read_text())[1],
        **dict(line.split("==") for line in (HERE / "pairs/requirements.txt").read_text().split()),
        "clientv3": debian("golang-etcd-server-dev"),
        "Curator": debian("libcurator-recipes-java"),
    }
    without_lto = " Rust was built without link-time optimisation." * (os.environ.get("CARGO_PROFILE_RELEASE_LTO") in ("off", "false"))
    return f"Versions: {', '.join(f'{name} {version}' for name, version in versions.items())}.{without_lto}"


@contextlib.contextmanager
def service_autostart_disabled():
    """Debian's packages start their services on installation, unless policy-rc.d forbids it."""
    policy = Path("/usr/sbin/policy-rc.d")
    if policy.exists():
        yield
        return
    policy.write_text("#!/bin/sh\nexit 101\n")
    policy.chmod(0o755)
    try:
        yield
    finally:
        policy.unlink()


def install(packages):
    missing = [package for package in packages if attempt("dpkg", "--status", package).returncode]
    if not missing:
        return
    command = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", *missing]
    if os.geteuid() != 0 or not shutil.which("apt-get"):
        raise Failure(f"missing: {', '.join(missing)}; as root: {' '.join(command)}")
    log_progress(f"installing {', '.join(missing)}")
    environment = os.environ | {"DEBIAN_FRONTEND": "noninteractive"}
    with service_autostart_disabled():
        for step in (["apt-get", "update", "-qq"], command):
            done = subprocess.run(step, env=environment, stdout=subprocess.DEVNULL)
            if done.returncode:
                raise Failure(f"{' '.join(step)} failed with {done.returncode}")


def unpack_etcd(target):
    """Unpacks the etcd of Debian 13 from this machine's mirror. apt verifies the signatures, and keeps its state in a temporary directory."""
    mirrors = attempt("apt-get", "indextargets", "--format", "$(REPO_URI)", "Label: Debian").stdout.split()
    if not mirrors:
        raise Failure("apt knows no Debian mirror to download etcd from; run apt-get update, or pass etcd 3.5 or later with --etcd PATH")
    log_progress("downloading the etcd of Debian 13")
    with temporary_directory() as directory:
        (directory / "lists").mkdir()
        (directory / "sources.list").write_text(f"deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] {mirrors[0]} trixie main\n")
        apt = [
            "apt-get",
            f"-oDir::Etc::SourceList={directory}/sources.list",
            "-oDir::Etc::SourceParts=-",
            f"-oDir::State::Lists={directory}/lists",
            f"-oDir::Cache={directory}",
        ]
        run(*apt, "update")
        run(*apt, "download", "etcd-server/trixie", "etcd-client/trixie", cwd=directory)
        target.mkdir(parents=True, exist_ok=True)
        for package in directory.glob("*.deb"):
            run("dpkg-deb", "--extract", package, target)


def etcd_command(given, may_install):
    """The given etcd, or a recent one in the PATH, or the Debian 13 package."""
    command, target = given or "etcd", TARGET / "etcd"
    if not given and etcd_version(command) < ETCD_MIN:
        unpacked = target / "usr" / "bin" / "etcd"
        if may_install and not unpacked.with_name("etcdctl").exists():
            unpack_etcd(target)
        command = unpacked if unpacked.exists() else command
    if (version := etcd_version(command)) < ETCD_MIN:
        found = f"has version {'.'.join(map(str, version))}" if version else "prints no etcd version"
        raise Failure(f"{command} {found}, but the comparison needs etcd 3.5 or later; pass one with --etcd PATH")
    return Path(shutil.which(command))
