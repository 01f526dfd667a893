"""Attacks on the web UI. Each test shows that its attack took place, and that it failed.

In most tests the attacker knows the key and the token, so each defence must work alone.
"""

import http.client
import http.server
import json
import re
import select
import socket
import socketserver
import threading
from contextlib import ExitStack, suppress

import pytest

from browser import ENTER, TIMEOUT
from ui_cluster import OPERATOR, TENANT

POLICY = "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; frame-ancestors 'none'; require-trusted-types-for 'script'"
MARKUP = "<img src=x onerror=alert(1)>"


class Server(socketserver.ThreadingTCPServer):
    """A server on a free port of 127.0.0.1 that is closed with `stack`."""

    daemon_threads = True

    def __init__(self, stack, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        stack.callback(self.server_close)
        stack.callback(self.shutdown)


class EmptySite(http.server.BaseHTTPRequestHandler):
    """The attacker's site. The tests run its scripts."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<body>the attacker's site</body>")

    def log_message(self, *_):
        pass


class RecordingProxy(Server):
    """A TCP relay that records what the browser sends and receives."""

    def __init__(self, stack, target):
        self.target, self.sent, self.received = target, bytearray(), bytearray()
        super().__init__(stack, None)

    def finish_request(self, browser, _):
        # The first byte selects the target, because the browser opens connections in advance.
        select.select([browser], [], [])
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as ui:
            while True:
                source = select.select([browser, ui], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                (self.sent if source is browser else self.received).extend(data)
                (ui if source is browser else browser).sendall(data)


class Victim:
    """A lease that the attacker tries to release by force."""

    def __init__(self, stack, cluster, ui, resource):
        self.stack, self.cluster, self.ui, self.resource = stack, cluster, ui, resource
        self.token = self.cluster.acquire(self.resource, "victim")
        self.release_request = {"resource": self.resource, "token": self.token, "reason": "an attack"}

    def assert_lease_survived(self):
        assert self.cluster.is_held(self.resource, self.token)

    def request(self, method="POST", path="/api/force-release", ui=None, **changes):
        """Sends the web UI's request for a forced release with some changes. Returns the response and its body."""
        ui = ui or self.ui
        headers = {"Origin": ui.origin, "Leasehold-UI": ui.key or "1", "Content-Type": "application/json"}
        headers |= {name.replace("_", "-"): value for name, value in changes.items()}
        connection = http.client.HTTPConnection("127.0.0.1", ui.port, timeout=60)
        self.stack.callback(connection.close)
        body = json.dumps(self.release_request) if path.startswith("/api/force-release") else None
        connection.request(method, path, body, {name: value for name, value in headers.items() if value is not None})
        response = connection.getresponse()
        return response, response.read().decode()

    def assert_refused(self, *variants):
        """Each variant must be refused. The unchanged request must work, or else the refusals would prove nothing."""
        for variant in variants:
            assert self.request(**variant)[0].status in range(400, 500), variant
            self.assert_lease_survived()
        assert self.request()[0].status == 200
        assert not self.cluster.is_held(self.resource, self.token)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def victim(stack, cluster, ui, request):
    return Victim(stack, cluster, ui, request.node.name)


def visit_attacker(browser, stack):
    browser.open(f"http://attacker.test:{Server(stack, EmptySite).port}/")


def test_html_in_names_notes_and_reasons_is_escaped(browser, cluster, ui):
    holder, note = "<script>alert(2)</script>", '"><svg onload=alert(3)>'
    reason = "<iframe src=javascript:alert(4)>"
    cluster.run("force-release", MARKUP, "--token", cluster.acquire(MARKUP, holder), "--reason", reason)
    cluster.acquire(MARKUP, holder, "--note", note)
    browser.show(ui, MARKUP)
    browser.tab_to("Force release…")
    browser.press(ENTER)
    browser.wait_for_resources(MARKUP)
    for text in (MARKUP, holder, note, reason):
        browser.wait_for_text("#panel", text)
    assert holder in browser.text("dialog")
    assert browser.run("return document.querySelector('img, iframe, body script, [onload]')") is None
    assert browser.console() == []


def test_the_content_security_policy_blocks_inner_html(browser, stack, ui):
    script = """return new Promise(resolve => { window.alert = resolve; document.body.innerHTML = arguments[0] })
        .then(() => 'the markup ran', error => error.message)"""
    visit_attacker(browser, stack)
    assert browser.run(script, MARKUP) == "the markup ran"
    browser.open(ui.url)
    assert "TrustedHTML" in browser.run(script, MARKUP)


def test_a_cross_site_form_cannot_force_a_release(browser, stack, ui, victim):
    proxy = RecordingProxy(stack, ui.port)
    visit_attacker(browser, stack)
    # The browser joins name and value with "=", so the body is valid JSON.
    name, value = json.dumps(victim.release_request | {"reason": "a=b"}).split("=")
    browser.run(
        """const [action, name, value] = arguments;
        const form = document.createElement('form');
        Object.assign(form, { action, method: 'POST', enctype: 'text/plain' });
        form.append(Object.assign(document.createElement('input'), { name, value }));
        document.body.append(form);
        form.submit();""",
        f"http://127.0.0.1:{proxy.port}/api/force-release",
        name,
        value,
    )
    browser.wait(lambda: proxy.received, "an answer")
    assert victim.token.encode() in proxy.sent
    assert re.search(rb"^HTTP/1.1 40[13]", proxy.received)
    victim.assert_lease_survived()


def test_a_cross_site_script_cannot_read_data_or_force_a_release(browser, stack, ui, victim):
    proxy = RecordingProxy(stack, ui.port)
    visit_attacker(browser, stack)
    outcomes = browser.run(
        """const [api, key, body] = arguments;
        const headers = { 'Leasehold-UI': key, 'Content-Type': 'application/json' };
        return Promise.all([
            fetch(`${api}/history`, { headers }),
            fetch(`${api}/force-release`, { method: 'POST', headers, body }),
            fetch(`${api}/force-release`, { method: 'POST', headers, body, mode: 'no-cors' }),
        ].map(call => call.then(response => response.type, () => 'blocked')));""",
        f"http://127.0.0.1:{proxy.port}/api",
        ui.key,
        json.dumps(victim.release_request),
    )
    assert outcomes[:2] == ["blocked", "blocked"]
    for request in (b"OPTIONS /api/history", b"OPTIONS /api/force-release", b"POST /api/force-release"):
        assert request in proxy.sent
    assert b"HTTP/1.1 2" not in proxy.received
    victim.assert_lease_survived()


def test_a_wrong_or_missing_origin_is_refused(ui, victim):
    origins = ["http://attacker.test", "http://127.0.0.1:1", f"{ui.origin}.attacker.test", "null", None]
    victim.assert_refused(*({"Origin": origin} for origin in origins))


def test_a_request_without_the_csrf_header_is_refused(cluster, victim):
    victim.assert_refused({"Leasehold_UI": None}, {"Leasehold_UI": None, "method": "GET", "path": "/api/history"})
    ui = cluster.start_shared_ui("--no-key")
    statuses = [victim.request("GET", "/api/health", ui, Leasehold_UI=value)[0].status for value in (None, "1")]
    assert statuses == [403, 200], "a web UI without a key needs the header, too"


def test_force_release_requires_a_json_post(victim):
    query = f"/api/force-release?resource={victim.resource}&token={victim.token}&reason=attack"
    victim.assert_refused({"method": "GET", "path": query}, {"method": "PUT"}, {"Content_Type": "text/plain"}, {"Content_Type": None})


def test_a_missing_or_wrong_access_key_is_refused(browser, ui, victim):
    key = ui.key
    wrong = key[:-1] + ("1" if key.endswith("0") else "0")
    browser.new_tab()
    for url in (ui.origin, f"{ui.origin}/#key={wrong}"):
        browser.open(url)
        browser.wait_for_text("#state", "This tab needs the key")
        assert browser.resources() + browser.texts("#servers .card") == []
    browser.command("/url", url=ui.url)
    browser.wait_for_resource(victim.resource)
    victim.assert_refused(*({"Leasehold_UI": guess} for guess in ("1", "", wrong, key[:-1], key + "0")))


def test_dns_rebinding_is_blocked(browser, stack, cluster, ui, victim):
    def statuses_after_rebinding(ui):
        proxy = RecordingProxy(stack, Server(stack, EmptySite).port)
        browser.open(f"http://attacker.test:{proxy.port}/")
        # From now on the attacker's host name resolves to the web UI, so the browser sees one origin.
        proxy.target = ui.port
        return browser.run(
            """const [key, body] = arguments;
            const headers = { 'Leasehold-UI': key, 'Content-Type': 'application/json' };
            return Promise.all([
                fetch('/page.js'), fetch('/api/history', { headers }),
                fetch('/api/force-release', { method: 'POST', headers, body }),
            ].map(call => call.then(response => response.status)));""",
            ui.key,
            json.dumps(victim.release_request),
        )

    assert statuses_after_rebinding(ui) == [403, 403, 403]
    victim.assert_lease_survived()
    # The control: the same attack works if the web UI accepts the attacker's name.
    assert statuses_after_rebinding(cluster.start_ui("--host", "attacker.test")) == [200, 200, 200]
    assert not cluster.is_held(victim.resource, victim.token)


def test_another_site_cannot_show_the_web_ui_in_a_frame(browser, stack, ui):
    visit_attacker(browser, stack)
    browser.run(
        """const frame = Object.assign(document.createElement('iframe'), { src: arguments[0] });
        document.body.append(frame);
        return new Promise(resolve => { frame.onload = () => resolve() });""",
        ui.url,
    )
    browser.wait(lambda: any("frame-ancestors" in line for line in browser.console()), "a refusal")
    browser.command("/frame", id=0)
    assert browser.texts("#timeline") == []
    browser.command("/frame", id=None)


def test_responses_have_a_csp_header_and_no_cookie_or_cors_headers(victim):
    reads = [("GET", path) for path in ("/", "/page.js", "/page.css", "/api/health", "/api/history", "/missing")]
    for method, path in [*reads, ("OPTIONS", "/api/force-release"), ("POST", "/api/force-release")]:
        headers = victim.request(method, path, Access_Control_Request_Method="POST")[0].headers
        assert headers["Content-Security-Policy"] == POLICY, (method, path)
        assert headers["X-Content-Type-Options"] == "nosniff"
        assert not re.search("(?im)^(set-cookie|access-control)", str(headers))


def test_a_shared_web_ui_refuses_to_start_with_server_side_credentials(cluster):
    process = cluster.spawn("refused", "ui", "--listen", "0.0.0.0:0")
    assert process.wait(TIMEOUT) == 2
    assert "no credentials of its own" in process.output()


def test_a_shared_web_ui_has_only_the_permissions_of_its_viewer(browser, cluster, victim):
    ui = cluster.start_shared_ui()
    for authorization in (None, "Bearer guessed", f"Bearer {TENANT}"):
        for method, path in [("GET", "/api/history?prefix="), ("POST", "/api/force-release")]:
            for key in (ui.key, "1"):
                response, body = victim.request(method, path, ui, Authorization=authorization, Leasehold_UI=key)
                assert json.loads(body).get("reason") in ["NOT_AUTHENTICATED", "NOT_ALLOWED"]
                assert response.status in [401, 403]
    victim.assert_lease_survived()

    browser.open(ui.origin)
    browser.wait_for_text("#state h2", "Sign in")
    browser.tab_to("Sign in")
    browser.press(ENTER, OPERATOR, ENTER)
    browser.wait_for_resource(victim.resource)
    browser.wait_for_text("#viewer", "bearer:oncall")
    assert browser.run("return [document.cookie, localStorage.length]") == ["", 0]
    assert OPERATOR not in browser.run("return location.href")
    for path in ("/api/history?prefix=", "/api/health"):
        assert not re.search(f"{victim.resource}|oncall", victim.request("GET", path, ui)[1]), "another viewer"
    browser.tab_to("Sign out")
    browser.press(ENTER)
    browser.wait_for_resources()


def test_the_bearer_token_is_not_sent_from_an_insecure_origin(browser, stack, cluster, victim):
    proxy = RecordingProxy(stack, cluster.start_shared_ui("--host", "page.test").port)

    def open_with_token(host):
        browser.open(f"http://{host}:{proxy.port}/")
        browser.run("sessionStorage.setItem('bearer', arguments[0])", OPERATOR)
        browser.command("/refresh")

    open_with_token("page.test")
    browser.wait_for_text("#state", "only over TLS or loopback")
    assert browser.run("return [isSecureContext, sessionStorage.bearer]") == [False, OPERATOR]
    assert "Sign in" not in browser.texts("button")
    assert b"GET /api/history" in proxy.sent
    assert OPERATOR.encode() not in proxy.sent

    open_with_token("localhost")
    browser.wait_for_resource(victim.resource)
    assert OPERATOR.encode() in proxy.sent
