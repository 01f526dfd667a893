"""Headless Chromium, driven by chromedriver through the WebDriver protocol."""

import base64
import http.client
import json
import os
import re
import signal
import socket
from contextlib import suppress

from testkit import Failure, Process, free_port, wait_for

ENTER, ESCAPE, TAB, LEFT, UP, DOWN = "\ue007", "\ue00c", "\ue004", "\ue012", "\ue013", "\ue015"
# Seconds. Only a failing test waits this long.
TIMEOUT = 60


class Browser:
    """One window. Each name that ends in `.test` resolves to 127.0.0.1, as it would after DNS rebinding."""

    def __init__(self, directory):
        self.port, self.path = free_port(), ""
        environment = os.environ | {"TMPDIR": str(directory)}
        self.driver = Process(directory, "chromedriver", ["chromedriver", f"--port={self.port}"], env=environment)
        wait_for(self._listens, "chromedriver", self.driver)
        # With the pipe, Chromium exits when chromedriver is killed.
        arguments = [
            "--headless",
            "--remote-debugging-pipe",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--disable-lcd-text",
            "--no-sandbox",
            "--no-proxy-server",
            "--host-resolver-rules=MAP *.test 127.0.0.1",
        ]
        options = {"goog:chromeOptions": {"args": arguments}, "goog:loggingPrefs": {"browser": "ALL"}}
        self.path = "/session/" + self.command("/session", capabilities={"alwaysMatch": options})["sessionId"]
        self.first_tab = self.command("/window", "GET")
        self.resize(1440, 900)

    def _listens(self):
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", self.port)) == 0

    def close(self):
        with suppress(Failure, OSError):
            self.command("", "DELETE")
        with suppress(ProcessLookupError):
            os.killpg(self.driver.pid, signal.SIGKILL)

    def command(self, path, method="POST", **body):
        """Sends a WebDriver command. It fails if the page has called `alert`."""
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=2 * TIMEOUT)
        try:
            connection.request(method, self.path + path, json.dumps(body) if method == "POST" else None)
            response = connection.getresponse()
            value = json.load(response)["value"]
        finally:
            connection.close()
        if response.status != 200:
            raise Failure(f"{path}: {value['message']}")
        return value

    def devtools(self, method, **parameters):
        return self.command("/goog/cdp/execute", cmd=method, params=parameters)

    def open(self, url):
        """Reloads the page, even if only the fragment of the URL differs."""
        self.command("/url", url="about:blank")
        self.command("/url", url=url)

    def new_tab(self):
        """Switches to a new tab, which has an empty `sessionStorage`."""
        self.command("/window", handle=self.command("/window/new", type="tab")["handle"])
        self.resize(1440, 900)

    def reset(self):
        """Returns to the first tab and the default size."""
        if self.command("/window", "GET") != self.first_tab:
            self.command("/window", "DELETE")
            self.command("/window", handle=self.first_tab)
        self.resize(1440, 900)

    def resize(self, width, height, scale=1):
        self.devtools("Emulation.setDeviceMetricsOverride", width=width, height=height, deviceScaleFactor=scale, mobile=False)

    def run(self, script, *arguments):
        """Runs the body of a function in the page. Waits if it returns a promise."""
        return self.command("/execute/sync", script=script, args=arguments)

    def texts(self, selector):
        """The text of each visible element that matches."""
        return self.run(
            "return [...document.querySelectorAll(arguments[0])].filter(node => node.checkVisibility())"
            ".map(node => node.innerText ?? node.textContent)",
            selector,
        )

    def text(self, selector):
        return "\n".join(self.texts(selector))

    def wait(self, condition, description, pause=0.1):
        try:
            return wait_for(condition, description, self.driver, timeout=TIMEOUT, pause=pause)
        except Failure as failure:
            raise AssertionError(f"{failure}. The page shows:\n{self.text('body')}") from None

    def wait_for_text(self, selector, text):
        self.wait(lambda: text in self.text(selector), f"{text!r} in {selector}")

    def wait_for_match(self, selector, pattern):
        self.wait(lambda: re.search(pattern, self.text(selector), re.DOTALL), f"{pattern!r} in {selector}")

    def press(self, *keys):
        """Types on the keyboard, into whichever element has the focus."""
        strokes = [{"type": kind, "value": key} for key in "".join(keys) for kind in ("keyDown", "keyUp")]
        self.command("/actions", actions=[{"type": "key", "id": "keyboard", "actions": strokes}])

    def follow(self, selector, title):
        """Clicks the link with this text with the mouse. It fails if another element covers the link."""
        script = "return [...document.querySelectorAll(arguments[0] + ' a')].find(link => link.textContent === arguments[1])"
        link = self.wait(lambda: self.run(script, selector, title), f"the link {title!r} in {selector}")
        self.run("arguments[0].scrollIntoView({ block: 'center' })", link)
        (element,) = link.values()
        self.command(f"/element/{element}/click")

    def focused(self):
        return self.run("return document.activeElement.innerText")

    def tab_to(self, title):
        """Presses Tab until the button with this title has the focus."""
        self.wait(lambda: self.focused() == title or self.press(TAB), f"the focus on {title!r}", pause=0)

    def console(self):
        """The messages in the console since the last call."""
        return [entry["message"] for entry in self.command("/se/log", type="browser")]

    def screenshot(self):
        return base64.b64decode(self.command("/screenshot", "GET"))

    def resources(self):
        """The resources in the timeline of the web UI."""
        return self.run("return [...document.querySelectorAll('#rows code')].map(node => node.textContent)")

    def wait_for_resources(self, *names):
        self.wait(lambda: self.resources() == list(names), f"the rows {names}")

    def wait_for_resource(self, name):
        self.wait(lambda: name in self.resources(), f"the row {name}")

    def show(self, ui, resource):
        """Opens the details of a held resource in the web UI."""
        self.open(f"{ui.url}&prefix={resource}&resource={resource}")
        self.wait(lambda: self.texts("#panel .holder"), f"the holder of {resource}")
