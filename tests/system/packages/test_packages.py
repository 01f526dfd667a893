"""Checks the files of a release, and runs the guides for operation, recovery and security with its packages under a real systemd.

Run deploy/release first. Needs root, Docker, and Debian's packages systemd, rpm and mandoc. Installs nothing on this machine.
"""

import io
import json
import os
import re
import subprocess
import tarfile
import zipfile
from pathlib import Path

import pytest

from machines import OPERATOR, host_number, network
from testkit import DIST, ROOT, attempt, block, read_document, release_file, run, wait_for

WITH_RUST_LIBRARIES = dict.fromkeys(["leasehold-*-linux-*.tar.gz", "*.deb", "leasehold-image-*", "leasehold_cli-*.whl"], "crates/cli")
WITH_RUST_LIBRARIES["leasehold_client-*.whl"] = "clients/python"
WITHOUT_LIBRARIES = ["leasehold-[0-9]*.tgz", "leasehold_client-*.tar.gz", "leasehold-client-*[0-9].jar", "leasehold-client-*.tgz", "leasehold-go-*"]
UNITS = "leasehold-server leasehold-store"
TIMER = "leasehold-backup.timer"
CONNECT_STORE = "echo LEASEHOLD_ENDPOINTS=127.0.0.1:7100 >> /etc/leasehold/store.env"
USAGE, UNAVAILABLE, STALE_TOKEN, HELD, NOT_ALLOWED = 2, 69, 73, 75, 77


@pytest.fixture
def machines():
    with network() as machines:
        yield machines


def newer_package(directory, name):
    """The released files in a package with a higher version."""
    variables = {"VERSION": "999.0.0", "ARCH": run("dpkg", "--print-architecture").strip()}
    run("target/nfpm/bin/nfpm", "package", "--config=deploy/packages/nfpm.yaml", f"--target={directory / name}", cwd=ROOT, env=os.environ | variables)
    return directory / name


def test_the_checksums_cover_every_file():
    checked = re.findall(r"(.*): OK", run("sha256sum", "--check", "--strict", "SHA256SUMS", cwd=DIST, env=os.environ | {"LC_ALL": "C"}))
    assert {*checked, "SHA256SUMS"} == {file.name for file in DIST.iterdir()}, checked


def test_a_release_tag_that_does_not_match_the_version_is_refused():
    done = attempt(ROOT / "deploy" / "release", "compose", env=os.environ | {"TAG": "v999.0.0"})
    assert done.returncode == 1 and "the tag is v999.0.0" in done.stderr, done


def test_the_archive_has_valid_man_pages(directory):
    run("tar", "-xf", release_file("leasehold-*-linux-*.tar.gz"), "--strip-components=1", cwd=directory)
    run("gunzip", "--recursive", directory / "man")
    pages = sorted((directory / "man").iterdir())
    assert {"leasehold.1", "leasehold-server.1", "leasehold-cluster-init.1"} <= {page.name for page in pages}, pages
    run("mandoc", "-T", "lint", "-W", "error", *pages)


def test_the_chart_and_the_compose_files_use_the_released_image():
    image = run("docker", "load", "--input", release_file("leasehold-image-*")).split()[-1]
    version = run("docker", "run", "--rm", image, "--version").split()[1]
    assert image == f"leasehold:{version}", f"{image} has the version {version}"
    compose = release_file("docker-compose.yml").read_text() + release_file("docker-compose.tls.yml").read_text()
    assert not re.search(r"^ *build:", compose, re.M), "a compose file needs the sources"
    for text in [compose, run("helm", "template", release_file("leasehold-[0-9]*.tgz"), "--set=secure=true")]:
        named = set(re.findall(r"^[ -]*image: \"?([^\s\"]+)", text, re.M))
        assert named == {image}, f"expected only {image}, but found {named}"


def members(file):
    """The name and the content of each file in an archive of any kind."""
    if zipfile.is_zipfile(file):
        with zipfile.ZipFile(file) as archive:
            return {name: archive.read(name) for name in archive.namelist()}
    if file.suffix == ".deb":
        content = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", file])
    elif "-image-" in file.name:
        container = run("docker", "create", run("docker", "load", "--input", file).split()[-1]).strip()
        content = subprocess.check_output(["docker", "export", container])
        run("docker", "rm", "--volumes", container)
    else:
        content = file.read_bytes()
    with tarfile.open(fileobj=io.BytesIO(content)) as archive:
        return {member.name: archive.extractfile(member).read() for member in archive if member.isfile()}


def content(files, ending):
    [found] = [text for name, text in files.items() if name.endswith(ending)]
    return found.decode()


def dependencies(text):
    return {component["name"] for component in json.loads(text)["components"]}


@pytest.mark.parametrize("pattern", [*WITH_RUST_LIBRARIES, *WITHOUT_LIBRARIES])
def test_each_file_has_our_licences(pattern):
    files = members(release_file(pattern))
    for name in "LICENSE-MIT", "LICENSE-APACHE":
        assert (ROOT / name).read_bytes() in [text for path, text in files.items() if path.endswith(name)], f"{name} is missing"


@pytest.mark.parametrize(("pattern", "manifest"), WITH_RUST_LIBRARIES.items())
def test_each_file_with_rust_libraries_lists_them_and_has_their_licences(pattern, manifest):
    files = members(release_file(pattern))
    tree = run("cargo", "tree", "--locked", "--edges=normal,no-proc-macro", "--prefix=none", cwd=ROOT / manifest)
    linked = {line.split()[0] for line in tree.splitlines() if not line.startswith("leasehold")}
    notices = content(files, "NOTICES")
    assert "ring" in linked and "===== ring" in notices
    assert linked <= {line.split()[0] for line in notices.splitlines() if line.strip()}
    assert linked <= dependencies(content(files, (".cdx.json", ".cyclonedx.json")))
    assert ("GNU LESSER GENERAL PUBLIC LICENSE" in notices) == (manifest == "crates/cli"), "only the static binary contains glibc"


def test_the_jar_and_the_npm_package_have_lists_of_their_dependencies():
    assert "gson" in dependencies(release_file("*.jar.cdx.json").read_text())
    assert dependencies(release_file("*.tgz.cdx.json").read_text()) == {"leasehold-client"}
    assert all(release_file(f"leasehold-client-*{end}") for end in ("-sources.jar", "-javadoc.jar", ".pom"))


class GuideRunner:
    """Runs the `sh` blocks of the guides in their order.

    A block runs on the operator's machine, or on each machine in its line `# on NAMES`. The lines above that line run on the
    operator's machine, before each named machine. HTML comments in the guides stand for steps without a command:

        lost: NAMES        destroys these machines with their disks
        reverted: NAME     starts this store on an old copy of its data, and waits until it is unbound
        installed: NAMES   repeats the first block of lease-1 or store-9 on these machines
        copied: FILES      copies files from the operator's machine to the machines of the next block
        retried: REASON    retries the next block until it succeeds
    """

    def __init__(self, machines):
        self.network, self.cluster, self.steps = machines, "", [*read_document("operating.md"), *read_document("recovery.md")]
        self.blocks_run, self.tokens_before_losses = 0, []
        # The first block of each machine, with its copied files.
        self.installations = {}
        self.operator = machines.boot(OPERATOR)
        self.operator.receive(release_file("*.deb"))

    def machine(self, name):
        if name not in self.network.machines:
            self.network.boot(name).receive(release_file("*.deb"), release_file("leasehold-*-linux-*.tar.gz"))
        return self.network.machines[name]

    def follow(self, until=None):
        """Runs the remaining steps, and stops before the first block or comment that contains `until`."""
        copied, retried = "", False
        while self.steps and not (until and until in ": ".join(self.steps[0])):
            kind, text = self.steps.pop(0)
            if kind == "lost":
                self.tokens_before_losses.append(next_token(self.operator))
                for name in text.split():
                    self.network.lose(name)
            elif kind == "reverted":
                self.revert(self.machine(text))
            elif kind == "installed":
                first = "store-9" if text == "store-9" else "lease-1"
                self.run(text.split(), first, *self.installations[first])
            elif kind == "copied":
                copied = text
            elif kind == "retried":
                retried = True
            elif kind == "sh":
                parts = re.match(r"(.*?)^# on (.*?)\n(.*)", text, re.S | re.M)
                before, named, commands = parts.groups() if parts else ("", "", text)
                names = re.findall(r"(?:lease|store)-\d", named) or [OPERATOR]
                if retried:
                    commands = f"until {commands} do [ $SECONDS -lt 60 ]; sleep 0.2; done"
                self.installations.setdefault(names[0], (commands, copied))
                self.run(names, names[0], commands, copied, before)
                copied, retried = "", False
        assert self.steps or not until, f"the guide has no step with {until!r}"

    def revert(self, store):
        while_stopped = lambda commands: store.run(f"systemctl stop leasehold-store; {commands}; systemctl start leasehold-store")
        while_stopped("cp -a /var/lib/private/leasehold-store snapshot")
        self.operator.run("leasehold lock kept --wait 1m -- leasehold data put kept value forgotten")
        while_stopped("cp -a snapshot/. /var/lib/private/leasehold-store")
        wait_for(lambda: "UNBOUND" in self.operator.attempt("leasehold status --output json").stdout, "an unbound store", pause=0.5)

    def run(self, names, first, commands, copied, before=""):
        commands = commands.replace("--grace-period 2m", "--grace-period 11s").replace("leasehold-7f3c9a12e04b55d1", self.cluster)
        # On a busy machine, a node can respond too late.
        commands = re.sub(r"^leasehold status", "leasehold status || leasehold status || leasehold status", commands, flags=re.M)
        for name in names:
            self.blocks_run += 1
            self.operator.run(before)
            for file in self.operator.run(f"echo {copied}").split():
                assert not file.endswith("ca.key"), f"the guide copies {file} to {name}"
                self.machine(name).receive(self.operator.home / file, directory=Path(file).parent)
            output = self.machine(name).run(commands.replace(first, name).replace(f"10.0.0.{host_number(first)}:", f"10.0.0.{host_number(name)}:"))
            self.cluster = [self.cluster, *re.findall(r"^cluster (\S+):", output, re.M)][-1]


def exits_with(machine, status, command):
    done = machine.attempt(command)
    assert done.returncode == status, f"expected the status {status}: {done}"
    return done.stdout + done.stderr


def next_token(machine):
    """Acquires a lease as soon as the cluster grants one, and returns its token."""
    return int(machine.run("leasehold acquire probe/$RANDOM --ttl 5s --wait 1m"))


def main_pid(machine, unit):
    return machine.run(f"systemctl show --value --property MainPID {unit}")


def runs_a_replaced_binary(machine, unit):
    return machine.run(f"readlink /proc/{main_pid(machine, unit)}/exe").endswith("(deleted)")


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

    for changes, status, backups in [
        ("LEASEHOLD_STORE=", 0, ["cluster"]),
        ("BACK_UP_STORE=no", 0, ["cluster"]),
        ("LEASEHOLD_ENDPOINTS=:", 1, ["store"]),
        ("", 0, ["cluster", "store"]),
    ]:
        settings.write_text(f"{original}{changes}\n")
        machine.run("rm /var/lib/leasehold-backup/*; systemctl reset-failed")
        exits_with(machine, status, "systemctl start leasehold-backup")
        assert kinds() == backups, f"with {changes!r}, the backups are {kinds()}"

    settings.write_text(f"{original}KEEP=1\n")
    # The old timestamp file tells the timer that it has missed a run.
    machine.run(
        "leasehold lock kept -- leasehold data put kept value timer; systemctl reset-failed; systemctl stop leasehold-backup.timer\n"
        "touch --date='2 days ago' /var/lib/systemd/timers/stamp-leasehold-backup.timer"
    )
    state = "systemctl show --value leasehold-backup --property"
    ended = machine.run(f"{state} InactiveEnterTimestampMonotonic")
    machine.run("systemctl start leasehold-backup.timer")
    wait_for(lambda: machine.run(f"{state} InactiveEnterTimestampMonotonic") not in (ended, "0"), "the timer's run")
    assert machine.run(f"{state} Result") == "success" and kinds() == ["cluster", "store"], machine.run("journalctl -u leasehold-backup")


def test_operating_and_security_guide_commands_work_and_an_upgrade_keeps_a_lease(directory, machines):
    guide = GuideRunner(machines)
    operator = guide.operator
    guide.follow(until="until leasehold status")
    token, options = acquire_and_write(operator)
    newer = newer_package(directory, "leasehold_999.0.0.deb")
    servers = [guide.machine(name) for name in ["lease-1", "lease-3", "lease-4", "lease-6", "store-9"]]
    for machine in servers:
        machine.run("rm leasehold_*.deb")
        machine.receive(newer)
    guide.follow(until="leasehold cluster set")
    for machine in servers:
        assert machine.run("dpkg-query --show leasehold").endswith("999.0.0"), f"{machine.name} was not upgraded"
    exits_with(operator, HELD, "leasehold acquire kept")
    assert operator.run("leasehold data get kept value") == "old", "the store has lost its data"
    operator.run(f"leasehold release kept --token {token}; leasehold lock kept -- leasehold data put kept value new")
    exits_with(operator, STALE_TOKEN, f"leasehold data put kept value late {options}")
    guide.follow(until="lost: lease-1")
    check_the_backup_unit(operator)
    guide.follow()
    late = operator.attempt(f"leasehold data put kept value late {options} --output json")
    assert "WRONG_CLUSTER" in late.stdout + late.stderr, late
    assert operator.run("leasehold data get kept value") == "timer", "the store was not restored from the timer's backup"
    tokens = [*guide.tokens_before_losses, next_token(operator)]
    assert guide.blocks_run > 25 and len(tokens) == 4 and tokens == sorted(set(tokens))
    check_the_security_guide(guide, tokens[:-1], tokens[-1])


def check_the_security_guide(guide, old_tokens, token):
    """Continues with the cluster that docs/recovery.md leaves behind."""

    def edit_configs(script):
        for name, unit in ("lease-1", "server"), ("lease-2", "server"), ("lease-3", "server"), ("store-9", "store"):
            guide.machine(name).run(f"sed -Ei '{script}' /etc/leasehold/*.toml; systemctl restart leasehold-{unit}")

    operator, write = guide.operator, "leasehold data put jobs/report status new --token"
    guide.steps, guide.blocks_run = list(read_document("security.md")), 0
    guide.follow()
    assert guide.blocks_run > 2
    # The application has no rule for this resource.
    stranger = "leasehold acquire a --cert certs/reports.pem --key certs/reports.key"
    exits_with(operator, NOT_ALLOWED, stranger)
    for refused in *old_tokens, token, 1 << 62:
        exits_with(operator, STALE_TOKEN, f"{write} {refused}")
    # A running cluster can disable and enable access rules.
    edit_configs("s/^access /#&/")
    operator.run(stranger.replace("acquire a", "acquire b"))
    edit_configs("s/^#access /access /")
    exits_with(operator, NOT_ALLOWED, stranger)
    operator.run("leasehold lock a -- leasehold data put a b c")


def test_a_restored_cluster_waits_for_leases_that_are_missing_from_the_backup(machines):
    machine = machines.boot("lease-1")
    machine.receive(release_file("*.deb"))
    machine.run("apt install -y ./leasehold_*.deb; export LEASEHOLD_ENDPOINTS=127.0.0.1:7100")
    install_keys(machine)
    machine.run("systemctl start leasehold-server; leasehold cluster init --skip-wait --single 127.0.0.1:7100")
    machine.run("leasehold acquire known --ttl 10s --holder ann; leasehold cluster backup cluster.backup; leasehold acquire unknown --ttl 1h")
    tokens = [next_token(machine)]
    wipe = "systemctl stop leasehold-server; find /var/lib/leasehold/ -mindepth 1 -delete; systemctl reset-failed; systemctl start leasehold-server"
    restore = "leasehold cluster restore cluster.backup --single 127.0.0.1:7100"
    machine.run(wipe)
    error = exits_with(machine, USAGE, restore)
    assert "--grace-period is missing" in error and "known (10s for ann)" in error and "ttl_max was 1day" in error
    error = exits_with(machine, USAGE, f"{restore} --grace-period 9s")
    assert "too short" in error and "known (10s" in error
    machine.run(f"{restore} --grace-period 5s --holders-stopped")
    assert "does not grant leases for another" in exits_with(machine, UNAVAILABLE, "leasehold acquire unknown")
    # The restore is idempotent.
    machine.run(f"{restore} --grace-period 5s --holders-stopped")
    # Tokens grow even if the same backup is restored as fast as a node can restart.
    for _ in range(3):
        tokens.append(next_token(machine))
        machine.run(f"{wipe}; {restore} --grace-period 0s --holders-stopped")
    assert tokens == sorted(set(tokens))


def install_keys(machine):
    """Creates the files that the packaged configs name, for a node, a store and an operator on one machine."""
    machine.run(block("operating.md", "leasehold certs certs --host").replace("--client", "--host named --client", 1))
    machine.run(
        "install -m 640 -g leasehold certs/* /etc/leasehold/\n"
        f"{CONNECT_STORE}\n"
        "export LEASEHOLD_CA=certs/ca.pem LEASEHOLD_CERT=certs/operator.pem LEASEHOLD_KEY=certs/operator.key"
    )


def check_refused_upgrades(machine, upgrade):
    """The package must not replace the binary if a unit could not start with the new one."""
    for name, edit, words in [
        ("leasehold.toml", '1i grant_keys = "grant.keys"', "leasehold.toml has the key grant_keys"),
        ("store.toml", '1i grant_keys = "grant.keys"', "store.toml has the key grant_keys"),
        ("store.env", "/^LEASEHOLD_ENDPOINTS/d", "set LEASEHOLD_ENDPOINTS in /etc/leasehold/store.env"),
    ]:
        machine.run(f"sed --in-place=.good '{edit}' /etc/leasehold/{name}")
        done = machine.attempt(upgrade)
        assert done.returncode and words in done.stdout + done.stderr, done
        assert not runs_a_replaced_binary(machine, "leasehold-server"), "a refused upgrade has replaced the binary"
        machine.run(f"mv /etc/leasehold/{name}.good /etc/leasehold/{name}")


def readable_keys(machine, unit):
    """Which keys of the three units the group leasehold can read inside this unit."""
    command = f"nsenter --target={main_pid(machine, unit)} --mount setpriv --reuid=nobody --regid=leasehold --clear-groups test -r"
    return [name for name in ("backup", "peer", "server", "store") if not machine.attempt(f"{command} /etc/leasehold/{name}.key").returncode]


def package_keeps_data_and_configs(machine, install, upgrade, remove, saved=""):
    """Takes a node and a store through install, upgrade and removal. A removal appends `saved` to the name of a changed config."""
    machine.run(install)
    assert machine.attempt(f"systemctl is-active {UNITS} {TIMER}").stdout.split() == ["inactive"] * 3, "the package has started a unit"
    for name in "store.toml", "store.env":
        assert machine.run(f"stat --format '%a %G' /etc/leasehold/{name}") == "640 leasehold", "other users can read the store's password"
    machine.run("ls /usr/share/man/man1/leasehold.1.gz /usr/share/bash-completion/completions/leasehold /usr/share/doc/leasehold/NOTICES")
    install_keys(machine)
    machine.run(
        f"systemctl enable --now {UNITS} {TIMER}\nexport LEASEHOLD_ENDPOINTS=127.0.0.1:7100 LEASEHOLD_STORE=127.0.0.1:7300\n"
        "leasehold cluster init --skip-wait --single 127.0.0.1:7100"
    )
    acquire_and_write(machine)
    assert [readable_keys(machine, unit) for unit in ("leasehold-server", "leasehold-store")] == [["peer", "server"], ["server", "store"]]
    machine.run("echo LEASEHOLD_ENDPOINTS=127.0.0.1:7100 >> /etc/leasehold/backup.env; systemctl start leasehold-backup")
    configs = ["/etc/leasehold/leasehold.toml", "/etc/leasehold/store.toml", "/etc/leasehold/store.env", "/etc/leasehold/backup.env"]
    machine.run(f"echo '# edited' | tee --append {' '.join(configs)}")

    def expect_edits(ending=""):
        for config in configs:
            machine.run(f"grep edited {config}{ending}")

    before = [main_pid(machine, unit) for unit in UNITS.split()]
    check_refused_upgrades(machine, upgrade)
    assert "systemctl restart leasehold-server" in machine.run(upgrade), "the upgrade does not say what is left to do"
    assert before == [main_pid(machine, unit) for unit in UNITS.split()], "the upgrade has stopped or restarted a unit"
    assert runs_a_replaced_binary(machine, "leasehold-server"), "the upgrade has not replaced the binary"
    machine.run(f"systemctl is-enabled leasehold-server; systemctl is-active {TIMER}")
    expect_edits()

    assert "stays in /var/lib/private/leasehold." in machine.run(remove), "the removal does not say where the data is"
    machine.run(f"test ! -e /usr/bin/leasehold; test ! -e /proc/{before[0]}; test ! -e /proc/{before[1]}")
    assert machine.attempt(f"systemctl is-active {TIMER}").stdout == "inactive\n", "the removal has not stopped the timer"
    machine.run(f"test ! -L /etc/systemd/system/timers.target.wants/{TIMER}; ls /var/lib/leasehold-backup/cluster-*")
    expect_edits(saved)
    machine.run(f"{upgrade}\n{CONNECT_STORE}\nsystemctl start {UNITS}")
    expect_lease_and_data(machine)


def expect_lease_and_data(machine):
    exits_with(machine, HELD, "leasehold acquire kept")
    assert machine.run("leasehold data get kept value") == "old", "the store has lost its data"


def test_the_deb_keeps_data_and_configs_and_a_purge_keeps_the_data(directory, machines):
    machine = machines.boot("lease-1")
    machine.receive(release_file("*.deb"), newer_package(directory, "newer.deb"))
    package_keeps_data_and_configs(machine, "apt install -y ./leasehold_*.deb", "apt install -y ./newer.deb", "apt remove -y leasehold")
    machine.run(f"apt purge -y leasehold\ntest ! -e /etc/leasehold/store.toml\napt install -y ./newer.deb\n{CONNECT_STORE}\nsystemctl start {UNITS}")
    expect_lease_and_data(machine)


def test_the_rpm_keeps_data_and_configs(directory, machines):
    machine = machines.boot("lease-1")
    machine.receive(release_file("*.rpm"), newer_package(directory, "newer.rpm"))
    # On Debian, the rpm database does not list the shell or groupadd, so skip the dependency check.
    rpm = "rpm --nodeps"
    package_keeps_data_and_configs(machine, f"{rpm} -i leasehold-*.rpm", f"{rpm} -U newer.rpm", f"{rpm} -e leasehold", saved=".rpmsave")


def test_the_archived_binary_runs_without_nss_modules_and_refuses_a_bad_config(machines):
    machine = machines.boot("lease-7")
    machine.receive(release_file("leasehold-*-linux-*.tar.gz"))
    machine.run(block("operating.md", "# on lease-7"))
    install_keys(machine)
    machine.run("echo 'colour = 1' >> /etc/leasehold/store.toml")
    exits_with(machine, 1, "systemctl start leasehold-store")
    wait_for(lambda: "colour" in machine.run("journalctl -u leasehold-store"), "the reason in the journal")
    assert machine.run("systemctl show --value --property ActiveState leasehold-store") == "failed", "the unit starts again"

    machine.run("sed -i /colour/d /etc/leasehold/store.toml; systemctl start leasehold-store")
    # Real NSS modules such as `myhostname` crash only static programs. This module crashes every program that loads it.
    run(
        "cc",
        "-shared",
        "-xc",
        "-",
        "-o",
        machine.root / "usr/lib/libnss_crash.so.2",
        input="__attribute__((constructor)) void crash(void) { __builtin_trap(); }",
    )
    machine.run("echo 'hosts: crash files' > /etc/nsswitch.conf; echo '127.0.0.1 named' > /etc/hosts")
    assert machine.attempt("getent hosts named").returncode > 128, "the module does not crash"
    machine.run("leasehold health named:7300")
