"""Tests deploy/monitoring with promtool, and with a real Prometheus that scrapes a real cluster. Needs Debian's package `prometheus`."""

import json
import re
import signal
import ssl
from contextlib import suppress
from http.client import HTTPException
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPSHandler, ProxyHandler, build_opener

import pytest

from testkit import LEASEHOLD, ROOT, Cluster, Daemon, Failure, Process, check_generated, free_port, markdown_table, run, wait_for

HERE = Path(__file__).resolve().parent
MONITORING = ROOT / "deploy" / "monitoring"
RULES = (MONITORING / "alerts.yml").read_text()
GUIDE = (ROOT / "docs" / "alerts.md").read_text()
ALERTS = re.findall(r"- alert: (\w+)", RULES)
PREFIXES = 'monitored_prefixes = ["jobs/", "billing/"]\n'
# One client may use half of the claims. The timeouts are long, so that a busy machine causes no election and no
# SlowMember alert.
CLAIMS_MAX = 8
NODE_SETTINGS = f'[cluster]\nclaims_max = {CLAIMS_MAX}\n[timing]\nelection_min = "4s"\nelection_max = "5s"\n'
# Seconds. Prometheus scrapes once a second, so only a failing test waits this long.
SCRAPE_TIMEOUT = 60
ACCESS = """
[[rule]]
principals = ["cn:client"]
resources = [""]
may = ["admin", "force", "hold", "inspect", "read", "store", "write"]

[[issuer]]
name = "corp"
audience = "leasehold"
issuer = "https://corp.example"
keys = "{keys}"
"""
PUBLIC_KEY = {"kty": "EC", "crv": "P-256", "x": "ITDb2oAtLXlDVqkfCJLV9fHlzIu_INbZGqXxfKHsGGc", "y": "B6fVsIESNtyyhVzICsQqto0VIzAcMlUtq0YeTDhTBCw"}


def http_get(url, ca=None):
    opener = build_opener(ProxyHandler({}), HTTPSHandler(context=ssl.create_default_context(cafile=ca) if ca else None))
    with opener.open(url, timeout=SCRAPE_TIMEOUT) as response:
        return response.read().decode()


class MonitoredCluster(Cluster):
    """Three nodes and a store with TLS. The metrics ports of the nodes use TLS, too."""

    def __init__(self, directory):
        self.directory, self.binary, self.certs = directory, LEASEHOLD, directory / "certs"
        run(LEASEHOLD, "certs", self.certs, "--host", "127.0.0.1")
        self.ca, self.access, self.keys = self.certs / "ca.pem", directory / "access.toml", directory / "jwks.json"
        self.access.write_text(ACCESS.format(keys=self.keys))
        self.publish_keys(PUBLIC_KEY)
        self.nodes = [self.start_node(f"node-{number}") for number in (1, 2, 3)]
        self.endpoints, self.store = [node.address for node in self.nodes], None
        self.stores = [self.start_daemon("store", "store", PREFIXES, "http", **self.environment())]
        self.store = self.stores[0].address
        self.run("cluster", "--timeout", "5m", "init", "--skip-wait", *self.endpoints)
        wait_for(lambda: self.attempt("status").returncode == 0, "a cluster that serves", *self.processes)

    def environment(self):
        files = {"LEASEHOLD_CA": self.ca, "LEASEHOLD_CERT": self.certs / "client.pem", "LEASEHOLD_KEY": self.certs / "client.key"}
        return super().environment() | {name: str(file) for name, file in files.items()}

    def publish_keys(self, *keys):
        self.keys.write_text(json.dumps({"keys": keys}))

    def tls_section(self, section, name, ca):
        return f'[{section}]\ncertificate = "{self.certs}/{name}.pem"\nkey = "{self.certs}/{name}.key"\nca = "{self.certs}/{ca}.pem"\n'

    def start_node(self, name):
        settings = f'cluster_name = "test"\nname = "{name}"\npeer_listen = "127.0.0.1:{free_port()}"\n{PREFIXES}{NODE_SETTINGS}'
        return self.start_daemon(name, "server", settings + self.tls_section("peer_tls", "peer", "peer-ca"), "https")

    def start_daemon(self, name, subcommand, settings, scheme, **variables):
        target = f"127.0.0.1:{free_port()}"
        http = f'[metrics]\nlisten = "{target}"\ntls = {json.dumps(scheme == "https")}\n'
        daemon = Daemon(self.directory, name, subcommand, f'access = "{self.access}"\n' + settings + self.tls_section("tls", "server", "ca") + http)
        daemon.target, daemon.url = target, f"{scheme}://{target}"
        return daemon.start(LEASEHOLD, **variables)

    def generate_traffic(self):
        """Causes a wait, an expiry, a late write, a renewal, releases, and a refusal at the limit of claims."""
        acquire = lambda resource, *options: int(self.run("acquire", resource, "--ttl", "1h", *options))
        put = ["data", "put", "jobs/report", "status", "done", "--token"]
        expired = int(self.run("acquire", "jobs/report", "--ttl", "1s"))
        held = {"jobs/report": acquire("jobs/report", "--wait", "5m")}
        self.run(*put, held["jobs/report"])
        assert self.attempt(*put, expired).returncode == 73
        self.run("renew", "jobs/report", "--token", held["jobs/report"])
        held |= {f"billing/{number}": acquire(f"billing/{number}") for number in range(1, CLAIMS_MAX // 2)}
        assert self.attempt("acquire", "billing/one-too-many").returncode == 71
        for resource, token in held.items():
            self.run("release", resource, "--token", token)


class Prometheus:
    """A Prometheus with the example config, in which only the addresses, the intervals and TLS differ."""

    def __init__(self, cluster):
        directory, address = cluster.directory, f"127.0.0.1:{free_port()}"
        config = (MONITORING / "prometheus.yml").read_text().replace("15s", "1s").replace("[alerts.yml]", f"[{MONITORING}/alerts.yml]")
        for example, daemon in zip(re.findall(r"10\.0\.0\.\d:\d+", config), cluster.nodes + cluster.stores, strict=True):
            config = config.replace(example, daemon.target)
        job = "job_name: leasehold-node\n"
        (directory / "prometheus.yml").write_text(config.replace(job, f"{job}    scheme: https\n    tls_config: {{ca_file: {cluster.ca}}}\n"))
        options = [f"--config.file={directory}/prometheus.yml", f"--storage.tsdb.path={directory}/tsdb", f"--web.listen-address={address}"]
        self.url, self.process = f"http://{address}/api/v1", Process(directory, "prometheus", ["prometheus", *options])

        def has_scraped_all():
            with suppress(OSError):
                return len(self.query("leasehold_ready == 1")) == len(cluster.processes)

        wait_for(has_scraped_all, "a scrape of each server", self.process, *cluster.processes, pause=0.2)

    def get(self, path, **parameters):
        return json.loads(http_get(f"{self.url}/{path}?{urlencode(parameters)}"))["data"]

    def query(self, expression):
        """The values of an instant query, without NaN."""
        return [float(row["value"][1]) for row in self.get("query", query=expression)["result"] if row["value"][1] != "NaN"]

    def without_data(self, expressions):
        return [expression for expression in expressions if not self.query(expression)]

    def rules(self):
        return [rule for group in self.get("rules")["groups"] for rule in group["rules"]]

    def active_alerts(self):
        """The names of the alerts that are pending or firing."""
        return {rule["name"] for rule in self.rules() if rule["state"] != "inactive"}


@pytest.fixture(scope="module")
def cluster(module_directory):
    return MonitoredCluster(module_directory)


@pytest.fixture(scope="module")
def prometheus(cluster):
    prometheus = Prometheus(cluster)
    cluster.generate_traffic()
    return prometheus


def test_promtool_accepts_the_rules_and_the_example_config():
    run("promtool", "check", "rules", "--lint-fatal", MONITORING / "alerts.yml")
    run("promtool", "check", "config", MONITORING / "prometheus.yml")


def test_the_rules_pass_their_tests():
    run("promtool", "test", "rules", *HERE.glob("*.test.yml"))


def test_each_alert_has_a_firing_and_a_non_firing_test():
    tests = "".join(file.read_text() for file in HERE.glob("*.test.yml"))
    assert set(re.findall(r"- alertname: (\w+)\n.*\n +exp_alerts:\n +- ", tests)) == set(ALERTS)
    assert set(re.findall(r"- \{alertname: (\w+), eval_time: \w+}", tests)) == set(ALERTS)


def test_each_rule_links_to_its_own_paragraph_in_the_guide():
    assert re.findall(r"runbook: (.*)", RULES) == [f"docs/alerts.md#{alert.lower()}" for alert in ALERTS]
    section = GUIDE.split("\n## Alerts\n")[1].split("\n## ")[0]
    assert re.findall(r"^### (\w+)\n\n[^#\n]", section, re.MULTILINE) == ALERTS


def assert_eventually(observe, expected):
    with suppress(Failure):
        wait_for(lambda: observe() == expected, "a state", timeout=SCRAPE_TIMEOUT, pause=0.3)
        return
    assert observe() == expected


def get_from_each_server(cluster, path):
    return [http_get(daemon.url + path, cluster.ca) for daemon in cluster.nodes + cluster.stores]


def test_promtool_accepts_the_metrics_of_each_server(cluster, prometheus):
    for metrics in get_from_each_server(cluster, "/metrics"):
        run("promtool", "check", "metrics", input=metrics)


def test_the_name_of_each_histogram_ends_in_duration_seconds(cluster, prometheus):
    histograms = re.findall(r"# TYPE (\w+) histogram", "".join(get_from_each_server(cluster, "/metrics")))
    assert histograms
    assert [name for name in histograms if not name.endswith("_duration_seconds")] == []


def metric_rows(scrapes):
    text = "".join(scrapes)
    for name, meaning, kind in re.findall(r"^# HELP (\w+) (.*)\n# TYPE \w+ (\w+)", text, re.MULTILINE):
        series = re.search(rf"^{name}(?:_count)?[ {{].*", text, re.MULTILINE)[0]
        yield f"`{name}`", kind, ", ".join(f"`{label}`" for label in re.findall(r'(\w+)="', series)), meaning


def test_the_metrics_reference_is_up_to_date(cluster, prometheus):
    *of_nodes, of_store = get_from_each_server(cluster, "/metrics")
    node, store = set(metric_rows(of_nodes)), set(metric_rows([of_store]))
    groups = {"Nodes and stores": node & store, "Nodes": node - store, "Stores": store - node}
    header = ["Metric", "Type", "Labels", "Meaning"]
    check_generated("metrics.md", [f"## {title}\n\n{markdown_table(header, sorted(rows))}" for title, rows in groups.items()])


def test_health_probes_do_not_require_a_client_certificate(cluster):
    for path in ("/livez", "/readyz"):
        assert {answer.strip() for answer in get_from_each_server(cluster, path)} == {"ok"}


def test_a_tls_port_does_not_serve_metrics_in_plain_text(cluster):
    with pytest.raises((OSError, HTTPException)):
        http_get(f"http://{cluster.nodes[0].target}/metrics")


def test_each_query_of_the_dashboard_returns_data(prometheus):
    dashboard = (MONITORING / "dashboard.json").read_text()
    assert "label_values(leasehold_build_info, cluster)" in dashboard
    [name] = prometheus.get("label/cluster/values", **{"match[]": "leasehold_build_info"})
    dashboard = re.sub(r"\$__(rate_interval|range)", "1h", dashboard.replace("$cluster", name))
    queries = [target["expr"] for panel in json.loads(dashboard)["panels"] for target in panel.get("targets", [])]
    assert len(queries) > 30
    assert_eventually(lambda: prometheus.without_data(queries), [])


def test_each_metric_and_label_value_that_a_rule_selects_exists(prometheus):
    expressions = " ".join(rule["query"] for rule in prometheus.rules())
    selectors = set(re.findall(r"\b(?:leasehold_\w+|up\b)(?:\{.*?})?", expressions))
    assert len(selectors) > len(ALERTS)
    assert_eventually(lambda: prometheus.without_data(selectors), [])


def test_only_the_stale_write_and_limit_alerts_fire_once_backups_exist(cluster, prometheus):
    for kind in "cluster", "data":
        assert_eventually(prometheus.active_alerts, {"LateWrite", "LimitReached", "BackupOld"})
        cluster.run(kind, "backup", cluster.directory)
    assert_eventually(prometheus.active_alerts, {"LateWrite", "LimitReached"})
    assert {rule["health"] for rule in prometheus.rules()} == {"ok"}


def test_an_issuer_without_keys_raises_its_alert_on_each_server(cluster, prometheus):
    cluster.publish_keys()
    assert_eventually(lambda: prometheus.query('ALERTS{alertname="IssuerKeys", issuer="corp"}'), [1] * 4)
    cluster.publish_keys(PUBLIC_KEY)
    assert_eventually(lambda: "IssuerKeys" in prometheus.active_alerts(), False)


def test_alert_severity_is_ticket_for_a_dead_follower_and_page_for_a_dead_cluster(cluster, prometheus):
    """This test must be the last one, because it kills the shared cluster."""
    active = lambda: prometheus.active_alerts() & {"ServerDown", "PeerUnreachable", "NoSpareVoter", "NoLeader", "StoreDown"}
    cluster.follower().stop(signal.SIGKILL)
    assert_eventually(active, {"ServerDown", "PeerUnreachable", "NoSpareVoter"})
    for process in cluster.processes:
        process.stop(signal.SIGKILL)
    assert_eventually(active, {"ServerDown", "NoLeader", "StoreDown"})
