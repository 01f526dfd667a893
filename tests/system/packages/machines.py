"""Containers with a real systemd, in a network of their own. Each one is a machine of docs/operating.md."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager
from pathlib import Path

from testkit import Failure, Process, attempt, run, temporary_directory, wait_for

OPERATOR = "here"


def host_number(name):
    """The last byte of a machine's address."""
    return "100" if name == OPERATOR else name.split("-")[1]


def first_child(process):
    return Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().strip()


class Machine:
    def __init__(self, network, name):
        self.name, self.cgroup = name, network.cgroup / name
        self.cgroup.mkdir()
        (network.directory / name).mkdir(exist_ok=True)
        self.process = Process(
            network.directory,
            name,
            [
                "sh",
                "-c",
                'echo $$ > "$0/cgroup.procs" && exec "$@"',
                self.cgroup,
                "unshare",
                "--mount",
                "--pid",
                "--net",
                "--uts",
                "--ipc",
                "--cgroup",
                "--kill-child",
                Path(__file__).with_name("boot"),
                network.directory / name,
                name,
            ],
        )

    def wait_for_start(self):
        self.init = wait_for(lambda: first_child(self.process), f"the first process of {self.name}", self.process)
        self.root = Path(f"/proc/{self.init}/root")
        self.home = self.root / "root"
        # Until systemd runs, a command would still see the host's file system.
        wait_for(lambda: Path(f"/proc/{self.init}/comm").read_text() == "systemd\n", f"systemd on {self.name}", self.process)
        wait_for(
            lambda: self.attempt("systemctl is-active test.target systemd-journald").stdout == "active\nactive\n",
            f"the start of {self.name}",
            self.process,
        )

    def attempt(self, commands):
        """Runs commands as root, until one fails. Exported variables persist between calls."""
        script = f"set -euo pipefail\ncd\n[ ! -f .variables ] || . .variables\n{commands}\nexport -p > ~/.variables"
        return attempt(
            "nsenter",
            f"--target={self.init}",
            "--all",
            "bash",
            "-c",
            script,
            stdin=subprocess.DEVNULL,
            timeout=300,
            env={"PATH": "/usr/sbin:/usr/bin", "HOME": f"/{self.home.relative_to(self.root)}"},
        )

    def run(self, commands):
        done = self.attempt(commands)
        if done.returncode:
            journal = self.attempt("journalctl --lines 20").stdout
            raise Failure(f"on {self.name}, this ended with {done.returncode}:\n{commands}\n{done.stdout}{done.stderr}\n{journal}")
        return done.stdout.strip()

    def receive(self, *files, directory=""):
        (self.home / directory).mkdir(parents=True, exist_ok=True)
        for file in files:
            shutil.copy(file, self.home / directory)

    def destroy(self):
        self.process.stop(signal.SIGKILL)
        wait_for(lambda: "populated 0" in (self.cgroup / "cgroup.events").read_text(), f"the end of {self.name}")
        for directory, _, _ in os.walk(self.cgroup, topdown=False):
            os.rmdir(directory)


class Network:
    """A bridge in a network namespace, and the machines attached to it."""

    def __init__(self, directory):
        self.directory, self.machines, self.links = directory, {}, 0
        self.cgroup = Path(run("findmnt", "--noheadings", "--first-only", "--types=cgroup2", "--output=TARGET").strip()) / directory.name
        self.bridge = Process(
            directory, "bridge", ["unshare", "--net", "sh", "-c", "ip link add bridge0 up type bridge && echo up && exec sleep inf"]
        )
        wait_for(self.bridge.output, "the bridge", self.bridge)

    def connect(self, machine):
        self.links += 1
        ip = ["nsenter", f"--target={self.bridge.pid}", "--net", "ip", "link"]
        # A machine that replaces a lost one has the same hardware address, so that no ARP cache is wrong.
        address = f"02:00:00:00:00:{int(host_number(machine.name)):02x}"
        run(*ip, "add", f"link{self.links}", "type", "veth", "peer", "eth0", "address", address, "netns", machine.init)
        run(*ip, "set", f"link{self.links}", "up", "master", "bridge0")
        machine.run(f"ip address add 10.0.0.{host_number(machine.name)}/24 dev eth0; ip link set eth0 up; ip link set lo up")

    def boot(self, name):
        machine = self.machines[name] = Machine(self, name)
        machine.wait_for_start()
        self.connect(machine)
        return machine

    def lose(self, name):
        self.machines.pop(name).destroy()


@contextmanager
def network():
    with temporary_directory() as directory:
        machines = Network(directory)
        machines.cgroup.mkdir()
        try:
            yield machines
        finally:
            for name in list(machines.machines):
                machines.lose(name)
            machines.cgroup.rmdir()
