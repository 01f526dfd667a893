"""Nodes and stores accept the tokens of a real OIDC server."""

import pytest

from glewlwyd import Glewlwyd
from issuer import encode
from shared_cluster import OK, SharedCluster, findings, outcome
from testkit import wait_for

JOB = "apps/billing/job"


@pytest.fixture
def server(directory):
    return Glewlwyd(directory, "RS256")


@pytest.fixture
def cluster(directory, server):
    cluster = SharedCluster(directory, server.section())
    cluster.wait_until_accepted(server.token())
    return cluster


def test_a_user_reaches_only_the_prefix_of_her_group_and_only_with_a_token_for_leasehold(server, cluster):
    ann = cluster.member(server.token())
    ann.run("lock", JOB, "--", ann.binary, "data", "put", JOB, "key", "value")
    assert ann.run("data", "get", JOB, "key").strip() == "value"
    assert "jwt:corp:" in cluster.run("--output=json", "history", JOB)
    assert {outcome(ann.try_acquire("apps/search/job")), *ann.reads("apps/search/job")} == {"NOT_ALLOWED"}
    unsigned = ".".join([encode(b'{"alg":"none"}'), ann.token.split(".")[1], ""])
    for token in server.token("other"), unsigned:
        assert cluster.member(token).reads() == {"NOT_AUTHENTICATED"}


def test_a_holder_keeps_its_lease_through_a_key_rotation(server, cluster):
    ann = cluster.member(server.token())
    lease = ann.acquire(JOB)
    server.rotate_key("ES256")
    cluster.wait_until_accepted(server.token())
    cluster.wait_until(ann.token, "BEARER_UNVERIFIED")
    assert ann.renews(lease) and cluster.member(server.token()).write(lease) == OK


def test_an_outage_ends_no_lease_even_across_a_restart(server, cluster):
    ann = cluster.member(server.token())
    lease = ann.acquire(JOB)
    server.process.stop()
    cluster.restart()
    wait_for(lambda: len(findings(cluster, "ISSUER_KEYS")) == 2, "a finding for the node and the store", timeout=60)
    assert ann.renews(lease) and ann.write(lease) == OK
    server.start()
    wait_for(lambda: not findings(cluster, "ISSUER_KEYS"), "the end of the findings", timeout=60)
    assert cluster.member(server.token()).write(lease) == OK
