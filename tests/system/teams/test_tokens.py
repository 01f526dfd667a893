"""Nodes and stores verify the tokens of an issuer, and follow its keys."""

import time

import pytest

from issuer import AUDIENCE, DISCOVERY, JWKS, Key, MockIssuer, Proxy
from shared_cluster import LEASES, OK, SharedCluster, findings, outcome, replace_file
from testkit import wait_for

JOB = "apps/billing/job"


def test_a_valid_token_acquires_and_writes_only_under_its_prefix(cluster, issuer):
    foreign = cluster.member(issuer.token("search")).acquire("apps/search/job")
    by_group = issuer.token(sub="ann", groups=["staff", "team-billing"])
    for number, token in enumerate([*(issuer.token(key=key) for key in issuer.keys), by_group]):
        member = cluster.member(token)
        assert member.write(member.acquire(f"{JOB}-{number}")) == OK
        for resource in "apps/search/other", "apps/billing-2/job", "apps/billing", "job":
            assert {outcome(member.try_acquire(resource)), *member.reads(resource)} == {"NOT_ALLOWED"}, resource
        assert member.write(foreign) == "NOT_ALLOWED"
        member.run("lock", JOB, "--", member.binary, "data", "put", JOB, "key", f"value-{number}")
        assert member.run("data", "get", JOB, "key").strip() == f"value-{number}"
    assert cluster.member(issuer.token(sub="bob", groups=["staff"])).reads() == {"NOT_ALLOWED"}


def test_expired_foreign_unsigned_and_long_lived_tokens_are_refused(cluster, issuer):
    lease = cluster.member(issuer.token()).acquire(JOB)
    cases = {
        "expired": (issuer.token(lifetime=-5), "BEARER_EXPIRED", "expired"),
        "unknown key": (issuer.token(key=Key()), "BEARER_UNVERIFIED", "key"),
        "forged ES256": (issuer.token(key=Key("ES256", issuer.keys[0].id)), "NOT_AUTHENTICATED", "signature"),
        "forged RS256": (issuer.token(key=Key("RS256", issuer.keys[1].id)), "NOT_AUTHENTICATED", "signature"),
        "other issuer": (issuer.token(iss=f"{issuer.url}/other"), "NOT_AUTHENTICATED", "issuer"),
        "other audience": (issuer.token(aud="other"), "NOT_AUTHENTICATED", "aud"),
        "unsigned": (issuer.token(is_signed=False), "NOT_AUTHENTICATED", "token"),
        "long-lived": (issuer.token(lifetime=25 * 3600), "NOT_AUTHENTICATED", "24"),
    }
    for name, (token, reason, word) in cases.items():
        member = cluster.member(token)
        assert {outcome(member.try_acquire(f"{JOB}-2")), member.write(lease), *member.reads()} == {reason}, name
        for command in ["acquire", f"{JOB}-2"], ["data", "list", JOB]:
            # On a busy machine, the timeout can end the first attempt too.
            refused = wait_for(lambda: word in (it := member.attempt(*command, "--timeout=2s")).stderr and it, f"the cause for {name}")
            assert refused.returncode == (77 if reason == "NOT_AUTHENTICATED" else 69), (name, refused)
            assert token not in refused.stderr and "firewall" not in refused.stderr, (name, refused)


@pytest.mark.parametrize("over", ["library", "session", "unary", "http"])
def test_bench_presents_the_token_over_each_transport(directory, issuer, over):
    cluster = SharedCluster(directory, issuer.section() + '[[rule]]\nprincipals = ["jwt:corp:*"]\nresources = ["bench/"]\nmay = ["hold"]\n')
    cluster.wait_until_accepted(issuer.token())
    rows = cluster.member(issuer.token()).rows("bench", "pair", "--over", over, "--clients=1", "--warmup=0s", "--duration=1s", "--timeout=1m")
    assert {row["outcome"] for row in rows} == {"ok"}


def test_a_token_is_refused_in_plain_text(directory, issuer):
    cluster = SharedCluster(directory, issuer.section(), tls="plain_text = true")
    member = cluster.member(issuer.token())
    cluster.wait_until_accepted(member.token)
    member.tls = None
    assert member.reads() == {"NOT_AUTHENTICATED"}
    member.variables = lambda: {"ENDPOINTS": cluster.endpoints[0], "STORE": cluster.store, "BEARER_FILE": str(member.file)}
    for command in ["acquire", JOB], ["data", "list", JOB]:
        refused = member.attempt(*command)
        assert refused.returncode == 2 and "--bearer-file needs --ca" in refused.stderr, refused


def test_an_expired_token_only_renews_and_cancels_by_request_id(cluster, issuer):
    lease, expired = cluster.member(issuer.token()).acquire(JOB), cluster.member(issuer.token(lifetime=-5))
    assert expired.renews(lease)
    renewal = expired.call(f"{LEASES}/Renew", tokens=[lease["token"]])
    assert outcome(renewal.get("results", [{}])[0].get("refused", renewal)) == "BEARER_EXPIRED"
    assert outcome(expired.call(f"{LEASES}/Release", resource=JOB, token=lease["token"])) == "BEARER_EXPIRED"
    assert {outcome(expired.try_acquire(f"{JOB}-2")), expired.write(lease), *expired.reads()} == {"BEARER_EXPIRED"}
    assert [outcome(message["error"]) for message in expired.watch("apps/billing/")] == ["BEARER_EXPIRED"]
    assert expired.call(f"{LEASES}/Cancel", requestId=lease["requestId"], workStopped=True)["wasLive"]
    cluster.member(issuer.token()).acquire(JOB)


def test_an_open_watch_ends_when_its_token_expires(cluster, issuer):
    watch = lambda: cluster.member(issuer.token(lifetime=3)).watch("apps/billing/")
    messages = wait_for(lambda: (seen := watch())[1:] and seen, "a watch that opens before its token expires", timeout=30)
    assert "error" not in messages[0] and outcome(messages[-1]["error"]) == "BEARER_EXPIRED"


def test_a_new_key_is_accepted_and_a_dropped_key_is_refused_without_a_restart(cluster, issuer):
    old, kept = cluster.member(issuer.token()), cluster.member(issuer.token(key=issuer.keys[1]))
    lease = old.acquire(JOB)
    assert old.write(lease) == OK
    issuer.keys[0] = Key("RS256")
    cluster.wait_until_accepted(issuer.token())
    cluster.wait_until(old.token, "BEARER_UNVERIFIED")
    assert kept.reads() == {OK} and old.renews(lease)


def test_a_flood_of_unknown_key_ids_causes_one_fetch_in_ten_seconds(cluster, issuer):
    member, began = cluster.member(issuer.token()), time.monotonic()
    issuer.requests.clear()

    def flood():
        member.use(issuer.token(key=Key()))
        assert outcome(member.try_acquire(JOB)) == "BEARER_UNVERIFIED"
        return issuer.requests.count(JWKS) >= 2 and len(issuer.issued) > 50

    wait_for(flood, "a second fetch")
    # A slow machine only raises this bound.
    assert issuer.requests.count(JWKS) <= 1 + (time.monotonic() - began) / 10


def test_an_outage_of_the_issuer_ends_no_lease_even_across_a_restart(cluster, issuer):
    member = cluster.member(issuer.token())
    lease = member.acquire(JOB)
    assert findings(cluster, "ISSUER_KEYS") == []
    issuer.stop()
    issuer.keys.append(Key())
    unfetched = cluster.member(issuer.token(key=issuer.keys[-1]))
    for step in lambda: None, cluster.restart:
        step()
        assert unfetched.reads() == {"BEARER_UNVERIFIED"}
        wait_for(lambda: len(findings(cluster, "ISSUER_KEYS")) == 2, "a finding for the node and the store", timeout=60)
        assert "cannot fetch the keys of the issuer corp" in " ".join(cluster.attempt("status").stdout.split())
        assert member.renews(lease) and unfetched.renews(lease) and cluster.member(issuer.token(lifetime=-5)).renews(lease)
        assert cluster.member(issuer.token()).write(lease) == OK
    issuer.start()
    cluster.wait_until_accepted(unfetched.token)
    assert unfetched.write(lease) == OK and findings(cluster, "ISSUER_KEYS") == []


@pytest.mark.parametrize("fault", ["redirect", "http", "other-issuer"])
def test_a_discovery_document_cannot_lead_elsewhere(directory, issuer, fault):
    other = MockIssuer(directory, has_tls=fault != "http")
    other.keys = issuer.keys
    if fault == "redirect":
        issuer.redirects[DISCOVERY] = other.url + DISCOVERY
    else:
        issuer.discovery = {"jwks_uri": other.url + JWKS} | ({"issuer": other.url} if fault == "other-issuer" else {})
    cluster = SharedCluster(directory, issuer.section())
    wait_for(lambda: len(findings(cluster, "ISSUER_KEYS")) == 2, "a finding for the node and the store", timeout=60)
    assert {"redirect": "302", "http": "https", "other-issuer": "calls itself"}[fault] in str(findings(cluster, "ISSUER_KEYS")[0])
    assert cluster.member(issuer.token()).reads() == {"BEARER_UNVERIFIED"}
    assert OK not in cluster.member(issuer.token(iss=other.url)).reads()
    assert set(issuer.requests) == {DISCOVERY} and other.requests == []
    other.stop()


def test_the_keys_are_fetched_through_the_https_proxy(directory, issuer, monkeypatch):
    proxy = Proxy(issuer)
    monkeypatch.setenv("HTTPS_PROXY", proxy.url)
    SharedCluster(directory, issuer.section()).wait_until_accepted(issuer.token())
    assert proxy.targets == [f"127.0.0.1:{issuer.port}"] * len(issuer.requests)
    proxy.server.shutdown()


def test_a_jwks_file_is_reloaded(directory, issuer):
    file, old = directory / "jwks.json", issuer.token()
    file.write_text(issuer.jwks())
    cluster = SharedCluster(directory, f'[[issuer]]\nname = "corp"\naudience = "{AUDIENCE}"\nkeys = "{file}"\nissuer = "{issuer.url}"\n')
    cluster.wait_until_accepted(old)
    issuer.keys = [Key()]
    replace_file(file, issuer.jwks())
    cluster.wait_until_accepted(issuer.token())
    cluster.wait_until(old, "BEARER_UNVERIFIED")
    assert issuer.requests == []


def test_removing_an_issuer_shuts_its_clients_out(cluster, issuer):
    member = cluster.member(issuer.token())
    lease = member.acquire(JOB)
    assert member.write(lease) == OK
    cluster.set_access("")
    cluster.wait_until(member.token, "NOT_AUTHENTICATED")
    assert member.write(lease) == "NOT_AUTHENTICATED" and not member.renews(lease)


def test_the_service_accounts_of_a_namespace_have_one_share_of_the_claims(cluster, issuer):
    cluster.run("cluster", "set", "claims_max", "32")
    member, outcomes = cluster.member(issuer.token()), []
    for number in range(32):
        member.use(issuer.token(sub=f"system:serviceaccount:billing:account-{number}"))
        outcomes.append(outcome(member.try_acquire(f"{JOB}-{number}")))
    assert outcomes == [OK] * 16 + ["TOO_MANY_CLAIMS"] * 16
    cluster.member(issuer.token("search")).acquire("apps/search/job")


def test_a_busy_team_does_not_displace_the_history_of_another(directory, issuer):
    cluster = SharedCluster(directory, issuer.section(), limits="history_records_max = 20")
    cluster.wait_until_accepted(issuer.token())

    def end_leases_and_write_late(team, leases, writes):
        member = cluster.member(issuer.token(team))
        for _ in range(leases):
            lease = member.acquire(f"apps/{team}/job")
            assert outcome(member.call(f"{LEASES}/Release", resource=lease["resource"], token=lease["token"])) == OK
        for number in range(writes):
            assert member.write(lease | {"token": number + 1}) == "BELOW_FLOOR"

    end_leases_and_write_late("billing", 3, 2)
    (before,) = cluster.rows("history", JOB)
    end_leases_and_write_late("search", 30, 1_010)
    (quiet,), (busy,) = (cluster.rows("history", f"apps/{team}/job", "--limit=100") for team in ("billing", "search"))
    assert [(len(it["claims"]), len(it["refusals"])) for it in (quiet, busy)] == [(3, 2), (17, 998)]
    assert quiet["since_ms"] <= before["claims"][0]["since_ms"] < busy["since_ms"]
    assert quiet["refusals_since_ms"] < before["refusals"][0]["time_ms"] < busy["refusals_since_ms"]
