"""The pytest plugin. It starts nothing, and changes no variable, until a test asks for the fixture."""

from collections.abc import Generator, Iterator

import pytest

from .._connection import Connection
from . import Cluster

# Set at import time instead of in a hook, because other plugins import the application in their earliest hooks.
Connection.defers_errors = True


@pytest.hookimpl(hookwrapper=True)
def pytest_runtest_call() -> Generator[None, object, None]:
    """Within a test, a client reports bad settings immediately, as it does without pytest."""
    Connection.defers_errors = False
    yield
    Connection.defers_errors = True


@pytest.fixture
def leasehold() -> Iterator[Cluster]:
    """A new Leasehold cluster and store, which the application's clients use. See `leasehold_client.testing`."""
    with Cluster() as cluster:
        yield cluster
