"""Renders the Helm chart, and checks who can reach its ports and which keys its pods get. Needs Helm, but no Kubernetes."""

import itertools
import shutil
from collections.abc import Iterator
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest
import yaml

from testkit import LEASEHOLD, ROOT, attempt, run, temporary_directory

Manifest = dict[str, Any]

CHART = ROOT / "deploy" / "helm" / "leasehold"
HELM = shutil.which("helm") or ROOT / "target" / "tools" / "bin" / "helm"
TLS = "tls.serverSecret=server,tls.clientSecret=operator"
PEER = "tls.peerSecret=peer"
ACCESS = "accessSecret=rules,tls.storeSecret=store"
BEARER = "nodes.settings.tls.require_client_certificate=false,store.settings.tls.require_client_certificate=false"
SECTIONS = ["nodes.settings.tls", "nodes.settings.peer_tls", "store.settings.tls"]

# Values that leave a port open, and the cause that the refusal names.
OPEN = {
    "ui.enabled=true": "tls.serverSecret is empty",
    "networkPolicy.clients[0].podSelector.matchLabels.app=web": "tls.serverSecret is empty",
    "accessSecret=rules": "tls.serverSecret is empty",
    PEER: "tls.serverSecret is empty",
    TLS: "tls.peerSecret is empty",
    f"{TLS},{ACCESS}": "tls.peerSecret is empty",
    f"{TLS},{ACCESS},{BEARER}": "tls.peerSecret is empty",
    f"{TLS},{PEER},{BEARER},nodes.settings.tls.plain_text=true,store.settings.tls.plain_text=true": "plain_text is true",
    **{
        f"{base},{section}.plain_text=true": f"{section}.plain_text is true"
        for base, section in itertools.product(["secure=true", f"{TLS},{PEER}"], SECTIONS)
    },
}
CLOSED = [
    "secure=true",
    "secure=true,certManager=true",
    f"secure=true,{BEARER}",
    "secure=true,store.enabled=false,store.settings.tls.plain_text=true",
    "secure=true,nodes.settings.tls.plain_text=null,nodes.settings.tls.require_client_certificate=null",
    f"{TLS},{PEER}",
    f"{TLS},{PEER},{ACCESS},{BEARER}",
]


def template(values: str, *options: str) -> CompletedProcess[str]:
    return attempt(HELM, "template", "leasehold", CHART, f"--set={values}", *options)


def render(values: str, *options: str) -> list[Manifest]:
    done = template(values, *options)
    assert done.returncode == 0, done.stderr
    return [manifest for manifest in yaml.safe_load_all(done.stdout) if manifest]


def assert_refused(done: CompletedProcess[str], *words: str) -> None:
    assert done.returncode and all(word in done.stderr for word in words), done.stderr


def pods(manifests: list[Manifest]) -> dict[str, Manifest]:
    """The spec of each pod, by its component."""
    specs = [it["spec"]["jobTemplate"]["spec"] if it["kind"] == "CronJob" else it.get("spec", {}) for it in manifests]
    templates = [spec["template"] for spec in specs if "template" in spec]
    return {it["metadata"]["labels"]["app.kubernetes.io/component"]: it["spec"] for it in templates}


def variables(pod: Manifest) -> dict[str, str]:
    return {it["name"]: it["value"] for it in pod["containers"][0]["env"] if "value" in it}


def mounted_files(pod: Manifest) -> set[str]:
    """Each key of a Secret that the pod mounts, as SECRET/KEY. The key * means all keys."""
    secrets = [volume["secret"] for volume in pod["volumes"] or [] if "secret" in volume]
    return {f"{it['secretName'].removeprefix('leasehold-')}/{item['key']}" for it in secrets for item in it.get("items", [{"key": "*"}])}


@pytest.fixture(scope="module")
def secrets() -> Iterator[Path]:
    """A directory with the content of /etc/leasehold in a pod."""
    with temporary_directory() as directory:
        certs = directory / "certs"
        run(LEASEHOLD, "certs", certs, "--host=*.default.svc")
        for name, ca in ("server", "ca"), ("client", "ca"), ("peer", "peer-ca"):
            (directory / name).mkdir()
            for source, key in (f"{name}.pem", "tls.crt"), (f"{name}.key", "tls.key"), (f"{ca}.pem", "ca.crt"):
                shutil.copy(certs / source, directory / name / key)
        (directory / "access").mkdir()
        (directory / "access" / "access.toml").write_text('[[rule]]\nprincipals = ["cn:client"]\nresources = [""]\nmay = ["admin"]\n')
        yield directory


def assert_servers_accept_their_settings(manifests: list[Manifest], secrets: Path) -> None:
    for pod in [pod for component, pod in pods(manifests).items() if component in ("node", "store")]:
        settings = {name: value.replace("$(POD)", "pod").replace("/etc/leasehold", str(secrets)) for name, value in variables(pod).items()}
        run(LEASEHOLD, *pod["containers"][0]["args"], "--check", env=settings | {"LEASEHOLD__DATA_DIR": str(secrets / "data")})


def test_the_default_values_are_refused_with_both_choices() -> None:
    assert_refused(attempt(HELM, "template", "leasehold", CHART), "--set secure=true", "--set plainText=true")


@pytest.mark.parametrize("prefixes", ["{jobs/,}", "{}", "{jobs/, search/}", "{jobs/*}"])
def test_a_mistyped_prefix_of_an_application_is_refused(prefixes: str) -> None:
    assert_refused(template("secure=true", f"--set=applications.reports={prefixes}"), "applications.reports")


def test_a_refused_upgrade_says_how_to_keep_the_earlier_values() -> None:
    assert_refused(template("image.tag=next", "--is-upgrade"), "--reset-then-reuse-values", "plainText=true")


def test_values_without_plain_text_are_read_as_false() -> None:
    """`helm upgrade --reuse-values` passes the values of an older chart."""
    assert render("secure=true,plainText=null") == render("secure=true")
    assert_refused(template("plainText=null"), "--set plainText=true")


@pytest.mark.parametrize(("values", "cause"), OPEN.items())
def test_a_port_without_tls_needs_plain_text(values: str, cause: str, secrets: Path) -> None:
    assert_refused(template(values), cause, "secure=true", "plainText=true")
    assert_servers_accept_their_settings(render(f"{values},plainText=true"), secrets)


@pytest.mark.parametrize("values", CLOSED)
def test_without_plain_text_each_port_authenticates_its_clients(values: str, secrets: Path) -> None:
    manifests = render(values)
    assert_servers_accept_their_settings(manifests, secrets)
    for pod in pods(manifests).values():
        assert not [name for name, value in variables(pod).items() if name.endswith("PLAIN_TEXT") and value != "false"]
        assert "--no-key" not in pod["containers"][0]["args"]
    assert_refused(template(f"{values},plainText=true"), "Set plainText=false")


@pytest.mark.parametrize("choice", ["plainText=false", "plainText=true"])
@pytest.mark.parametrize("section", SECTIONS)
def test_optional_client_certificates_need_access_rules(section: str, choice: str) -> None:
    setting = f"{section}.require_client_certificate"
    for option in "--set", "--set-string":
        assert_refused(template(f"{TLS},{PEER},{choice}", f"{option}={setting}=false"), f"{setting} is false", "Remove it")


def test_access_rules_do_not_protect_the_peer_port() -> None:
    assert_refused(template("secure=true,nodes.settings.peer_tls.require_client_certificate=false"), "peer port")


@pytest.mark.parametrize("key", ["plainText", "secure"])
@pytest.mark.parametrize("text", ["false", "true", "no"])
def test_a_string_is_no_choice(key: str, text: str) -> None:
    assert_refused(template("ui.enabled=true", f"--set-string={key}={text}"), key, "true or false, without quotes")


@pytest.mark.parametrize("section", SECTIONS)
def test_a_quoted_switch_means_the_same_to_the_chart_and_to_the_server(section: str) -> None:
    setting = f"{section}.plain_text"
    assert render("secure=true", f"--set-string={setting}=false") == render(f"secure=true,{setting}=false")
    assert_refused(template("secure=true", f"--set-string={setting}= true"), f"{setting} is true")
    assert_refused(template(f"secure=true,{setting}=yes"), setting, "must be true or false")


@pytest.mark.parametrize(
    ("values", "listen", "has_no_key", "files"),
    [
        ("plainText=true", "0.0.0.0", True, set()),
        (f"plainText=true,{TLS}", "127.0.0.1", False, {"operator/ca.crt", "operator/tls.crt", "operator/tls.key"}),
        (f"plainText=true,{TLS},{ACCESS},{BEARER}", "0.0.0.0", False, {"operator/ca.crt"}),
        (f"secure=true,{BEARER}", "0.0.0.0", False, {"operator/ca.crt"}),
        ("secure=true", "127.0.0.1", False, {"operator/ca.crt", "operator/tls.crt", "operator/tls.key"}),
    ],
)
def test_a_web_ui_that_other_pods_reach_has_no_credentials(values: str, listen: str, has_no_key: bool, files: set[str]) -> None:
    pod = pods(render(values))["ui"]
    arguments = pod["containers"][0]["args"]
    assert (arguments[1], "--no-key" in arguments, mounted_files(pod)) == (f"--listen={listen}:7600", has_no_key, files)


@pytest.mark.parametrize("values", ["secure=true", "secure=true,certManager=true"])
def test_each_pod_mounts_only_the_keys_that_it_needs(values: str) -> None:
    found = pods(render(f"{values},init=true,backup.existingClaim=backups,store.postgres.urlSecret=database,store.postgres.caSecret=database"))
    identities = lambda *names: {f"{name}/{key}" for name in names for key in ("ca.crt", "tls.crt", "tls.key")}
    assert {component: mounted_files(pod) for component, pod in found.items()} == {
        "node": identities("server", "peer", "operator") | {"rules/access.toml"},
        "store": identities("server", "store") | {"rules/access.toml", "database/ca.crt"},
        "backup": identities("backup"),
        "init": identities("operator"),
        "ui": identities("operator"),
    }
    assert {pod["automountServiceAccountToken"] for pod in found.values()} == {False}


def test_with_access_rules_the_cron_job_does_not_get_the_certificate_of_an_admin() -> None:
    values = f"{TLS},{PEER},{ACCESS},backup.existingClaim=backups"
    assert_refused(template(values), "needs tls.backupSecret")
    assert "backup/tls.key" in mounted_files(pods(render(f"{values},tls.backupSecret=backup"))["backup"])


def test_the_issuers_of_cert_manager_serve_only_their_namespace() -> None:
    manifests = [it for it in render("secure=true,certManager=true") if it["apiVersion"] == "cert-manager.io/v1"]
    assert {it["kind"] for it in manifests} == {"Issuer", "Certificate"}


@pytest.mark.parametrize(
    ("values", "is_open"),
    [
        ("secure=true", False),
        ("secure=true,monitoring.enabled=true", True),
        ("secure=true,networkPolicy.clients[0].podSelector.matchLabels.app=prometheus", True),
        ("plainText=true", True),
    ],
)
def test_the_network_policy_opens_the_metrics_ports_only_on_request(values: str, is_open: bool) -> None:
    [policy] = [it for it in render(values) if it["kind"] == "NetworkPolicy"]
    ports = {port["port"] for rule in policy["spec"]["ingress"] for port in rule["ports"]}
    assert ports == {7100, 7200, 7300, 7600} | ({7400, 7500} if is_open else set())
