"""The Python test kit: free ports, child processes that die with their parent, polling, and a cluster.

    with temporary_directory() as directory:
        cluster = Cluster(directory)
        cluster.leader().stop(signal.SIGKILL)
        token = cluster.run("acquire", "job", "--wait", "10s")

Needs Linux and `setpriv` of util-linux. LEASEHOLD_BINARY selects another binary.
"""

import json
import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import textwrap
import time
from contextlib import contextmanager, suppress
from pathlib import Path

ROOT = Path(__file__).resolve().parents[4]
LEASEHOLD = Path(os.environ.get("LEASEHOLD_BINARY", ROOT / "target" / "release" / "leasehold")).resolve()
DIST = ROOT / "target" / "dist"
# Seconds. Only a failing test waits this long.
TIMEOUT = 300
STOP_TIMEOUT = 15
# This range is below the ports of `leasehold dev` and the ephemeral ports, which could take the port of a stopped node.
PORTS, BLOCK = range(10_000, 18_000), 100

_processes = []


class Failure(Exception):
    """A failed check. `run_script` prints it without a traceback."""


def expect(condition, what):
    """Fails with the message `what` unless the condition holds."""
    if not condition:
        raise Failure(what)


def read_document(document):
    """Yields (language, code) for each code block and (key, value) for each `<!-- key: value -->`. The path is relative to docs/."""
    pattern = r"<!-- (\w+): ([^\n]*?) -->|^ *```(\w*)[^\n]*\n(.*?)^ *```"
    for key, value, language, code in re.findall(pattern, (ROOT / "docs" / document).read_text(), re.S | re.M):
        yield (key, value) if key else (language, textwrap.dedent(code))


def blocks(document, language=None):
    """The code blocks of a document, optionally only those in one language."""
    return [text for kind, text in read_document(document) if text.endswith("\n") and language in (None, kind)]


def block(document, words, language=None):
    """The only code block of a document that contains these words."""
    found = [code for code in blocks(document, language) if words in code]
    expect(len(found) == 1, f"{document} has {len(found)} code blocks with {words!r}, expected one")
    return found[0]


def follow_console(document, shell):
    """Runs the `console` blocks of a document as one script, and compares their output. In the shown output, `...` matches any text.

    `shell` runs a script with bash, and returns its output.
    """
    # A command is one line, or ends with a here-document.
    _, *parts = re.split(r"(?m)^\$ (.*<<'END'\n(?s:.*?)\nEND|.*)\n", "".join(blocks(document, "console")))
    steps = list(zip(parts[::2], parts[1::2], strict=True))
    # `set -m` gives the script the job control of a terminal.
    output = shell("exec 2>&1\nset -m\n" + "".join(f"{command}\necho @@\n" for command, _ in steps))
    expect(steps, f"{document} has no commands")
    for (command, shown), printed in zip(steps, output.split("@@\n")[:-1], strict=True):
        pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
        expect(re.search(pattern, printed, re.DOTALL), f"$ {command}\n{printed}")


def refuses_a_late_write(shell):
    """Plays the README's example. `shell` runs a script in which `leasehold` reaches a cluster, and returns the output."""
    output = shell(block("../README.md", "token=$(leasehold acquire") + "leasehold data get jobs/report status")
    expect(re.findall(r"(?m)^(?:\d\d|done)$", output) == ["75", "73", "done"], f"expected the exit codes 75 and 73, and the value done:\n{output}")


def release_file(pattern):
    found = list(DIST.glob(pattern))
    expect(len(found) == 1, f"expected one {pattern} in {DIST}, but found {len(found)}. Run deploy/release.")
    return found[0]


def markdown_table(header, rows):
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(" ".join(cell.split()).replace("|", r"\|") for cell in line) + " |" for line in lines)


def check_generated(page, paragraphs):
    """Checks the generated part of a page in docs/reference. With GENERATE in the environment, updates it first."""
    file = ROOT / "docs" / "reference" / page
    before, start, _, end, after = re.split("(<!-- generated -->|<!-- end -->)", file.read_text())
    expected = "\n\n".join([before + start, *map(str.strip, paragraphs), end + after])
    if "GENERATE" in os.environ:
        file.write_text(expected)
    expect(file.read_text() == expected, f"{file} is out of date; run this test with GENERATE=1, and review the diff")


def run_script(main):
    """Runs `main`. A signal raises an exception, so that temporary directories are deleted."""
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    try:
        main()
    except Failure as failure:
        sys.exit(f"FAILED: {failure}")


def _reserve_ports():
    """The process that listens on the first port of a block owns the whole block, as in the kit for Rust."""
    listeners = []
    for first in PORTS[::BLOCK]:
        with suppress(OSError):
            listeners.append(socket.create_server(("127.0.0.1", first)))
            yield from range(first + 1, first + BLOCK)


_unused_ports = _reserve_ports()


def free_port():
    """A port of 127.0.0.1 that no other test takes, even while its daemon is down."""
    for port in _unused_ports:
        with socket.socket() as probe:
            if probe.connect_ex(("127.0.0.1", port)):
                return port
    raise Failure(f"all ports from {PORTS.start} to {PORTS.stop} are taken")


def wait_for(condition, description, *processes, timeout=TIMEOUT, pause=0.05):
    """Returns the first result of `condition` that is true. Fails early if one of the processes exits."""
    deadline = time.monotonic() + timeout
    while not (result := condition()):
        for process in processes:
            process.check()
        if time.monotonic() > deadline:
            raise Failure(f"waited {timeout} s for {description}")
        time.sleep(pause)
    return result


def _as_child(command, user=None, stop_signal=signal.SIGKILL):
    """The kernel sends `stop_signal` to this command when the thread that started it exits. Only root changes to `user`."""
    as_user = [f"--reuid={user}", f"--regid={user}", "--clear-groups"] if user and os.getuid() == 0 else []
    return ["setpriv", *as_user, "--pdeathsig", stop_signal.name.removeprefix("SIG"), *map(str, command)]


def attempt(*command, user=None, **options):
    """Runs a command that may fail. Returns its `CompletedProcess`."""
    return subprocess.run(_as_child(command, user), capture_output=True, text=True, **options)


def run(*command, **options):
    """Runs a command that must succeed. Returns its standard output."""
    done = attempt(*command, **options)
    if done.returncode:
        raise Failure(f"{' '.join(map(str, command))} ended with {done.returncode}:\n{done.stdout[-4000:]}{done.stderr[-4000:]}")
    return done.stdout


def json_rows(text):
    return [json.loads(line) for line in text.splitlines() if line.startswith("{")]


class Process(subprocess.Popen):
    """A background process whose output is appended to NAME.log. It gets the signal `stop_signal` when its `temporary_directory` ends."""

    def __init__(self, directory, name, command, user=None, stop_signal=signal.SIGKILL, stdin=subprocess.DEVNULL, **options):
        self.name, self.log, self.stop_signal = name, directory / f"{name}.log", stop_signal
        with open(self.log, "ab") as log:
            self.log_start = log.tell()
            options.setdefault("stdout", log)
            super().__init__(_as_child(command, user, stop_signal), stdin=stdin, stderr=log, process_group=0, **options)
        _processes.append(self)

    def output(self):
        return self.log.read_bytes()[self.log_start :].decode(errors="replace")

    def last_lines(self, count=15):
        return "".join(f"\n  {line}" for line in self.output().splitlines()[-count:])

    def check(self):
        """Fails if the process has exited."""
        if self.poll() is not None:
            raise Failure(f"{self.name} ended with {self.returncode}:{self.last_lines()}")

    def finish(self, timeout=TIMEOUT):
        """Waits until the process has succeeded. Returns its output."""
        if self.wait(timeout):
            self.check()
        return self.output()

    def stop(self, number=signal.SIGTERM):
        """Sends a signal, and SIGKILL if the process does not exit."""
        self.send_signal(number)
        try:
            self.wait(STOP_TIMEOUT)
        except subprocess.TimeoutExpired:
            self.kill()
            self.wait()


def recent_logs(first=0):
    """The last log lines of each running process."""
    return "\n".join(f"{process.name}:{process.last_lines(5)}" for process in _processes[first:] if process.poll() is None and process.output())


@contextmanager
def temporary_directory(parent=None):
    """At the end of the block, its processes are stopped and the directory is deleted. After a failure, their logs are printed."""
    earlier = len(_processes)
    with tempfile.TemporaryDirectory(prefix="leasehold-test-", dir=parent, ignore_cleanup_errors=True) as directory:
        # PostgreSQL runs as another user.
        os.chmod(directory, 0o711)
        try:
            yield Path(directory)
        except Exception:
            print(recent_logs(earlier), file=sys.stderr)
            raise
        finally:
            while len(_processes) > earlier:
                process = _processes.pop()
                process.stop(process.stop_signal)


class Daemon:
    """`leasehold server` or `leasehold store` with its config. `start` after `stop` uses the same ports and data."""

    def __init__(self, directory, name, subcommand, settings):
        self.directory, self.name, self.subcommand, self.process = directory, name, subcommand, None
        self.address, self.data = f"127.0.0.1:{free_port()}", Path(tempfile.mkdtemp(prefix=f"{name}-", dir=directory))
        self.config = self.data.with_suffix(".toml")
        listen = "client_listen" if subcommand == "server" else "listen"
        self.config.write_text(f'data_dir = "{self.data}"\n{listen} = "{self.address}"\n{settings}')

    def start(self, *command, **variables):
        """`command` is the binary, and may have a prefix such as `nice`."""
        self.process = Process(self.directory, self.name, [*command, self.subcommand, "--config", self.config], env=os.environ | variables)
        return self

    def stop(self, number=signal.SIGTERM):
        self.process.stop(number)


class Client:
    """Runs the CLI against a cluster."""

    def __init__(self, endpoints, store=None, binary=LEASEHOLD):
        self.endpoints, self.store, self.binary = endpoints, store, binary

    def environment(self):
        """The environment of a program that uses the cluster."""
        return os.environ | {"LEASEHOLD_ENDPOINTS": ",".join(self.endpoints)} | ({"LEASEHOLD_STORE": self.store} if self.store else {})

    def attempt(self, *arguments):
        return attempt(self.binary, *arguments, env=self.environment())

    def run(self, *arguments):
        return run(self.binary, *arguments, env=self.environment())

    def rows(self, *arguments):
        return json_rows(self.run("--output", "json", *arguments))

    def status(self):
        """The status of each node that answers, by name."""
        rows = json_rows(self.attempt("--output", "json", "status").stdout)
        return {row["name"]: row for row in rows if row["kind"] == "node" and row["reachable"]}

    def leader_name(self):
        return wait_for(lambda: [name for name, row in self.status().items() if row["role"] == "leader"], "a leader")[0]


class Cluster(Client):
    """Nodes that are initialised and have a leader. `settings` is added to the config of each node."""

    def __init__(self, directory, binary=LEASEHOLD, settings="", with_store=False, size=3):
        self.directory, self.settings = directory, settings
        self.nodes = [self.new_node(f"node-{number}").start(binary) for number in range(1, size + 1)]
        endpoints = [node.address for node in self.nodes]
        self.stores = [Daemon(directory, "store", "store", "").start(binary, LEASEHOLD_ENDPOINTS=",".join(endpoints))] if with_store else []
        super().__init__(endpoints, self.stores[0].address if with_store else None, binary)
        self.run("cluster", "--timeout", f"{TIMEOUT}s", "init", "--skip-wait", "--grace-period=0s", *["--single"] * (size == 1), *self.endpoints)
        wait_for(lambda: self.attempt("status").returncode == 0, "a cluster that serves", *self.processes)

    @property
    def processes(self):
        return [daemon.process for daemon in self.nodes + self.stores]

    def new_node(self, name):
        """A node with an empty disk, which is not started yet."""
        settings = f'cluster_name = "test"\nname = "{name}"\npeer_listen = "127.0.0.1:{free_port()}"\n{self.settings}'
        return Daemon(self.directory, name, "server", settings)

    def leader(self):
        name = self.leader_name()
        return next(node for node in self.nodes if node.name == name)

    def follower(self):
        leader = self.leader()
        return next(node for node in self.nodes if node is not leader)

    def spawn(self, name, *arguments, **options):
        """Starts the CLI in the background, with its output in JSON."""
        return Process(self.directory, name, [self.binary, "--output", "json", *arguments], env=self.environment(), **options)
