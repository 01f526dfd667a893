"""Options and fixtures for all pytest suites. LEASEHOLD_BINARY selects the binary under test, as it does for the scripts."""

import os
import random
import signal
from unittest import mock

import pytest

from testkit import LEASEHOLD, ROOT, recent_logs, temporary_directory


def pytest_addoption(parser):
    parser.addoption("--long", action="store_true", help="also run the tests marked `long`, and more cases of the others")


def pytest_configure():
    os.environ["PATH"] = ":".join([*(f"{ROOT}/target/{tool}/bin" for tool in ("python", "tools", "go")), os.environ["PATH"]])
    # Handle these like Ctrl-C, so that the fixtures clean up. In a background job, children would otherwise inherit an ignored SIGINT.
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        signal.signal(number, signal.default_int_handler)


def pytest_report_header():
    return f"LEASEHOLD_BINARY: {LEASEHOLD}"


def pytest_collection_modifyitems(config, items):
    if not config.getoption("long"):
        config.hook.pytest_deselected(items=[item for item in items if item.get_closest_marker("long")])
        items[:] = [item for item in items if not item.get_closest_marker("long")]


def pytest_runtest_makereport(item, call):
    if call.excinfo:
        item.add_report_section(call.when, "process logs", recent_logs())


@pytest.fixture(scope="session")
def long(pytestconfig):
    return pytestconfig.getoption("long")


@pytest.fixture
def seed(long):
    """The seed of a generated test. It is fixed, so that the gate fails only for a change. With --long, it is new."""
    seed = random.SystemRandom().randrange(10**9) if long else 1
    print(f"seed {seed}")
    return seed


@pytest.fixture
def directory():
    """A temporary directory. The test's processes are stopped before it is deleted."""
    with temporary_directory() as directory:
        yield directory


@pytest.fixture(scope="module")
def module_directory():
    """A temporary directory for module-scoped fixtures. Their changes to `os.environ` are undone with it."""
    with temporary_directory() as directory, mock.patch.dict(os.environ):
        yield directory
