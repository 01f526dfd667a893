"""Attacks on the page. Each test shows that its attack was really made, and that it has failed."""

import http.client
import http.server
import json
import select
import socket
import socketserver
import threading
from contextlib import suppress

from browser import ENTER, TIMEOUT
from fixtures import OPERATOR, TENANT, ClusterTest

POLICY = ("default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; frame-ancestors 'none'; "
          "require-trusted-types-for 'script'")
MARKUP = "<img src=x onerror=alert(1)>"


class Server(socketserver.ThreadingTCPServer):
    """A server on a free port of 127.0.0.1 that ends with its test."""

    daemon_threads = True

    def __init__(self, test, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.port = self.server_address[1]
        threading.Thread(target=self.serve_forever, args=[0.05], daemon=True).start()
        test.addCleanup(self.server_close)
        test.addCleanup(self.shutdown)


class EmptySite(http.server.BaseHTTPRequestHandler):
    """The attacker's site. The tests run its scripts."""

    def do_GET(self):
        self.send_response(200)
        self.send_header("Content-Type", "text/html")
        self.end_headers()
        self.wfile.write(b"<body>the attacker's site</body>")

    def log_message(self, *_):
        pass


class Wiretap(Server):
    """A TCP relay that records what the browser sends and receives."""

    def __init__(self, test, target):
        self.target, self.sent, self.received = target, bytearray(), bytearray()
        super().__init__(test, None)

    def finish_request(self, browser, _):
        # The first byte selects the target, because the browser opens connections in advance.
        select.select([browser], [], [])
        with suppress(OSError), socket.create_connection(("127.0.0.1", self.target)) as page:
            while True:
                source = select.select([browser, page], [], [])[0][0]
                if not (data := source.recv(65536)):
                    return
                (self.sent if source is browser else self.received).extend(data)
                (page if source is browser else browser).sendall(data)


class Attacks(ClusterTest):
    """In most tests the attacker knows the key and the token, so that each defence must work alone."""

    def setUp(self):
        super().setUp()
        self.resource = self._testMethodName
        self.token = self.cluster.acquire(self.resource, "victim")
        self.order = {"resource": self.resource, "token": self.token, "reason": "an attack"}

    def assert_lease_survived(self):
        self.assertTrue(self.cluster.is_held(self.resource, self.token))

    def request(self, method="POST", path="/api/force-release", page=None, **changes):
        """Sends the page's request for a forced release with some changes. Returns the response and its body."""
        page = page or self.page
        headers = {"Origin": page.origin, "Leasehold-Page": page.key or "1", "Content-Type": "application/json"}
        headers |= {name.replace("_", "-"): value for name, value in changes.items()}
        connection = http.client.HTTPConnection("127.0.0.1", page.port, timeout=60)
        self.addCleanup(connection.close)
        body = json.dumps(self.order) if path.startswith("/api/force-release") else None
        connection.request(method, path, body, {name: value for name, value in headers.items() if value is not None})
        response = connection.getresponse()
        return response, response.read().decode()

    def assert_refused(self, *variants):
        """Each variant must be refused. The unchanged request must work, or else the refusals would prove nothing."""
        for variant in variants:
            with self.subTest(**variant):
                self.assertIn(self.request(**variant)[0].status, range(400, 500))
                self.assert_lease_survived()
        self.assertEqual(self.request()[0].status, 200)
        self.assertFalse(self.cluster.is_held(self.resource, self.token))

    def visit_attacker(self):
        self.browser.open(f"http://attacker.test:{Server(self, EmptySite).port}/")

    def test_markup_in_names_notes_and_reasons_stays_text(self):
        holder, note = "<script>alert(2)</script>", '"><svg onload=alert(3)>'
        reason = "<iframe src=javascript:alert(4)>"
        self.cluster.run("force-release", MARKUP, "--token", self.cluster.acquire(MARKUP, holder), "--reason", reason)
        self.cluster.acquire(MARKUP, holder, "--note", note)
        self.show(MARKUP)
        self.browser.tab_to("Force release…")
        self.browser.press(ENTER)
        self.wait_for_names(MARKUP)
        for text in (MARKUP, holder, note, reason):
            self.browser.wait_for_text("#panel", text)
        self.assertIn(holder, self.browser.text("dialog"))
        self.assertIsNone(self.browser.run("return document.querySelector('img, iframe, body script, [onload]')"))
        self.assertEqual(self.browser.console(), [])

    def test_the_policy_refuses_inner_html(self):
        script = """return new Promise(resolve => { window.alert = resolve; document.body.innerHTML = arguments[0] })
            .then(() => 'the markup ran', error => error.message)"""
        self.visit_attacker()
        self.assertEqual(self.browser.run(script, MARKUP), "the markup ran")
        self.browser.open(self.page.url)
        self.assertIn("TrustedHTML", self.browser.run(script, MARKUP))

    def test_a_form_on_another_site_forces_no_release(self):
        wiretap = Wiretap(self, self.page.port)
        self.visit_attacker()
        # The browser joins name and value with "=", so the body is valid JSON.
        name, value = json.dumps(self.order | {"reason": "a=b"}).split("=")
        self.browser.run("""const [action, name, value] = arguments;
            const form = document.createElement('form');
            Object.assign(form, { action, method: 'POST', enctype: 'text/plain' });
            form.append(Object.assign(document.createElement('input'), { name, value }));
            document.body.append(form);
            form.submit();""", f"http://127.0.0.1:{wiretap.port}/api/force-release", name, value)
        self.browser.wait(lambda: wiretap.received, "an answer")
        self.assertIn(self.token.encode(), wiretap.sent)
        self.assertRegex(wiretap.received, rb"^HTTP/1.1 40[13]")
        self.assert_lease_survived()

    def test_a_script_on_another_site_reads_nothing_and_forces_no_release(self):
        wiretap = Wiretap(self, self.page.port)
        self.visit_attacker()
        outcomes = self.browser.run("""const [api, key, body] = arguments;
            const headers = { 'Leasehold-Page': key, 'Content-Type': 'application/json' };
            return Promise.all([
                fetch(`${api}/history`, { headers }),
                fetch(`${api}/force-release`, { method: 'POST', headers, body }),
                fetch(`${api}/force-release`, { method: 'POST', headers, body, mode: 'no-cors' }),
            ].map(call => call.then(response => response.type, () => 'blocked')));""",
                                    f"http://127.0.0.1:{wiretap.port}/api", self.page.key, json.dumps(self.order))
        self.assertEqual(outcomes[:2], ["blocked", "blocked"])
        for request in (b"OPTIONS /api/history", b"OPTIONS /api/force-release", b"POST /api/force-release"):
            self.assertIn(request, wiretap.sent)
        self.assertNotIn(b"HTTP/1.1 2", wiretap.received)
        self.assert_lease_survived()

    def test_a_wrong_or_missing_origin_is_refused(self):
        origins = ["http://attacker.test", "http://127.0.0.1:1", f"{self.page.origin}.attacker.test", "null", None]
        self.assert_refused(*({"Origin": origin} for origin in origins))

    def test_a_request_without_the_header_of_the_page_is_refused(self):
        self.assert_refused({"Leasehold_Page": None}, {"Leasehold_Page": None, "method": "GET", "path": "/api/history"})
        page = self.cluster.share_page()
        statuses = [self.request("GET", "/api/health", page, Leasehold_Page=value)[0].status for value in (None, "1")]
        self.assertEqual(statuses, [403, 200], "a page without a key needs the header, too")

    def test_only_post_with_json_forces_a_release(self):
        query = f"/api/force-release?resource={self.resource}&token={self.token}&reason=attack"
        self.assert_refused({"method": "GET", "path": query}, {"method": "PUT"},
                            {"Content_Type": "text/plain"}, {"Content_Type": None})

    def test_a_missing_or_wrong_key_opens_nothing(self):
        key = self.page.key
        wrong = key[:-1] + ("1" if key.endswith("0") else "0")
        self.use_new_tab()
        for url in (self.page.origin, f"{self.page.origin}/#key={wrong}"):
            self.browser.open(url)
            self.browser.wait_for_text("#state", "This tab needs the key")
            self.assertEqual(self.names() + self.browser.texts("#servers .card"), [])
        self.browser.command("/url", url=self.page.url)
        self.wait_for_name(self.resource)
        self.assert_refused(*({"Leasehold_Page": guess} for guess in ("1", "", wrong, key[:-1], key + "0")))

    def test_dns_rebinding_reaches_nothing(self):
        def statuses_after_rebinding(page):
            wiretap = Wiretap(self, Server(self, EmptySite).port)
            self.browser.open(f"http://attacker.test:{wiretap.port}/")
            # From now on the attacker's name leads to the page, so the browser sees one origin.
            wiretap.target = page.port
            return self.browser.run("""const [key, body] = arguments;
                const headers = { 'Leasehold-Page': key, 'Content-Type': 'application/json' };
                return Promise.all([
                    fetch('/page.js'), fetch('/api/history', { headers }),
                    fetch('/api/force-release', { method: 'POST', headers, body }),
                ].map(call => call.then(response => response.status)));""", page.key, json.dumps(self.order))

        self.assertEqual(statuses_after_rebinding(self.page), [403, 403, 403])
        self.assert_lease_survived()
        # The control: the same attack works if the page accepts the attacker's name.
        self.assertEqual(statuses_after_rebinding(self.cluster.serve_page("--host", "attacker.test")), [200, 200, 200])
        self.assertFalse(self.cluster.is_held(self.resource, self.token))

    def test_another_site_cannot_show_the_page_in_a_frame(self):
        self.visit_attacker()
        self.browser.run("""const frame = Object.assign(document.createElement('iframe'), { src: arguments[0] });
            document.body.append(frame);
            return new Promise(resolve => { frame.onload = () => resolve() });""", self.page.url)
        self.browser.wait(lambda: any("frame-ancestors" in line for line in self.browser.console()), "a refusal")
        self.browser.command("/frame", id=0)
        self.assertEqual(self.browser.texts("#timeline"), [])
        self.browser.command("/frame", id=None)

    def test_answers_have_the_policy_and_neither_cookies_nor_cors(self):
        reads = [("GET", path) for path in ("/", "/page.js", "/page.css", "/api/health", "/api/history", "/missing")]
        for method, path in [*reads, ("OPTIONS", "/api/force-release"), ("POST", "/api/force-release")]:
            with self.subTest(method=method, path=path):
                headers = self.request(method, path, Access_Control_Request_Method="POST")[0].headers
                self.assertEqual(headers["Content-Security-Policy"], POLICY)
                self.assertEqual(headers["X-Content-Type-Options"], "nosniff")
                self.assertNotRegex(str(headers), "(?im)^(set-cookie|access-control)")

    def test_a_shared_page_refuses_credentials_of_its_own(self):
        process = self.cluster.spawn("refused", "ui", "--listen", "0.0.0.0:0")
        self.assertEqual(process.wait(TIMEOUT), 2)
        self.assertIn("no credentials of its own", process.output())

    def test_a_shared_page_has_only_the_rights_of_its_viewer(self):
        page = self.cluster.share_page()
        self.assertEqual(page.key, "")
        for authorization in (None, "Bearer guessed", f"Bearer {TENANT}"):
            for method, path in [("GET", "/api/history?prefix="), ("POST", "/api/force-release")]:
                response, body = self.request(method, path, page, Authorization=authorization)
                self.assertIn(json.loads(body).get("reason"), ["NOT_AUTHENTICATED", "NOT_ALLOWED"])
                self.assertIn(response.status, [401, 403])
        self.assert_lease_survived()

        self.browser.open(page.origin)
        self.browser.wait_for_text("#state h2", "Sign in")
        self.browser.tab_to("Sign in")
        self.browser.press(ENTER, OPERATOR, ENTER)
        self.wait_for_name(self.resource)
        self.browser.wait_for_text("#viewer", "bearer:oncall")
        self.assertEqual(self.browser.run("return [document.cookie, localStorage.length]"), ["", 0])
        self.assertNotIn(OPERATOR, self.browser.run("return location.href"))
        for path in ("/api/history?prefix=", "/api/health"):
            self.assertNotRegex(self.request("GET", path, page)[1], f"{self.resource}|oncall", "another viewer")
        self.browser.tab_to("Sign out")
        self.browser.press(ENTER)
        self.wait_for_names()

    def test_the_bearer_token_does_not_leave_an_insecure_origin(self):
        wiretap = Wiretap(self, self.cluster.share_page("--host", "page.test").port)

        def open_with_token(host):
            self.browser.open(f"http://{host}:{wiretap.port}/")
            self.browser.run("sessionStorage.setItem('bearer', arguments[0])", OPERATOR)
            self.browser.command("/refresh")

        open_with_token("page.test")
        self.browser.wait_for_text("#state", "only over TLS or loopback")
        self.assertEqual(self.browser.run("return [isSecureContext, sessionStorage.bearer]"), [False, OPERATOR])
        self.assertNotIn("Sign in", self.browser.texts("button"))
        self.assertIn(b"GET /api/history", wiretap.sent)
        self.assertNotIn(OPERATOR.encode(), wiretap.sent)

        open_with_token("localhost")
        self.wait_for_name(self.resource)
        self.assertIn(OPERATOR.encode(), wiretap.sent)
