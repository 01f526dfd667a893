"""Tests the fence and the store against real PostgreSQL servers. Each test has its own servers, so `pytest -n` works.

Needs PostgreSQL 15 or later, and PgBouncer.
"""

import pytest

from servers import Server, add_standby, chown_to_postgres, recipe_statements, start_primary
from stores import Leases, start_embedded
from testkit import run, temporary_directory


@pytest.fixture(scope="session")
def template():
    """A data directory with the fence installed. Copying it is faster than `initdb`."""
    with temporary_directory() as directory:
        server = start_primary(directory)
        server.stop()
        yield server.data


@pytest.fixture
def primary(template, directory):
    chown_to_postgres(directory)
    run("cp", "--archive", template, directory / "primary")
    return Server(directory, "primary").start()


@pytest.fixture
def standby(primary):
    """A synchronous standby, without which a store refuses to start."""
    return add_standby(primary, "standby")


@pytest.fixture
def cluster(directory):
    return Leases(directory)


@pytest.fixture
def embedded(cluster):
    """The address of a store with the embedded engine."""
    return start_embedded(cluster).address


@pytest.fixture
def accounts(primary):
    """The role `app` and its protected table, as in docs/postgresql.md."""
    primary.sql("create role app login", "create table accounts (id text primary key, balance bigint)", "grant all on accounts to app")
    primary.sql(*recipe_statements())
