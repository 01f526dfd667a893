"""Renders the Helm chart, and checks who can reach its ports and which keys its pods get. Needs Helm, but no Kubernetes."""

import base64
import itertools
import shutil
import tomllib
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
TEAMS = "secure=true,teams.enabled=true"
OIDC = "teams.oidc.url=https://login.corp.example,teams.oidc.audience=leasehold,teams.oidc.teamGroup=team-{namespace}"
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
    TEAMS,
    f"{TEAMS},{BEARER},accessSecret=own",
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


def access_file(manifests: list[Manifest], key: str = "access.toml") -> str:
    [secret] = [it for it in manifests if it["kind"] == "Secret"]
    return base64.b64decode(secret["data"][key]).decode()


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
        (f"{TEAMS},{OIDC}", "0.0.0.0", False, {"operator/ca.crt"}),
        (TEAMS, "127.0.0.1", False, {"operator/ca.crt", "operator/tls.crt", "operator/tls.key"}),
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


@pytest.mark.parametrize("values", [TEAMS, f"{TEAMS},accessSecret=own", f"{TEAMS},store.postgres.urlSecret=database"])
def test_with_teams_only_nodes_and_stores_get_a_service_account_token(values: str) -> None:
    manifests = render(f"{values},init=true,backup.existingClaim=backups")
    for component, pod in pods(manifests).items():
        is_server, mounts = component in ("node", "store"), {it["mountPath"] for it in pod["containers"][0]["volumeMounts"]}
        assert pod["automountServiceAccountToken"] is False
        assert pod.get("serviceAccountName") == ("leasehold-server" if is_server else None)
        assert any("projected" in volume for volume in pod["volumes"]) == is_server
        assert ({"/var/run/secrets/kubernetes.io/serviceaccount", "/data"} <= mounts) == is_server
        assert (variables(pod).get("LEASEHOLD__TLS__REQUIRE_CLIENT_CERTIFICATE") == "false") == is_server
        assert ("own/oidc-ca.crt" not in mounted_files(pod)) and "LEASEHOLD__PEER_TLS__REQUIRE_CLIENT_CERTIFICATE" not in variables(pod)
    [role], [binding] = ([it for it in manifests if it["kind"].endswith(kind)] for kind in ("Role", "RoleBinding"))
    assert role["rules"] == [{"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["leasehold-ca"], "verbs": ["get"]}]
    assert [it["name"] for it in binding["subjects"]] == ["system:authenticated"]


def test_a_store_in_postgresql_has_a_directory_for_the_keys_of_issuers() -> None:
    pod = pods(render(f"{TEAMS},store.postgres.urlSecret=database"))["store"]
    assert {"name": "data", "emptyDir": {}} in pod["volumes"] and variables(pod)["LEASEHOLD__DATA_DIR"] == "/data"


def test_quotas_and_an_oidc_issuer_change_only_the_access_file_of_the_servers(secrets: Path) -> None:
    ca = secrets / "server" / "ca.crt"
    quotas = "quotas.teams/{namespace}/=500MiB,quotas.teams/billing/=1.5Gi,quotas.gone/=null"
    manifests = render(
        f"{TEAMS},{OIDC},{quotas},teams.prefix=teams/{{namespace}}/,teams.oidc.operatorGroup=Platform Team", f"--set-file=teams.oidc.ca={ca}"
    )
    before, after = pods(render(TEAMS)), pods(manifests)
    assert (before["node"], before["store"]) == (after["node"], after["store"])
    assert access_file(manifests, "oidc-ca.crt") == ca.read_text()
    assert {it["prefix"]: it["bytes"] for it in tomllib.loads(access_file(manifests))["quota"]} == {
        "teams/{namespace}/": "500MiB",
        "teams/billing/": "1.5Gi",
    }
    (secrets / "teams.toml").write_text(access_file(manifests))
    check = lambda *words: attempt(LEASEHOLD, "access", "check", "--file", secrets / "teams.toml", *words)
    for client in ["--as=jwt:k8s:system:serviceaccount:billing:default"], ["--as=jwt:oidc:ann", "--group=team-billing"]:
        assert "allowed by rule" in check(*client, "write", "teams/billing/x").stdout
        assert check(*client, "read", "teams/search/x").returncode and check(*client, "admin").returncode
    assert "allowed by rule" in check("--as=jwt:oidc:bob", "--group=Platform Team", "admin").stdout


def test_each_release_has_an_audience_of_its_own() -> None:
    [issuer] = tomllib.loads(access_file(render(TEAMS, "--namespace=prod")))["issuer"]
    assert issuer == {"name": "k8s", "audience": "leasehold.prod.svc", "keys": "kubernetes"}


def test_the_values_of_a_chart_without_teams_get_their_defaults() -> None:
    """`helm upgrade --reuse-values` passes the values of an older chart."""
    assert render("secure=true,teams=null,quotas=null") == render("secure=true")
    assert render(f"{TEAMS},teams.prefix=null,teams.oidc=null") == render(TEAMS)
    assert render(f"{TEAMS},{OIDC},teams.oidc.groupsClaim=null,teams.oidc.ca=null") == render(f"{TEAMS},{OIDC}")


@pytest.mark.parametrize(
    ("values", "words"),
    [
        ("plainText=true,teams.enabled=true", "Set secure=true"),
        ("secure=true,teams=true", "must be a map"),
        ("secure=true,teams.prefix=a/{namespace}/", "Set teams.enabled=true"),
        (f"secure=true,{OIDC}", "Set teams.enabled=true"),
        (f"{TEAMS},accessSecret=own,{OIDC}", "Move it to your file"),
        (f"{TEAMS},store.settings.tls.require_client_certificate=true", "have no certificate"),
        *(
            (f"{TEAMS},teams.prefix={prefix}", "must contain {namespace}/ once")
            for prefix in ["", "apps/", "a/{namespace}", "a/{namespace}-x/", "a/{namespace}/{namespace}/", "a/{team}/", "a/{namespace}/*/"]
        ),
        (f"{TEAMS},{OIDC},teams.oidc.url=http://login.corp.example", "https URL"),
        (f"{TEAMS},{OIDC},teams.oidc.url=https://login.corp.example/.well-known/openid-configuration", "https URL"),
        (f"{TEAMS},{OIDC},teams.oidc.audience=", "the claim `aud`"),
        (f"{TEAMS},{OIDC},teams.oidc.ca=ca.pem", "--set-file"),
        (f"{TEAMS},{OIDC},teams.oidc.teamGroup=", "gives nobody a permission"),
        (f"{TEAMS},{OIDC},teams.oidc.teamGroup=teams", "must contain {namespace} once"),
        (f"{TEAMS},{OIDC},teams.oidc.teamGroup=team-{{namespace}}-dev", "must contain {namespace} once"),
        (f"{TEAMS},{OIDC},teams.oidc.operatorGroup=*", "the name of one group"),
        ("secure=true,quotas.apps=1GiB", "ends with a slash"),
        ("secure=true,quotas.apps/=500", "a size with a unit"),
        ("secure=true,quotas.apps/=0MiB", "a size with a unit"),
        ("plainText=true,quotas.apps/=1GiB", "Set secure=true"),
        ("secure=true,accessSecret=own,quotas.apps/=1GiB", "Move the quota to your file"),
    ],
)
def test_a_bad_value_for_teams_is_refused_with_its_remedy(values: str, words: str) -> None:
    assert_refused(template(values), words)
