"""A release of the chart in a namespace of its own, and the oracle: a holder that must keep its lease, and a rival that must not get it."""

import base64
import json
import re
import subprocess
import threading

from cluster import kubectl
from testkit import ROOT, Process, attempt, block, expect, json_rows, run, wait_for

CHART = ROOT / "deploy" / "helm" / "leasehold"
HELD, STALE_TOKEN, UNAVAILABLE = 75, 73, 69


def assert_fails(done, *words):
    """Checks that a command has failed with these words."""
    output = done.stdout + done.stderr
    expect(done.returncode and all(word in output for word in words), f"expected a failure with {words}, but got {done.returncode}:\n{output}")
    return output


class Release:
    """A Helm release. Its namespace must be kubectl's current namespace."""

    def __init__(self, kubernetes, directory, namespace, name="leasehold"):
        self.kubernetes, self.directory, self.namespace, self.name = kubernetes, directory, namespace, name
        self.endpoint, self.leases = self.address(name), []

    def address(self, service, port=7100):
        return f"{service}.{self.namespace}.svc:{port}"

    def block(self, words, document="kubernetes.md", language="sh"):
        """The only code block of a document that contains these words, adapted to this namespace."""
        return block(document, words, language).replace(".default.svc", f".{self.namespace}.svc").replace("-n default", f"-n {self.namespace}")

    def shell(self, script):
        return run("bash", "-ec", script, cwd=self.directory)

    def run_block(self, words):
        return self.shell(self.block(words))

    def plain_text_block(self, words: str) -> str:
        """A block of the guide that installs the chart, changed to install it without TLS."""
        return self.block(words).replace("secure=true", "plainText=true")

    def try_helm(self, verb, *options, plain_text=True):
        return attempt("helm", verb, self.name, CHART, f"--set=plainText={plain_text}", *options)

    def helm(self, verb, *options, plain_text=True):
        return run("helm", verb, self.name, CHART, f"--set=plainText={plain_text}", *options)

    def install(self, *options):
        notes = self.helm("install", "--set=init=true", "--wait", *options)
        self.wait_until_healthy()
        return notes

    def create_secrets(self):
        self.shell(self.block("--client reports --secrets").partition("helm install")[0])

    def install_securely(self):
        notes = self.run_block("--client reports --secrets")
        self.wait_until_healthy()
        return notes

    def identity(self, client="operator"):
        """The options with which a command outside the pods uses the Secret of a client."""
        data = json.loads(kubectl("get", "secret", f"{self.name}-{client}", "--output=jsonpath={.data}"))
        files = {"ca": "ca.crt", "cert": "tls.crt", "key": "tls.key"}
        for file in files.values():
            (self.directory / f"{client}-{file}").write_bytes(base64.b64decode(data[file]))
        return [f"--{option}={self.directory}/{client}-{file}" for option, file in files.items()]

    def attempt(self, *arguments):
        return attempt("kubectl", "exec", f"{self.name}-0", "--", "leasehold", *arguments)

    def run(self, *arguments):
        return kubectl("exec", f"{self.name}-0", "--", "leasehold", *arguments)

    def nodes(self):
        return [row for row in json_rows(self.attempt("--output=json", "status").stdout) if row["kind"] == "node"]

    def selector(self, component):
        return f"--selector=app.kubernetes.io/instance={self.name},app.kubernetes.io/component={component}"

    def get(self, kind, component="node"):
        return {it["metadata"]["name"]: it for it in json.loads(kubectl("get", kind, self.selector(component), "--output=json"))["items"]}

    def uids(self, kind="pods", component="node"):
        return {it["metadata"]["uid"] for it in self.get(kind, component).values()}

    def ready(self, component="node"):
        is_ready = lambda pod: any(it["type"] == "Ready" and it["status"] == "True" for it in pod["status"].get("conditions", []))
        return [name for name, pod in self.get("pods", component).items() if is_ready(pod) and "deletionTimestamp" not in pod["metadata"]]

    def wait(self, condition, description):
        return wait_for(condition, description, *self.kubernetes.processes, *self.leases, pause=1)

    def wait_until_healthy(self, nodes=3):
        self.wait(lambda: len(self.ready()) == nodes and self.attempt("status").returncode == 0, f"{nodes} healthy nodes")

    def wait_for_status(self, words):
        self.wait(lambda: words in self.attempt("status", "--timeout=3s").stderr, f"`status` to say {words!r}")

    def remedy(self, words):
        """Waits until `status` prints a command with these words. Returns it as a line for the shell."""
        output = lambda: (done := self.attempt("status")).stderr + done.stdout
        found = self.wait(lambda: re.search(f"`(leasehold [^`]*{words}[^`]*)`", output()), f"`status` to advise {words!r}")
        return f"kubectl exec -i {self.name}-0 -- {found[1]}"

    def wait_for_jobs(self):
        """Waits for all init Jobs to finish, and returns their logs."""
        has_ended = lambda job: job["status"].get("succeeded") or job["status"].get("failed")
        self.wait(lambda: all(map(has_ended, self.get("jobs", "init").values())), "the end of the Jobs")
        return kubectl("logs", self.selector("init"), "--tail=-1")

    def lose_volumes(self, *endings):
        """Deletes the volumes of these pods, and waits until the pods run on new ones."""
        pods = [f"{self.name}-{ending}" for ending in endings]
        claims = [f"data-{pod}" for pod in pods]
        volumes = lambda: set(kubectl("get", "pvc", *claims, "--ignore-not-found", "--output=jsonpath={..volumeName}").split())
        old = volumes()
        self.shell(
            self.block("delete pvc data-leasehold-1")
            .replace("pvc data-leasehold-1", f"pvc {' '.join(claims)}")
            .replace("pod leasehold-1", f"pod {' '.join(pods)}")
        )
        self.wait(lambda: len(volumes() - old) == len(pods), "new volumes")
        for pod in pods:
            self.wait(lambda: attempt("kubectl", "exec", pod, "--", "leasehold", "--version").returncode == 0, f"the start of {pod}")

    def client(self, *arguments):
        """A command outside the pods, which uses the Services as a pod does."""
        return ["leasehold", f"--endpoints={self.endpoint}", f"--store={self.address(f'{self.name}-store', 7300)}", *arguments]


class ContendedLease:
    """Within this block, the holder must keep its lease. A rival asks for the resource twice a second, each time as a new client."""

    def __init__(self, release, ttl, *options):
        self.release, self.ttl, self.options = release, ttl, options
        self.statuses, self.has_two_holders, self.is_over = [], False, threading.Event()

    def __enter__(self):
        # The program exits when its standard input is closed.
        command = self.release.client(*self.options, "lock", "held", f"--ttl={self.ttl}", "--wait=1m", "--", "sh", "-c", "echo holding; cat")
        self.holder = Process(self.release.directory, "holder", command, stdin=subprocess.PIPE)
        wait_for(lambda: "holding" in self.holder.output(), "the holder's lease", self.holder)
        self.rival = threading.Thread(target=self.compete, daemon=True)
        self.rival.start()
        self.release.leases.append(self)
        self.wait_for_rival()
        return self

    def compete(self):
        # The per-node Services also route to nodes that are not ready.
        endpoints = [self.release.endpoint, ",".join(self.release.address(f"{self.release.name}-{number}") for number in range(3))]
        while not self.is_over.wait(0.5):
            command = ["leasehold", f"--endpoints={endpoints[len(self.statuses) % 2]}", *self.options, "--timeout=2s", "acquire", "held", "--ttl=1s"]
            status = attempt(*command).returncode
            self.has_two_holders |= status == 0 and self.holder.poll() is None
            self.statuses.append(status)

    def check(self):
        expect(not self.has_two_holders, "two holders: the rival got the lease while the holder ran")
        expect(self.holder.poll() is None, f"the holder has lost its lease:{self.holder.last_lines()}")

    def wait_for_rival(self, status=HELD):
        """Waits until two new attempts in a row, one at each kind of endpoint, have ended with this status."""
        first = len(self.statuses) + 1
        wait_for(lambda: self.statuses[first:][-2:] == [status] * 2, f"the rival to end with {status}", self)

    def __exit__(self, error, *_):
        self.release.leases.remove(self)
        self.is_over.set()
        self.rival.join()
        try:
            if not error:
                self.check()
        finally:
            self.holder.stdin.close()
            self.holder.stop()
