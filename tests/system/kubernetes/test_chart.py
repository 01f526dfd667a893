"""The tests that follow docs/kubernetes.md, and those with faults."""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import time
from contextlib import suppress
from pathlib import Path
from urllib.parse import quote
from urllib.request import urlopen

import pytest

from cluster import IP, define_kinds, kubectl
from release import CHART, STALE_TOKEN, ContendedLease, assert_fails
from testkit import ROOT, TIMEOUT, Failure, Process, attempt, refuses_a_late_write, release_file, run, wait_for

BAD_VALUES = {
    "replicaCount=5": "Use one of these: accessSecret,",
    "nodes.replica=5": "nodes.replicas",
    **{f"nodes.replicas={number}": "must be 3 or 5" for number in (0, 1, 2, 4, 7)},
    "nodes.replicas=three": "must be a number",
    "nodes=3": "must be a map",
    "init=yes": "must be true or false",
    "gracePeriod=120": "a duration with a unit",
    "image.tag=2": "--set-string",
    "image.tag=": "Set both",
    "nodes.settings.DATA_DIR=/tmp": "lower case",
    "nodes.volume.size=10GB": "such as 500Mi",
    "store.replicas=2": "set store.postgres.urlSecret",
    "store.replicas=0": "set store.enabled=false",
    "store.postgres.caSecret=ca": "Set both",
    "backup.keep=0": "at least 1",
    "grantKeysSecret=keys": "--set grantKeysSecret=null",
    "tls.storeSecret=store": "Set secure=true",
    "accessSecret=c,tls.serverSecret=a,tls.clientSecret=b": "needs tls.storeSecret",
    "applications.store={a/},secure=true": "Choose a name",
    "tls.serverSecret=server": "Set both",
    "tls.backupSecret=backup": "Set secure=true",
    "certManager=true": "Set secure=true",
    "applications.a={a/}": "Set secure=true",
    "applications.a=a/,secure=true": "a list of prefixes",
    "applications.operator={a/},secure=true": "Choose a name",
    "applications.A={a/},secure=true": "Choose a name",
    "applications.a={a/},secure=true,accessSecret=own": "Move the rule to your file",
    "nodes.settings.data_dir=/tmp": "Remove it",
    "nodes.settings.metrics.tls=true": "Remove it",
    "nodes.settings.metrics=off": "must be a section",
    "nodes.settings.tls=true,tls.serverSecret=a,tls.clientSecret=b": "must be a section",
    "monitoring.rules=alerts.yml": "--set-file",
}


def test_an_invalid_chart_value_fails_with_a_suggested_fix(release):
    run("helm", "lint", "--strict", CHART, "--set=init=true,plainText=true")
    for value, remedy in BAD_VALUES.items():
        assert_fails(release.try_helm("template", f"--set={value}"), value.partition("=")[0], remedy)
    for name in "a" * 33, "1st", "a.b":
        assert_fails(attempt("helm", "template", name, CHART), "Choose another name")
    (release.directory / "values.yaml").write_text("nodes: {settings: {monitored_prefixes: [a/, b/], cluster: {claims_max: 5000000}}}")
    rendered = release.helm("template", "--set=store.enabled=false", "--values", release.directory / "values.yaml")
    variables = re.findall(r"name: (LEASEHOLD__\w+)\n +value: (.*)", rendered.replace("$(POD)", "pod").replace('"/data"', f'"{release.directory}"'))
    config = run("leasehold", "server", "--check", env=os.environ | {name: json.loads(value) for name, value in variables})
    assert "claims_max = 5000000" in config and '"b/"' in config, config


def test_the_released_chart_and_image_refuse_a_late_write(release):
    run("sh", "-c", 'gunzip < "$0" | ctr --namespace=k8s.io images import -', release_file("leasehold-image-*"))
    shutil.copy(release_file("leasehold-[0-9]*.tgz"), release.directory)
    release.shell(release.block("helm install", "install.md"))
    release.wait_until_healthy()
    refuses_a_late_write(lambda script: run("bash", "-c", 'leasehold() { kubectl exec leasehold-0 -- leasehold "$@"; }\n' + script))


def test_the_helm_notes_warn_about_missing_protections_and_backups(release):
    tls, everybody = "tls.serverSecret=a,tls.clientSecret=b", "every pod that can connect is an admin"
    notes = lambda values: release.helm("install", "--dry-run=server", f"--set=init=false,{values}").partition("NOTES:")[2]
    everything = f"{tls},tls.peerSecret=p,accessSecret=c,tls.storeSecret=d"
    for values, words in {
        "backup.keep=1": "No backup is configured",
        "backup.existingClaim=typo": "create the PersistentVolumeClaim typo",
        "ui.enabled=false": everybody,
        "accessSecret=c": everybody,
        f"{tls},nodes.settings.tls.plain_text=true": everybody,
        f"{tls},store.settings.tls.plain_text=true": everybody,
        tls: "every pod with a client certificate is an admin",
        f"{tls},accessSecret=c,tls.storeSecret=d": "between the nodes is not encrypted",
        f"{everything},store.settings.tls.plain_text=true": "clients can connect without TLS",
        f"{everything},nodes.settings.peer_tls.plain_text=true": "the peer port accepts connections without TLS",
    }.items():
        assert words in notes(values), f"with {values}, the notes do not say {words!r}"
    assert "WARNING" not in notes(f"{everything},plainText=false"), "the notes warn in spite of all protections"


def test_the_peer_port_is_declared_as_plain_tcp_for_service_meshes(release):
    manifests = release.helm("template", "--set=nodes.podAnnotations.team=web")
    kubectl("create", "--filename=-", input=manifests.replace("replicas: 3", "replicas: 0"))
    opaque = {"config.linkerd.io/opaque-ports": "7200"}
    assert release.get("statefulsets")["leasehold"]["spec"]["template"]["metadata"]["annotations"] == opaque | {"team": "web"}
    ports = [(it["metadata"], port) for it in release.get("services").values() for port in it["spec"]["ports"] if port["port"] == 7200]
    assert [(metadata["annotations"], port["name"], port["appProtocol"]) for metadata, port in ports] == [(opaque, "tcp-peer", "tcp")] * 5


def fetch(url):
    with suppress(OSError):
        return urlopen(url, timeout=5).read().decode()


def check_web_ui(release):
    script = release.block("port-forward deployment").replace("kubectl port-forward", "exec kubectl port-forward")
    forward = Process(release.directory, "port-forward", ["bash", "-ec", script])
    wait_for(lambda: "Leasehold" in (fetch("http://127.0.0.1:7600") or ""), "the web UI", forward, pause=0.5)
    forward.stop()


def test_the_guide_demonstrates_fencing_and_an_upgrade_keeps_all_leases(release):
    started = time.monotonic()
    notes = release.run_block("--set init=true --wait\nkubectl exec")
    print(f"the chart serves after {time.monotonic() - started:.0f} s")
    assert "WARNING: init=true" in notes and "gracePeriod" in notes, notes
    assert "refused with 73" in release.run_block("status late"), "the late write was accepted"
    assert release.run("data", "get", "jobs/report", "status").strip() == "done", "the late write has changed the value"
    check_web_ui(release)
    with ContendedLease(release, "10s") as lease:
        old, started = release.uids(), time.monotonic()
        release.run_block("image.tag=next")
        images = [pod["spec"]["containers"][0]["image"] for pod in release.get("pods").values()]
        assert not old & release.uids() and images == ["leasehold:next"] * 3, f"not all nodes are new: {images}"
        lease.wait_for_rival()
        print(f"the upgrade took {time.monotonic() - started:.0f} s, with {len(lease.statuses)} attempts of the rival")
    assert not release.get("jobs", "init"), "the upgrade has a Job"


def kill(pod):
    """Sends SIGKILL to the pod's program, and waits until Kubernetes has started it again."""
    container = lambda: json.loads(kubectl("get", "pod", pod, "--output=json"))["status"]["containerStatuses"][0]
    before = container()
    run("ctr", "--namespace=k8s.io", "tasks", "kill", "--signal=KILL", before["containerID"].removeprefix("containerd://"))
    wait_for(lambda: container()["restartCount"] > before["restartCount"], f"the restart of {pod}", pause=1)


@pytest.mark.long
def test_a_lease_survives_a_killed_leader_and_the_deletion_of_all_pods(release):
    release.install()
    with ContendedLease(release, "10s") as lease:
        [leader] = release.wait(lambda: [node for node in release.nodes() if node.get("role") == "leader"], "a leader")
        kill(leader["name"])
        release.wait_until_healthy()
        assert all(node["term"] > leader["term"] for node in release.nodes()), "there was no election"
        lease.wait_for_rival()
    with ContendedLease(release, "30s") as lease:
        old, cached = release.uids(), socket.gethostbyname(f"leasehold-0.{release.namespace}.svc")
        kubectl("delete", "pods", "--all")
        release.wait_until_healthy()
        assert not old & release.uids(), "a pod is left"
        assert attempt("leasehold", "health", f"{cached}:7100").returncode == 0, "the address in a DNS cache no longer leads to the node"
        lease.wait_for_rival()
    with pytest.raises(Failure, match="has lost its lease"), ContendedLease(release, "10s") as lease:
        kubectl("scale", "statefulset", "leasehold", "--replicas=1")
        lease.holder.wait(TIMEOUT)


def check_disruption_budget(release):
    """A finalizer keeps the first evicted pod from being replaced, so it uses up the disruption budget."""

    def evict(pod):
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
        return attempt("kubectl", "create", f"--raw=/api/v1/namespaces/{release.namespace}/pods/{pod}/eviction", "--filename=-", input=eviction)

    kubectl("patch", "pod", "leasehold-2", '--patch={"metadata": {"finalizers": ["leasehold/test"]}}')
    release.wait(lambda: evict("leasehold-2").returncode == 0, "the first eviction")
    assert_fails(evict("leasehold-1"), "disruption budget")
    kubectl("patch", "pod", "leasehold-2", '--patch={"metadata": {"finalizers": null}}')
    release.wait_until_healthy()


@pytest.mark.long
def test_leases_and_fencing_survive_pod_eviction_and_volume_loss(release):
    release.install()
    with ContendedLease(release, "10s") as lease:
        check_disruption_budget(release)
        release.lose_volumes(1)
        release.remedy("cluster replace leasehold-1")
        release.run_block("cluster replace")
        release.wait_until_healthy()
        lease.wait_for_rival()
        token = release.run("acquire", "old", "--ttl=1s").strip()
        release.lose_volumes("store-0")
        release.wait_for_status("unbound")
        assert_fails(release.attempt("data", "put", "old", "key", "late", "--token", token), "unbound")
        release.run_block("data adopt")
        assert release.attempt("data", "put", "old", "key", "late", "--token", token).returncode == 73, "the empty store accepts an old token"


@pytest.mark.long
def test_a_lease_survives_scaling_to_five_and_back_without_a_restart(release):
    release.install()
    with ContendedLease(release, "10s") as lease:
        first = release.uids()
        release.run_block("nodes.replicas=5")
        release.wait_until_healthy(5)
        assert len(release.nodes()) == 5, "the cluster has not five members"
        # This node is not among the endpoints of the pods.
        release.lose_volumes(4)
        release.shell(release.remedy("cluster replace"))
        release.wait_until_healthy(5)
        assert_fails(release.try_helm("upgrade", "--set=nodes.replicas=3"), "leasehold-3 is still a member", "cluster remove leasehold-3")
        release.run_block("nodes.replicas=3")
        release.wait_until_healthy()
        assert len(release.nodes()) == 3 and release.uids() == first, "the first three pods are not the cluster"
        lease.wait_for_rival()


def served_certificate(release, service, port):
    return ssl.get_server_certificate((release.address(service).partition(":")[0], port), timeout=10)


@pytest.mark.long
def test_a_tls_cluster_survives_certificate_rotation_and_recovers_from_volume_loss(release):
    release.install_securely()
    assert_fails(release.try_helm("upgrade", "--set=image.tag=next"), "switch this protection off", "--reset-then-reuse-values")
    assert_fails(attempt(*release.client(release.identity()[0], "--timeout=3s", "acquire", "anonymous")))
    assert "peer sent no certificates" in kubectl("logs", release.selector("node"), "--tail=-1"), "no node has refused the unauthenticated client"
    release.wait(lambda: re.search("http://127.0.0.1:7600/.*key=", kubectl("logs", "deployment/leasehold-ui")), "the web UI's address")
    check_web_ui(release)
    with ContendedLease(release, "10s", *release.identity()) as lease:
        release.lose_volumes(1)
        release.shell("rm certs/server.* certs/peer.*")
        release.create_secrets()
        pods, new = release.uids(), (release.directory / "certs" / "server.pem").read_text()
        for service, port in ("leasehold-0", 7100), ("leasehold-store", 7300):
            release.wait(lambda: served_certificate(release, service, port) == new, f"the new certificate of {service}")
        release.wait_until_healthy()
        assert release.uids() == pods, "a pod was restarted"
        lease.wait_for_rival()


@pytest.mark.long
def test_a_lease_survives_enabling_tls_and_access_rules(release):
    release.install()
    release.create_secrets()
    with ContendedLease(release, "10s") as lease:
        assert "is an admin" in release.run_block("tls.plain_text=true"), "the notes do not warn"
        lease.wait_for_rival()
    release.run("lock", "job", "--", "leasehold", "data", "put", "job", "key", "value")
    with ContendedLease(release, "10s", *release.identity()) as lease:
        optional = "nodes.settings.tls.require_client_certificate=false,store.settings.tls.require_client_certificate=false"
        release.shell(f"{release.block('tls.plain_text=false').rstrip()} --set {optional}")
        lease.wait_for_rival()
    release.wait_until_healthy()
    assert "without TLS" not in " ".join(release.run("status").split()), "a port accepts plain text"
    for command in ["acquire", "anonymous"], ["data", "get", "job", "key"]:
        assert attempt(*release.client(release.identity()[0], *command)).returncode == 77, f"an unauthenticated client may {command}"
    release.run("lock", "job", "--", "leasehold", "data", "put", "job", "key", "value")
    assert release.attempt("data", "put", "job", "key", "forged", f"--token={1 << 62}").returncode == STALE_TOKEN
    release.wait(lambda: fetch(f"http://{release.address('leasehold-ui', 7600)}"), "the web UI behind its Service")


@pytest.mark.long
def test_cron_job_backups_work_with_access_rules_and_restore_an_uninstalled_release(release):
    release.install_securely()
    release.run("cluster", "set", "claims_max", "54321")
    release.run("lock", "jobs/report", "--", "leasehold", "data", "put", "jobs/report", "status", "done")
    release.run_block("backup.existingClaim")
    release.shell("helm get values leasehold --output=yaml > values.yaml; helm uninstall leasehold --wait")
    kubectl("delete", "pvc", "--selector=app.kubernetes.io/instance=leasehold")
    release.run_block("image: busybox")
    release.helm("install", "--values", release.directory / "values.yaml", "--set=init=false", plain_text=False)
    release.wait_for_status("do not belong to a cluster")
    release.shell(release.block("cluster restore").replace("2m", "1s"))
    check_restore(release)


def check_restore(release):
    """Restores the store. Then the setting and the value from before the backup must be back."""
    release.lose_volumes("store-0")
    release.run_block("data restore")
    release.wait_until_healthy()
    assert "54321" in release.run("cluster", "set"), "the setting is lost"
    assert release.run("data", "get", "jobs/report", "status").strip() == "done", "the value is lost"


@pytest.mark.long
def test_recovery_steps_fix_config_drift_and_quorum_loss_and_restore_the_store(release):
    release.install()
    release.helm("upgrade", "--wait", "--set=nodes.settings.cluster.claims_max=54321")
    release.shell(release.remedy("cluster set"))
    release.run("lock", "jobs/report", "--", "leasehold", "data", "put", "jobs/report", "status", "done")
    release.run_block("data backup")
    release.lose_volumes(0, 1)
    backup, restore = release.remedy("cluster backup"), release.remedy("cluster restore")
    release.shell(backup)
    release.lose_volumes(2)
    release.shell(restore.replace("DURATION", "1s"))
    release.shell(release.remedy("data adopt"))
    release.wait_until_healthy()
    check_restore(release)


def start_postgresql(directory):
    """A server without a standby. Returns the environment of the guide's commands."""
    programs, data = max(Path("/usr/lib/postgresql").glob("*/bin")), directory / "postgres"
    run("leasehold", "certs", data, "--host", IP)
    shutil.copy(data / "ca.pem", directory / "database-ca.pem")
    run("chown", "-R", "postgres", data)
    run(programs / "initdb", "-D", data / "data", "-A", "trust", "--no-sync", user="postgres", cwd=data)
    (data / "data" / "pg_hba.conf").write_text("host all postgres 127.0.0.1/32 trust\nhostssl all store all scram-sha-256\n")
    settings = ["listen_addresses=*", "unix_socket_directories=", "ssl=on", f"ssl_cert_file={data}/server.pem", f"ssl_key_file={data}/server.key"]
    command = [programs / "postgres", "-D", data / "data", *[f"--{it}" for it in settings]]
    server = Process(directory, "postgres", command, user="postgres", stop_signal=signal.SIGQUIT, cwd=data)
    wait_for(lambda: "ready to accept" in server.output(), "PostgreSQL", server)
    admin, password = "postgresql://postgres@127.0.0.1/postgres", "a$(POD),[b"
    run("psql", admin, "-c", f"create role store login password '{password}'")
    return f"ADMIN_URL={admin} STORE_URL=postgresql://store:{quote(password)}@{IP}/postgres\n"


@pytest.mark.long
def test_two_stores_in_postgresql_refuse_a_late_write_even_after_a_restart(release):
    release.shell(
        start_postgresql(release.directory)
        + release.plain_text_block("install-sql").rstrip()
        + " --set store.settings.postgres.allow_unreplicated=true"
    )
    release.wait_until_healthy()
    assert "refused with 73" in release.run_block("status late"), "the late write was accepted"
    old = release.uids("pods", "store")
    kubectl("delete", "pods", release.selector("store"))
    release.wait(lambda: len(release.ready("store")) == 2, "two new stores")
    assert not old & release.uids("pods", "store") and not release.get("pvc", "store"), "a store has kept something"
    for pod in release.get("pods", "store").values():
        late = attempt("leasehold", f"--store={pod['status']['podIP']}:7300", "data", "put", "jobs/report", "status", "late", "--token=1")
        assert late.returncode == 73, late.stderr
    assert_fails(release.try_helm("upgrade", "--reset-values"), "another database")


OWN_ACCESS_FILE = """
issuer = [{name = "pods", audience = "own", keys = "kubernetes"}]
rule = [
    {principals = ["cn:operator"], resources = [""], may = ["admin", "inspect"]},
    {principals = ["cn:store"], resources = [""], may = ["store"]},
    {principals = ["jwt:pods:system:serviceaccount:{namespace}:*"], resources = ["{namespace}/"], may = ["hold", "write"]},
]
"""


@pytest.mark.long
def test_stores_in_postgresql_accept_the_service_accounts_of_an_own_access_file(release):
    release.create_secrets()
    kubectl("create", "secret", "generic", "own", f"--from-literal=access.toml={OWN_ACCESS_FILE}")
    values = "store.settings.postgres.allow_unreplicated=true,teams.enabled=true,accessSecret=own"
    release.shell(f"{start_postgresql(release.directory)}{release.block('install-sql').rstrip()} --set {values}")
    release.wait_until_healthy()
    token, resource = release.directory / "token", f"{release.namespace}/job"
    token.write_text(kubectl("create", "token", "default", "--audience=own"))
    client = release.client(release.identity()[0], f"--bearer-file={token}")
    run(*client, "lock", resource, "--wait=1m", "--", *client, "data", "put", resource, "key", "value")
    for pod in release.get("pods", "store").values():
        saved = Path("/var/lib/kubelet/pods", pod["metadata"]["uid"], "volumes/kubernetes.io~empty-dir/data/issuer-pods.json")
        release.wait(saved.exists, "the saved keys of a store")


@pytest.mark.long
def test_an_embedded_store_moves_to_postgresql_with_its_data(release):
    release.install()
    release.run_block("status late")
    release.run_block("data backup")
    release.shell(start_postgresql(release.directory) + release.block("install-sql").partition("helm install")[0])
    release.shell(release.block("--cascade=foreground").rstrip() + " --set store.settings.postgres.allow_unreplicated=true")
    release.run_block("data restore")
    release.wait_until_healthy()
    assert release.run("data", "get", "jobs/report", "status").strip() == "done", "the value is lost"


@pytest.mark.long
def test_prometheus_finds_all_servers_with_the_labels_of_the_alerts(release):
    """The test turns the PodMonitor into targets itself, because it has no image of the Prometheus Operator."""
    define_kinds("monitoring.coreos.com", "PodMonitor", "PrometheusRule")
    release.install()
    release.run_block("monitoring.enabled")
    monitor, rules = (json.loads(kubectl("get", kind, "leasehold", "--output=jsonpath={.spec}")) for kind in ("podmonitor", "prometheusrule"))
    [endpoint] = monitor["podMetricsEndpoints"]
    selector = ",".join(map("=".join, monitor["selector"]["matchLabels"].items()))
    targets = []
    for pod in json.loads(kubectl("get", "pods", "--selector", selector, "--output=json"))["items"]:
        labels = {"label_" + re.sub(r"\W", "_", key): value for key, value in pod["metadata"]["labels"].items()} | {"name": pod["metadata"]["name"]}
        ports = [port["containerPort"] for port in pod["spec"]["containers"][0].get("ports", []) if port["name"] == endpoint["port"]]
        targets.append(
            {
                "targets": [f"{pod['status']['podIP']}:{port}" for port in ports],
                "labels": {f"__meta_kubernetes_pod_{key}": value for key, value in labels.items()},
            }
        )
    job = {"job_name": "pods", "scrape_interval": "1s", "static_configs": targets, "relabel_configs": endpoint["relabelings"]}
    config = json.dumps({"rule_files": ["rules.json"], "scrape_configs": [job]}).replace("sourceL", "source_l").replace("targetL", "target_l")
    (release.directory / "rules.json").write_text(json.dumps(rules))
    (release.directory / "prometheus.json").write_text(config)
    command = ["prometheus", "--config.file=prometheus.json", "--storage.tsdb.path=tsdb"]
    prometheus = Process(release.directory, "prometheus", command, cwd=release.directory)
    ask = lambda path: fetch(f"http://127.0.0.1:9090/api/v1/{path}") or ""
    for job, pod in [("node", "0"), ("node", "1"), ("node", "2"), ("store", "store-0")]:
        query = f'leasehold_ready{{job="leasehold-{job}", instance="leasehold-{pod}", cluster="{release.namespace}/leasehold"}}'
        wait_for(lambda: "leasehold_ready" in ask(f"query?query={quote(query)}"), query, prometheus, pause=1)
    assert ask("rules").count('"alerting"') == (ROOT / "deploy/monitoring/alerts.yml").read_text().count("- alert:"), "rules are missing"


@pytest.mark.long
def test_the_example_pods_become_leader_one_at_a_time(release):
    """Each leader appends its name to a log in the store, in a loop."""
    release.install()
    path = release.block("COPY --from", "recipes.md", "dockerfile").split()[-1]
    work = b'#!/bin/busybox sh\nwhile leasehold data append services/worker log "$HOSTNAME "; do busybox sleep 0.3; done'
    release.kubernetes.add_image("worker:1", {path[1:]: Path(shutil.which("leasehold")).read_bytes(), "app/work": work})
    kubectl("label", "namespace", release.namespace, "pod-security.kubernetes.io/enforce-")
    kubectl("apply", "--filename=-", input=release.block("# worker.yaml", "recipes.md", "yaml"))
    log = lambda: release.attempt("data", "get", "services/worker", "log").stdout.split()
    release.wait(lambda: '"queue_length":2' in release.run("--output=json", "list"), "three candidates")
    leaders = []
    for end in (lambda pod: kubectl("delete", "pod", pod)), kill, (lambda _: None):
        leaders.append(release.wait(lambda: [name for name in log() if name not in leaders], "the next leader")[0])
        address = kubectl("get", "pod", leaders[-1], "--output=jsonpath={.status.podIP}")
        assert address in release.run("observe", "services/worker", "--first"), "the note is not the leader's address"
        end(leaders[-1])
    names = log()
    assert names == sorted(names, key=leaders.index), f"two pods have led at the same time: {names}"
