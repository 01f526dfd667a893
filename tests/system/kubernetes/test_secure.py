"""The secure install of docs/kubernetes.md, as an application sees it."""

import json
import re
import shutil
from pathlib import Path

import pytest

from cluster import create, define_kinds, kubectl
from release import STALE_TOKEN, assert_fails
from testkit import Process, attempt, run, wait_for

NOT_ALLOWED = 77


def check_the_application(release):
    """Runs the guide's pod. Its identity, and those of the CronJob and the store, must allow nothing else."""
    assert release.run_block("name: reports}").split()[-1] == "done", "the pod has not written"
    reports, backup, store = map(release.identity, ["reports", "backup", "store"])
    for identity, command in [
        (reports, "acquire billing/x"),
        (reports, "data get billing/x key"),
        (reports, "cluster backup -"),
        (backup, "acquire jobs/report"),
        (backup, "cluster set claims_max 54321"),
        (backup, "data prune jobs/"),
        (store, "acquire jobs/report"),
        (store, "cluster backup -"),
    ]:
        done = attempt(*release.client(*identity, *command.split()))
        assert done.returncode == NOT_ALLOWED, f"{command}: {done.stderr}"
    forged = attempt(*release.client(*reports, "data", "put", "jobs/report", "status", "forged", f"--token={1 << 62}"))
    assert forged.returncode == STALE_TOKEN, forged.stderr
    [pod] = release.get("pods", "store").values()
    assert "leasehold-operator" not in json.dumps(pod["spec"]["volumes"]), "the store has the certificate of an admin"
    findings = {it["reason"] for it in json.loads(release.run("--output=json", "doctor"))["findings"]}
    assert not findings & {"NO_TLS", "NO_ACCESS_RULES", "NO_CLUSTER", "CERTIFICATE", "SERVERS_DIFFER"}, findings


def test_the_guide_gives_an_application_pod_its_own_identity(release):
    assert_fails(release.try_helm("install", "--set=init=true,secure=true", plain_text=False), "needs the Secret", "leasehold certs")
    notes = release.install_securely()
    assert notes.count("WARNING") == 1 and "WARNING: init=true" in notes, notes
    check_the_application(release)


def test_the_chart_names_a_missing_secret_or_rule_of_the_store(release):
    release.create_secrets()
    install = lambda *options: release.try_helm("install", "--dry-run=server", "--set=init=true,secure=true", *options, plain_text=False)
    kubectl("delete", "secret", "leasehold-store")
    release.shell(re.search("leasehold certs .*", assert_fails(install(), "needs the Secret leasehold-store"))[0])
    assert install().returncode == 0
    kubectl("create", "secret", "generic", "own", "--from-literal=access.toml=# no rules")
    rule = assert_fails(install("--set=accessSecret=own"), "permission `store`").partition("[[rule]]")[2]
    kubectl("create", "secret", "generic", "mended", f"--from-literal=access.toml=[[rule]]{rule}")
    assert install("--set=accessSecret=mended").returncode == 0
    assert_fails(install("--set=prune.prefixes={a/}"), "--set prune=null")
    assert install("--set=prune=null,grantKeysSecret=null").returncode == 0


@pytest.mark.long
def test_an_application_is_added_without_a_restart(release):
    release.install_securely()
    pods = release.uids() | release.uids("pods", "store")
    release.run_block("--client billing")
    for client, resource in ("billing", "orders/1"), ("reports", "jobs/1"):
        command = release.client(*release.identity(client))
        release.wait(
            lambda: attempt(*command, "lock", resource, "--", *command, "data", "put", resource, "a", "b").returncode == 0, f"the rule of {client}"
        )
    assert release.uids() | release.uids("pods", "store") == pods, "a pod was restarted"


def issue_certificates(directory):
    """A stand-in for cert-manager. It creates the Secret of each Certificate from the fields that the chart sets."""
    specs = lambda kind: {it["metadata"]["name"]: it["spec"] for it in json.loads(kubectl("get", kind, "--output=json"))["items"]}
    issuers, usages = specs("issuers"), {"server auth": "serverAuth", "client auth": "clientAuth"}
    for spec in sorted(specs("certificates").values(), key=lambda it: "isCA" not in it):
        name, issuer = spec["secretName"], issuers[spec["issuerRef"]["name"]]
        ca = name if "selfSigned" in issuer else issuer["ca"]["secretName"]
        extensions = {
            "basicConstraints": f"critical,CA:{str(spec.get('isCA', False)).upper()}",
            "subjectAltName": ",".join(f"DNS:{host}" for host in spec.get("dnsNames", [])),
            "extendedKeyUsage": ",".join(usages[it] for it in spec.get("usages", []) if it in usages),
        }
        command = f"openssl req -x509 -noenc -newkey ec -pkeyopt ec_paramgen_curve:P-256 -keyout {name}.key -out {name}.crt".split()
        command += [] if ca == name else ["-CA", f"{ca}.crt", "-CAkey", f"{ca}.key"]
        command += [word for key, value in extensions.items() if value for word in ("-addext", f"{key}={value}")]
        run(*command, "-config", "/dev/null", "-subj", f"/CN={spec['commonName']}", cwd=directory)
        files = {"tls.crt": f"{name}.crt", "tls.key": f"{name}.key", "ca.crt": f"{ca}.crt"}
        data = {key: (directory / file).read_text() for key, file in files.items()}
        create({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "stringData": data})


@pytest.mark.long
def test_the_certificates_that_the_chart_asks_of_cert_manager_secure_a_cluster(release):
    define_kinds("cert-manager.io", "Certificate", "Issuer")
    install = Process(release.directory, "install", ["bash", "-ec", release.block("certManager=true")], cwd=release.directory)
    counts = lambda: [len(kubectl("get", kind, "--output=name").split()) for kind in ("certificates", "issuers")]
    wait_for(lambda: counts() == [8, 3], "the Certificates and their Issuers", install)
    issue_certificates(release.directory)
    release.wait_until_healthy()
    check_the_application(release)
    assert_fails(attempt(*release.client(release.identity()[0], *release.identity("peer")[1:], "--timeout=3s", "status")))
    assert (release.directory / "peer-ca.crt").read_text() != (release.directory / "operator-ca.crt").read_text(), "the peers have no CA of their own"


def start_long_running_application(release):
    """The guide's pod with another program, which appends its token to a log until it loses its lease."""
    work = b'#!/bin/busybox sh\nwhile leasehold data append jobs/report log "$LEASEHOLD_TOKEN "; do busybox sleep 0.5; done; exit 1'
    release.kubernetes.add_image("reports:1", {"usr/bin/leasehold": Path(shutil.which("leasehold")).read_bytes(), "app/work": work})
    pod = release.block("name: reports}").partition("kubectl wait")[0].replace("leasehold:local", "reports:1")
    release.shell(pod.replace("--, leasehold, data, put, jobs/report, status, done", "--ttl=10s, --wait=10m, --, /app/work"))


@pytest.mark.long
def test_a_secure_cluster_is_restored_after_it_has_lost_all_volumes_under_a_running_application(release):
    release.install_securely()
    start_long_running_application(release)
    log = lambda: [int(token) for token in release.attempt("data", "get", "jobs/report", "log").stdout.split()]
    saved = release.wait(log, "the first write of the application")
    release.run_block("backup.existingClaim")
    # This holder is paused during the loss, and its lease is not in the backup.
    reports = release.client(*release.identity("reports"))
    lease = json.loads(run(*reports, "acquire", "jobs/paused", "--ttl=1h", "--output=json"))
    write = [
        *reports,
        "data",
        "put",
        "jobs/paused",
        "key",
        "late",
        *(f"--{key.replace('_', '-')}={lease[key]}" for key in ("token", "proof", "cluster_id")),
    ]
    run(*write)

    release.lose_volumes(0, 1, 2, "store-0")
    late_writer = Process(release.directory, "late", ["bash", "-c", 'until "$@" --timeout=2s; do sleep 0.5; done', "bash", *write])
    release.wait_for_status("do not belong to a cluster")
    release.run_block("image: busybox")
    release.shell(release.block("cluster restore").replace("2m", "11s"))
    release.run_block("data restore")
    release.wait_until_healthy()

    tokens = release.wait(lambda: (tokens := log()) and tokens[-1] > lease["token"] and tokens, "a write under a new lease")
    assert tokens[: len(saved)] == saved and tokens == sorted(tokens), f"the log was {saved}, and is {tokens}"
    assert_fails(attempt(*write, "--output=json"), "WRONG_CLUSTER")
    assert attempt(*write[:-1]).returncode == STALE_TOKEN
    assert late_writer.poll() is None and not release.attempt("data", "get", "jobs/paused", "key").stdout, "a late write was accepted"
