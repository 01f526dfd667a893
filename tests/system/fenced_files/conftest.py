"""Fixtures for both recipes. Each test module defines its `recipe`."""

import functools

import pytest

from schedules import Host, Schedule
from testkit import Cluster


@pytest.fixture(scope="module")
def cluster(module_directory):
    return Cluster(module_directory)


@pytest.fixture(scope="module")
def hosts(module_directory, recipe):
    """The hosts start after `recipe`, because they inherit the environment variables for its storage."""
    return [Host(module_directory, minutes) for minutes in (-4, 4, 0, -2, 2)]


@pytest.fixture
def new_schedule(hosts, recipe):
    yield functools.partial(Schedule, hosts, recipe)
    # A violation can leave calls paused, and the next test needs their hosts.
    for host in hosts:
        if host.call:
            host.call.resume()
