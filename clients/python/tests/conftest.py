"""One real cluster with a store for all tests. Each test has a resource of its own."""

import os
import signal
import subprocess
import sys
import textwrap
from contextlib import contextmanager

import pytest
from leasehold_client import Client

from servers import recipe_statements, start_primary
from testkit import Cluster, Process, temporary_directory, wait_for

PRELUDE = """\
import math, os, signal, sys, threading, time
from leasehold_client import *
resource = os.environ["RESOURCE"]
def raises(kind, work):
    try:
        work()
    except kind as error:
        return error
    raise AssertionError(f"{work} did not raise {kind}")
"""


class TestCluster(Cluster):
    def waiting(self, resource):
        return self.rows("get", resource)[0]["queue_length"]

    def wait_for_queue(self, resource, length, *programs):
        wait_for(lambda: self.waiting(resource) == length, f"a queue of {length}", *programs)

    def force_release(self, lease):
        self.run("force-release", lease.resource, "--token", lease.token, "--reason", "test")

    @contextmanager
    def frozen(self):
        for node in self.nodes:
            node.process.send_signal(signal.SIGSTOP)
        try:
            for node in self.nodes:
                os.waitpid(node.process.pid, os.WUNTRACED)
            yield
        finally:
            for node in self.nodes:
                node.process.send_signal(signal.SIGCONT)


class Program(Process):
    """A Python program. It reports its steps with `print`, and waits for the test with `input`."""

    def expect(self, line):
        wait_for(lambda: line in self.output().splitlines() or self.poll() is not None, repr(line), pause=0.01)
        assert line in self.output().splitlines(), self.output()

    def resume(self):
        self.stdin.write(b"\n")
        self.stdin.flush()


@pytest.fixture(scope="session", autouse=True)
def cluster():
    with temporary_directory() as directory:
        cluster = TestCluster(directory, with_store=True)
        os.environ.update(cluster.environment())
        yield cluster


@pytest.fixture
def resource(request):
    return request.node.name


@pytest.fixture
def client():
    with Client(holder="test", timeout=60) as client:
        yield client


@pytest.fixture
def directory():
    with temporary_directory() as directory:
        yield directory


@pytest.fixture
def start(directory, resource):
    """Starts a `Program` from its source, in `directory`."""

    def start(source, name="program", **variables):
        (directory / f"{name}.py").write_text(PRELUDE + textwrap.dedent(source))
        environment = os.environ | {"RESOURCE": resource} | variables
        command = [sys.executable, "-u", f"{name}.py"]
        return Program(directory, name, command, stdin=subprocess.PIPE, cwd=directory, env=environment)

    return start


@pytest.fixture(scope="module")
def server():
    with temporary_directory() as directory:
        server = start_primary(directory)
        server.sql(
            "create role app login",
            "create table accounts (id int primary key, balance int); create table visits (id int)",
            "grant all on accounts, visits to app",
            *recipe_statements(),
        )
        server.settings = {"host": str(directory), "port": server.port, "user": "app", "database": "postgres"}
        yield server


@pytest.fixture
def database(server):
    """The server, where the protected table `accounts` has only account 7, with a balance of 0."""
    server.sql("set session_replication_role = replica", "delete from visits", "delete from accounts", "insert into accounts values (7, 0)")
    return server
