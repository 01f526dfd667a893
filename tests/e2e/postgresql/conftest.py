"""Tests the fence and the store against real PostgreSQL servers. Each test has its own servers, so `pytest -n` works.

Needs PostgreSQL 15 or later, PgBouncer, and a binary with the feature `postgres`.
"""

import pytest

from servers import Server, add_standby, give_to_postgres, start_primary
from stores import bind
from testkit import LEASEHOLD, Cluster, Daemon, run, temporary_folder


@pytest.fixture(scope="session")
def template():
    """A data directory with the fence installed. Copying it is faster than `initdb`."""
    with temporary_folder() as folder:
        server = start_primary(folder)
        server.stop()
        yield server.data


@pytest.fixture
def primary(template, folder):
    give_to_postgres(folder)
    run("cp", "--archive", template, folder / "primary")
    return Server(folder, "primary").start()


@pytest.fixture
def standby(primary):
    """A synchronous standby, without which a store refuses to start."""
    return add_standby(primary, "standby")


@pytest.fixture
def cluster(folder):
    return Cluster(folder)


@pytest.fixture
def embedded(folder):
    """The address of a store with the embedded engine."""
    return bind(Daemon(folder, "embedded", "store", "").start(LEASEHOLD).address)
