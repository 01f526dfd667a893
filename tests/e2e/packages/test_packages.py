#!/usr/bin/env python3
"""Checks the files of a release, and follows docs/operating.md with its packages on machines with a real systemd.

    deploy/release
    tests/e2e/packages/run

It needs root, Docker, and Debian's packages systemd, rpm and mandoc. It installs nothing on this machine.
"""

import json
import os
import re
import sys
import time
import zipfile
from pathlib import Path

sys.path.append(str(Path(__file__).resolve().parents[2] / "testkit" / "python"))

from machines import OPERATOR, network, number
from testkit import ROOT, attempt, expect, run, run_script, temporary_folder, wait_for

os.environ["PATH"] = f"{ROOT}/target/tools/bin:{ROOT}/target/go/bin:{os.environ['PATH']}"
DIST = ROOT / "target" / "dist"
GUIDE = (ROOT / "docs" / "operating.md").read_text()
UNITS = "leasehold-server leasehold-store"
TIMER = "leasehold-backup.timer"
STALE_TOKEN, HELD = 73, 75


def released(pattern):
    found = list(DIST.glob(pattern))
    expect(len(found) == 1, f"expected one {pattern} in {DIST}, but found {len(found)}. Run deploy/release.")
    return found[0]


def newer_package(folder, name):
    """The released files in a package with a higher version."""
    variables = {"VERSION": "999.0.0", "ARCH": run("dpkg", "--print-architecture").strip()}
    run("target/nfpm/bin/nfpm", "package", "--config=deploy/packages/nfpm.yaml", f"--target={folder / name}", cwd=ROOT, env=os.environ | variables)
    return folder / name


def the_checksums_cover_every_file(_):
    checked = re.findall(r"(.*): OK", run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=DIST, env=os.environ | {"LC_ALL": "C"}))
    expect({*checked, "SHA256SUMS"} == {file.name for file in DIST.iterdir()}, checked)


def a_tag_of_another_version_is_refused(_):
    done = attempt(ROOT / "deploy" / "release", "compose", env=os.environ | {"TAG": "v999.0.0"})
    expect(done.returncode == 1 and "the tag is v999.0.0" in done.stderr, done)


def the_archive_has_licences_and_valid_man_pages(folder):
    run("tar", "-xf", released("leasehold-*-linux-*.tar.gz"), "--strip-components=1", cwd=folder)
    notices = (folder / "doc" / "NOTICES").read_text()
    for part in ["GNU LESSER GENERAL PUBLIC LICENSE", "\nopenraft ", "\ntokio-postgres ", "===== ring"]:
        expect(part in notices, f"NOTICES lacks {part!r}")
    run("gunzip", "--recursive", folder / "man")
    pages = sorted((folder / "man").iterdir())
    expect({"leasehold.1", "leasehold-server.1", "leasehold-cluster-init.1"} <= {page.name for page in pages}, pages)
    run("mandoc", "-T", "lint", "-W", "error", *pages)


def the_chart_and_the_compose_files_name_the_released_image(_):
    image = run("docker", "load", "--input", released("leasehold-image-*")).split()[-1]
    version = run("docker", "run", "--rm", image, "--version").split()[1]
    expect(image == f"leasehold:{version}", f"{image} has the version {version}")
    compose = released("docker-compose.yml").read_text() + released("docker-compose.tls.yml").read_text()
    expect(not re.search(r"^ *build:", compose, re.M), "a compose file needs the sources")
    for text in [compose, run("helm", "template", released("*.tgz"))]:
        named = set(re.findall(r"^[ -]*image: \"?([^\s\"]+)", text, re.M))
        expect(named == {image}, f"expected only {image}, but found {named}")


def the_libraries_have_their_licences_and_need_no_checkout(folder):
    # The suite `python` installs and tests this wheel.
    names = zipfile.ZipFile(released("*-abi3-manylinux*.whl")).namelist()
    expect(any(name.endswith("/LICENSE-MIT") for name in names), names)
    expect("/LICENSE-MIT\n" in run("tar", "-tf", released("leasehold_client-*.tar.gz")), "the sdist has no licence")
    run("tar", "-xf", released("leasehold-go-*"), "--strip-components=1", cwd=folder)
    expect((folder / "LICENSE-MIT").exists(), "the Go module has no licence")
    run("go", "list", "-deps", "./...", cwd=folder)


def the_two_wheels_start_a_test_cluster_in_an_environment_that_is_not_activated(folder):
    python = folder / "bin" / "python"
    run(sys.executable, "-m", "venv", "--without-pip", folder)
    wheels = released("leasehold_client-*.whl"), released("leasehold_cli-*.whl")
    run(ROOT / "target/python-client/bin/pip", "--python", python, "install", "--no-index", *wheels)
    source = """import os, leasehold_client.testing
with leasehold_client.testing.Cluster() as cluster:
    cluster.take_over("a")
    print(os.environ["LEASEHOLD_BINARY"])"""
    found = run(python, "-c", source, cwd=folder, env={"PATH": os.defpath}).strip()
    expect(found == str(folder / "bin" / "leasehold"), found)


class Story:
    """Runs the sections of the guide. Its comments mean the same as in tests/e2e/handbook.rs."""

    def __init__(self, machines):
        self.network, self.cluster = machines, ""
        self.sections = re.split(r"^## ", GUIDE, flags=re.M)[1:]
        # The first block of each machine, with its copied files.
        self.installations = {}
        self.operator = machines.boot(OPERATOR)
        self.operator.receive(released("*.deb"), folder="target/dist")

    def machine(self, name):
        if name not in self.network.machines:
            self.network.boot(name).receive(released("*.deb"), released("leasehold-*-linux-*.tar.gz"))
        return self.network.machines[name]

    def follow(self, until=None):
        """Runs the next sections, but not the one whose heading is `until`."""
        while self.sections and self.sections[0].partition("\n")[0] != until:
            section, copied, retried = re.sub(r"^ +", "", self.sections.pop(0), flags=re.M), "", False
            print(f"  {section.splitlines()[0]}", flush=True)
            for comment, words, block in re.findall(r"<!-- (\w+): (.*?) -->|```sh\n(.*?)```", section, re.S):
                if comment == "lost":
                    for name in words.split():
                        self.network.lose(name)
                elif comment == "installed":
                    first = "store-9" if words == "store-9" else "lease-1"
                    self.run(words.split(), first, *self.installations[first])
                elif comment == "copied":
                    copied = words
                elif comment == "retried":
                    retried = True
                else:
                    parts = re.match(r"(.*?)^# on (.*?)\n(.*)", block, re.S | re.M)
                    before, named, commands = parts.groups() if parts else ("", "", block)
                    names = re.findall(r"(?:lease|store)-\d", named) or [OPERATOR]
                    if retried:
                        commands = f"until {commands} do [ $SECONDS -lt 60 ]; sleep 0.2; done"
                    self.installations.setdefault(names[0], (commands, copied))
                    self.run(names, names[0], commands, copied, before)
                    copied, retried = "", False
        expect(self.sections or not until, f"the guide has no section {until}")

    def run(self, names, first, commands, copied, before=""):
        commands = re.sub(r"^deploy/release .*", "", commands, flags=re.M)
        commands = commands.replace("--grace-period 2m", "--grace-period 11s").replace("leasehold-7f3c9a12e04b55d1", self.cluster)
        # On a busy machine, a node can be late with its answer.
        commands = re.sub(r"^leasehold status", "leasehold status || leasehold status || leasehold status", commands, flags=re.M)
        for name in names:
            self.operator.run(before)
            for file in self.operator.run(f"echo {copied}").split():
                expect(not file.endswith("ca.key"), f"the guide copies {file} to {name}")
                self.machine(name).receive(self.operator.home / file, folder=Path(file).parent)
            output = self.machine(name).run(commands.replace(first, name).replace(f"10.0.0.{number(first)}:", f"10.0.0.{number(name)}:"))
            self.cluster = [self.cluster, *re.findall(r"^cluster (\S+):", output, re.M)][-1]


def exits_with(machine, status, command):
    done = machine.attempt(command)
    expect(done.returncode == status, f"expected the status {status}: {done}")


def process_of(machine, unit):
    return machine.run(f"systemctl show --value --property MainPID {unit}")


def runs_a_replaced_binary(machine, unit):
    return machine.run(f"readlink /proc/{process_of(machine, unit)}/exe").endswith("(deleted)")


def acquire_and_write(machine):
    """Returns the token of a new lease on `kept`, and the options for a write under it."""
    lease = json.loads(machine.run("leasehold acquire kept --ttl 1h --output json"))
    options = f"--token {lease['token']} --proof {lease['proof']} --cluster-id {lease['cluster_id']}"
    machine.run(f"leasehold data put kept value old {options}")
    return lease["token"], options


def check_the_backup_unit(machine):
    """Runs the unit with other settings. At the end, only the backups of a run by the timer are left."""
    settings = machine.root / "etc/leasehold/backup.env"
    original = settings.read_text()

    def kinds():
        return [name.split("-")[0] for name in machine.run("ls /var/lib/leasehold-backup/").split()]

    for changes, status, backups, prunes in [
        ("LEASEHOLD_STORE=\nPRUNE=", 0, ["cluster"], False),
        ("BACK_UP_STORE=no", 0, ["cluster"], True),
        ("LEASEHOLD_ENDPOINTS=:\nPRUNE=", 1, ["store"], False),
        ('PRUNE="not#allowed jobs/"', 1, ["cluster", "store"], True),
    ]:
        settings.write_text(f"{original}{changes}\n")
        machine.run("rm /var/lib/leasehold-backup/*; systemctl reset-failed; leasehold lock jobs/done -- leasehold data delete jobs/done key")
        exits_with(machine, status, "systemctl start leasehold-backup")
        pruned = json.loads(machine.run("leasehold data prune jobs/ --output json"))["deleted"] == 0
        expect((kinds(), pruned) == (backups, prunes), f"with {changes!r}, the backups are {kinds()}, and pruned is {pruned}")

    settings.write_text(f"{original}KEEP=1\n")
    # The old stamp tells the timer that it has missed a run.
    machine.run("leasehold lock kept -- leasehold data put kept value timer; systemctl reset-failed; systemctl stop leasehold-backup.timer\n"
                "touch --date='2 days ago' /var/lib/systemd/timers/stamp-leasehold-backup.timer")
    state = "systemctl show --value leasehold-backup --property"
    ended = machine.run(f"{state} InactiveEnterTimestampMonotonic")
    machine.run("systemctl start leasehold-backup.timer")
    wait_for(lambda: machine.run(f"{state} InactiveEnterTimestampMonotonic") not in (ended, "0"), "the timer's run")
    expect(machine.run(f"{state} Result") == "success" and kinds() == ["cluster", "store"], machine.run("journalctl -u leasehold-backup"))


def the_guide_works_with_the_packages_and_an_upgrade_keeps_a_lease(folder):
    with network() as machines:
        story = Story(machines)
        operator = story.operator
        story.follow(until="Upgrade")
        token, options = acquire_and_write(operator)
        newer = newer_package(folder, "leasehold_999.0.0.deb")
        servers = [story.machine(name) for name in ["lease-1", "lease-3", "lease-4", "lease-6", "store-9"]]
        for machine in servers:
            machine.run("rm leasehold_*.deb")
            machine.receive(newer)
        story.follow(until="Change settings")
        for machine in servers:
            expect(machine.run("dpkg-query --show leasehold").endswith("999.0.0"), f"{machine.name} was not upgraded")
        exits_with(operator, HELD, "leasehold acquire kept")
        expect(operator.run("leasehold data get kept value") == "old", "the store has lost its data")
        operator.run(f"leasehold release kept --token {token}; leasehold lock kept -- leasehold data put kept value new")
        exits_with(operator, STALE_TOKEN, f"leasehold data put kept value late {options}")
        story.follow(until="All disks are lost")
        check_the_backup_unit(operator)
        story.follow()
        late = operator.attempt(f"leasehold data put kept value late {options} --output json")
        expect("WRONG_CLUSTER" in late.stdout + late.stderr, late)
        expect(operator.run("leasehold data get kept value") == "timer", "the store was not restored from the timer's backup")


def install_keys(machine):
    """Makes the files that the packaged configs name, for a node, a store and an operator on one machine."""
    machine.run(re.search(r"```sh\n(leasehold certs .*?)```", GUIDE, re.S)[1].replace("--client", "--host named --client", 1))
    machine.run("install -m 640 -g leasehold certs/* /etc/leasehold/\n"
                "export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/operator.pem LEASEHOLD_KEY=certs/operator.key")


def package_keeps_data_and_configs(machine, install, upgrade, remove, saved=""):
    """Takes a node and a store through a package's life. A removal appends `saved` to the name of a changed config."""
    machine.run(install)
    expect(machine.attempt(f"systemctl is-active {UNITS} {TIMER}").stdout.split() == ["inactive"] * 3, "the package has started a unit")
    expect(machine.run("stat --format '%a %G' /etc/leasehold/store.toml") == "640 leasehold", "other users can read the store's password")
    machine.run("ls /usr/share/man/man1/leasehold.1.gz /usr/share/bash-completion/completions/leasehold /usr/share/doc/leasehold/NOTICES")
    install_keys(machine)
    machine.run(f"systemctl enable --now {UNITS} {TIMER}\nexport LEASEHOLD_ENDPOINTS=127.0.0.1:7100 LEASEHOLD_STORE=127.0.0.1:7300\n"
                "leasehold cluster init --single 127.0.0.1:7100")
    acquire_and_write(machine)
    machine.run("echo LEASEHOLD_ENDPOINTS=127.0.0.1:7100 >> /etc/leasehold/backup.env; systemctl start leasehold-backup")
    configs = ["/etc/leasehold/leasehold.toml", "/etc/leasehold/store.toml", "/etc/leasehold/backup.env"]
    machine.run(f"echo '# edited' | tee --append {' '.join(configs)}")

    def expect_edits(ending=""):
        for config in configs:
            machine.run(f"grep edited {config}{ending}")

    before = [process_of(machine, unit) for unit in UNITS.split()]
    expect("systemctl restart leasehold-server" in machine.run(upgrade), "the upgrade does not say what is left to do")
    expect(before == [process_of(machine, unit) for unit in UNITS.split()], "the upgrade has stopped or restarted a unit")
    expect(runs_a_replaced_binary(machine, "leasehold-server"), "the upgrade has not replaced the command")
    machine.run(f"systemctl is-enabled leasehold-server; systemctl is-active {TIMER}")
    expect_edits()

    expect("stays in /var/lib/private/leasehold." in machine.run(remove), "the removal does not say where the data is")
    machine.run(f"test ! -e /usr/bin/leasehold; test ! -e /proc/{before[0]}; test ! -e /proc/{before[1]}")
    expect(machine.attempt(f"systemctl is-active {TIMER}").stdout == "inactive\n", "the removal has not stopped the timer")
    machine.run(f"test ! -L /etc/systemd/system/timers.target.wants/{TIMER}; ls /var/lib/leasehold-backup/cluster-*")
    expect_edits(saved)
    machine.run(f"{upgrade}\nsystemctl start {UNITS}")
    expect_lease_and_data(machine)


def expect_lease_and_data(machine):
    exits_with(machine, HELD, "leasehold acquire kept")
    expect(machine.run("leasehold data get kept value") == "old", "the store has lost its data")


def the_deb_keeps_data_and_configs_and_a_purge_keeps_the_data(folder):
    with network() as machines:
        machine = machines.boot("lease-1")
        machine.receive(released("*.deb"), newer_package(folder, "newer.deb"))
        package_keeps_data_and_configs(machine, "apt install -y ./leasehold_*.deb", "apt install -y ./newer.deb", "apt remove -y leasehold")
        machine.run(f"apt purge -y leasehold\ntest ! -e /etc/leasehold/store.toml\napt install -y ./newer.deb\nsystemctl start {UNITS}")
        expect_lease_and_data(machine)


def the_rpm_keeps_data_and_configs(folder):
    with network() as machines:
        machine = machines.boot("lease-1")
        machine.receive(released("*.rpm"), newer_package(folder, "newer.rpm"))
        # On Debian, the database of rpm knows no shell and no groupadd.
        rpm = "rpm --nodeps"
        package_keeps_data_and_configs(machine, f"{rpm} -i leasehold-*.rpm", f"{rpm} -U newer.rpm", f"{rpm} -e leasehold", saved=".rpmsave")


def the_archive_works_a_bad_config_fails_the_start_and_no_nss_module_is_loaded(_):
    with network() as machines:
        machine = machines.boot("lease-7")
        machine.receive(released("leasehold-*-linux-*.tar.gz"))
        machine.run(re.search(r"```sh\n(# on lease-7.*?)```", GUIDE, re.S)[1])
        install_keys(machine)
        machine.run("echo 'colour = 1' >> /etc/leasehold/store.toml")
        exits_with(machine, 1, "systemctl start leasehold-store")
        wait_for(lambda: "colour" in machine.run("journalctl -u leasehold-store"), "the reason in the journal")
        expect(machine.run("systemctl show --value --property ActiveState leasehold-store") == "failed", "the unit starts again")

        machine.run("sed -i /colour/d /etc/leasehold/store.toml; systemctl start leasehold-store")
        # Real modules such as `myhostname` crash only static programs. This one crashes every program that loads it.
        run("cc", "-shared", "-xc", "-", "-o", machine.root / "usr/lib/libnss_crash.so.2",
            input="__attribute__((constructor)) void crash(void) { __builtin_trap(); }")
        machine.run("echo 'hosts: crash files' > /etc/nsswitch.conf; echo '127.0.0.1 named' > /etc/hosts")
        expect(machine.attempt("getent hosts named").returncode > 128, "the module does not crash")
        machine.run("leasehold health named:7300")


TESTS = [
    the_checksums_cover_every_file,
    a_tag_of_another_version_is_refused,
    the_archive_has_licences_and_valid_man_pages,
    the_chart_and_the_compose_files_name_the_released_image,
    the_libraries_have_their_licences_and_need_no_checkout,
    the_two_wheels_start_a_test_cluster_in_an_environment_that_is_not_activated,
    the_deb_keeps_data_and_configs_and_a_purge_keeps_the_data,
    the_rpm_keeps_data_and_configs,
    the_archive_works_a_bad_config_fails_the_start_and_no_nss_module_is_loaded,
    the_guide_works_with_the_packages_and_an_upgrade_keeps_a_lease,
]


def main():
    """Arguments choose tests by a part of their names."""
    chosen = [test for test in TESTS if not sys.argv[1:] or any(part in test.__name__ for part in sys.argv[1:])]
    expect(chosen, f"no test has such a name. There are: {', '.join(test.__name__ for test in TESTS)}")
    for test in chosen:
        started = time.monotonic()
        with temporary_folder() as folder:
            test(folder)
        print(f"{test.__name__.replace('_', ' ')}: {time.monotonic() - started:.0f} s", flush=True)


run_script(main)
