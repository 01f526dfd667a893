"""Starts the units with a data disk in /etc/fstab. A script stands in for the binary, so these tests need no release."""

import shutil

import pytest

from machines import network
from testkit import ROOT, wait_for

STATE_DIRECTORIES = {"leasehold-server": "leasehold", "leasehold-store": "leasehold-store", "leasehold-backup": "leasehold-backup"}
UNITS = " ".join(STATE_DIRECTORIES)
FILES = {
    "usr/bin/leasehold": '#!/bin/sh -e\ntouch "$STATE_DIRECTORY/data"\nsystemd-notify --ready\nexec sleep inf\n',
    "usr/libexec/leasehold-backup": '#!/bin/sh -e\ntouch "$1/data"\n',
    "etc/systemd/system/leasehold-.service.d/notify.conf": "[Service]\nNotifyAccess=all\n",
    "etc/leasehold/store.env": "",
    "etc/leasehold/backup.env": "",
    # A container has no devices, so this unit plays the device. It waits for /run/device, which says whether the disk has appeared.
    "etc/systemd/system/device.service": (
        "[Unit]\nDefaultDependencies=no\n[Service]\nType=oneshot\nRemainAfterExit=yes\n"
        "ExecStart=sh -c 'until [ -s /run/device ]; do sleep 0.05; done; grep appeared /run/device'\n"
    ),
}
ONE_DISK = ["/var/lib/private"]
A_DISK_FOR_EACH_UNIT = [f"/var/lib/private/{name}" for name in STATE_DIRECTORIES.values()]
layouts = pytest.mark.parametrize("mount_points", [ONE_DISK, A_DISK_FOR_EACH_UNIT], ids=["one disk", "a disk for each unit"])


@pytest.fixture
def machine():
    with network() as machines:
        machine = machines.boot("lease-1")
        shutil.copytree(ROOT / "deploy/systemd", machine.root / "etc/systemd/system", dirs_exist_ok=True)
        for name, text in FILES.items():
            (machine.root / name).parent.mkdir(parents=True, exist_ok=True)
            (machine.root / name).write_text(text)
        # `boot` hides all generators.
        shutil.copy("/usr/lib/systemd/system-generators/systemd-fstab-generator", machine.root / "usr/lib/systemd/system-generators")
        machine.run("chmod +x /usr/bin/leasehold /usr/libexec/leasehold-backup; groupadd -rf leasehold; rm -rf /var/lib/private")
        yield machine


def add_disks(machine, mount_points, options="nofail"):
    """Lists empty disks in /etc/fstab. Like a new file system, each one has the mode 0755."""
    lines = (f"disk {path} tmpfs mode=755,x-systemd.requires=device.service,{options}\n" for path in mount_points)
    (machine.root / "etc/fstab").write_text("".join(lines))
    machine.run("systemctl daemon-reload")


def written(machine):
    """The file system of each file that the units have written."""
    return machine.run("find /var/lib/private /var/lib/leasehold* -name data -exec findmnt -no SOURCE --target {} ';' || true").split()


def test_the_units_start_without_a_disk(machine):
    add_disks(machine, [])
    machine.run(f"systemctl start {UNITS}")
    assert written(machine) == ["machine"] * 3


@pytest.mark.parametrize("unit", STATE_DIRECTORIES)
def test_a_unit_starts_on_a_new_disk_that_was_mounted_by_hand(machine, unit):
    add_disks(machine, [])
    # The second disk replaces the first one without a reboot.
    for _ in range(2):
        machine.run(f"mkdir -p /var/lib/private; mount -t tmpfs -o mode=755 disk /var/lib/private; systemctl start {unit}")
        assert written(machine) == ["disk"]
        machine.run(f"systemctl stop {unit}; umount /var/lib/private")


@layouts
@pytest.mark.parametrize("options", ["defaults", "nofail"])
def test_the_units_wait_for_a_late_disk(machine, mount_points, options):
    add_disks(machine, mount_points, options)
    machine.run(f"systemctl start --no-block {UNITS}")
    wait_for(lambda: written(machine) or machine.attempt("systemctl is-active device").stdout == "activating\n", "the wait for the disk")
    assert written(machine) == []
    machine.run(f"echo appeared > /run/device; systemctl start {UNITS}")
    assert written(machine) == ["disk"] * 3


@layouts
def test_no_unit_starts_while_its_disk_is_missing(machine, mount_points):
    add_disks(machine, mount_points)
    machine.run("echo missing > /run/device")
    for unit in STATE_DIRECTORIES:
        assert "A dependency job" in machine.attempt(f"systemctl start {unit}").stderr, unit
    assert written(machine) == []
    machine.run(f"echo appeared > /run/device; systemctl reset-failed; systemctl start {UNITS}")
    assert written(machine) == ["disk"] * 3


def test_a_missing_disk_of_one_unit_does_not_stop_the_others(machine):
    add_disks(machine, ["/var/lib/private/leasehold-backup"])
    machine.run("echo missing > /run/device; systemctl start leasehold-server leasehold-store")


@pytest.mark.parametrize("device", ["appeared", "missing"])
def test_no_unit_starts_with_a_disk_in_place_of_the_link_to_its_state_directory(machine, device):
    add_disks(machine, [f"/var/lib/{name}" for name in STATE_DIRECTORIES.values()])
    machine.run(f"echo {device} > /run/device")
    for unit in STATE_DIRECTORIES:
        assert machine.attempt(f"systemctl start {unit}").returncode, unit
    assert written(machine) == []
