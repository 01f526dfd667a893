"""Tests `leasehold ui` in headless Chromium. Needs root, iproute2, and Debian's packages chromium and chromium-driver."""

import ctypes
from contextlib import closing

import pytest

from browser import Browser
from testkit import run
from ui_cluster import SecureCluster

CLONE_NEWNET = 0x4000_0000


@pytest.fixture(scope="module", autouse=True)
def private_network():
    """A network namespace with only loopback, because some tests must listen on 0.0.0.0."""
    libc = ctypes.CDLL(None)
    with open("/proc/thread-self/ns/net") as original:
        assert libc.unshare(CLONE_NEWNET) == 0, "cannot create a network namespace; run this as root"
        run("ip", "link", "set", "lo", "up")
        yield
        assert libc.setns(original.fileno(), CLONE_NEWNET) == 0


@pytest.fixture(scope="module")
def chromium(module_directory):
    with closing(Browser(module_directory)) as browser:
        yield browser


@pytest.fixture
def browser(chromium):
    """The shared Chromium. An uncaught JavaScript exception fails the test."""
    chromium.console()
    yield chromium
    chromium.command("/url", url="about:blank")
    uncaught = [line for line in chromium.console() if "Uncaught" in line]
    chromium.reset()
    assert not uncaught


@pytest.fixture(scope="module")
def cluster(module_directory):
    return SecureCluster(module_directory)


@pytest.fixture(scope="module")
def ui(cluster):
    """A web UI with the operator's permissions."""
    return cluster.start_ui()
