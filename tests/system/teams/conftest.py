"""Tests a cluster that several teams share. Each test has its own servers, so `pytest -n` works."""

import sys

import pytest

from issuer import MockIssuer
from shared_cluster import SharedCluster
from testkit import ROOT

# For the conformance suite's drivers, and the PostgreSQL servers.
sys.path += [str(ROOT / "tests/conformance"), str(ROOT / "tests/system/postgresql")]


@pytest.fixture
def issuer(directory):
    issuer = MockIssuer(directory)
    yield issuer
    issuer.stop()


@pytest.fixture
def cluster(directory, issuer):
    """A node and a store that accept the issuer's tokens. In the end, no log may contain a token."""
    cluster = SharedCluster(directory, issuer.section())
    cluster.wait_until_accepted(issuer.token())
    yield cluster
    logs = "".join(log.read_text() for log in directory.glob("*.log"))
    assert "loaded the keys of an issuer" in logs
    assert [part for token in issuer.issued for part in token.split(".")[1:] if part and part in logs] == []


@pytest.fixture(autouse=True)
def without_proxy(monkeypatch):
    """The servers must not inherit the user's proxy, because their issuers are on loopback."""
    for name in "https_proxy", "http_proxy", "all_proxy", "no_proxy":
        monkeypatch.delenv(name, raising=False)
        monkeypatch.delenv(name.upper(), raising=False)
