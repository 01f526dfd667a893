"""A node and a store with TLS and an access file, and their clients."""

import base64
import http.client
import json
import os
import ssl
import uuid
from contextlib import closing
from pathlib import Path

from testkit import LEASEHOLD, TIMEOUT, Client, Cluster, Daemon, json_rows, run, wait_for

LEASES, STORE = "/leasehold.lease.v1.LeaseService", "/leasehold.store.v1.StoreService"
RULES = """
[[rule]]
principals = ["cn:operator"]
resources = [""]
may = ["admin", "force", "hold", "inspect", "read", "write"]
"""
TEAM_RULE = """
[[rule]]
principals = ["jwt:corp:system:serviceaccount:{namespace}:*", "group:corp:team-{namespace}"]
resources = ["apps/{namespace}/"]
may = ["hold", "inspect", "read", "write"]
"""
OK = "OK"


def replace_file(path: Path, text: str) -> None:
    """Writes the file atomically, because a server or a client may read it at any time."""
    path.with_suffix(".new").write_text(text)
    path.with_suffix(".new").replace(path)


def outcome(answer: dict) -> str:
    """OK, or the reason of an error."""
    return answer.get("reason", answer.get("code", OK))


def mutation(kind: str, key: str, size: int = 0) -> dict:
    return {kind: {"key": key} | ({"value": base64.b64encode(os.urandom(size)).decode()} if size else {})}


class SharedCluster(Cluster):
    """One node and a store. Its CLI is the operator's. `sections` are added to the access file."""

    def __init__(self, directory: Path, sections: str, tls: str = "", has_store: bool = True, limits: str = "") -> None:
        self.certs, self.access = directory / "certs", directory / "access.toml"
        run(LEASEHOLD, "certs", self.certs, "--host=127.0.0.1", "--client=operator")
        self.set_access(sections)
        files = f'certificate = "{self.certs}/server.pem"\nkey = "{self.certs}/server.key"\nca = "{self.certs}/ca.pem"'
        self.security = f'access = "{self.access}"\n[tls]\n{files}\nrequire_client_certificate = false\n{tls}\n'
        super().__init__(directory, settings=f"{self.security}[limits]\n{limits}\n", size=1)
        self.id = self.rows("status")[-1]["cluster_id"]
        if has_store:
            self.start_store(self.new_store())

    def environment(self) -> dict[str, str]:
        files = {"CA": "ca.pem", "CERT": "operator.pem", "KEY": "operator.key"}
        return super().environment() | {f"LEASEHOLD_{name}": str(self.certs / file) for name, file in files.items()}

    def set_access(self, sections: str) -> None:
        replace_file(self.access, RULES + (TEAM_RULE if "[[issuer]]" in sections else "") + sections)

    def new_store(self, settings: str = "") -> Daemon:
        self.stores.append(Daemon(self.directory, f"store-{len(self.stores)}", "store", f"{settings}\n{self.security}"))
        self.store = self.stores[0].address
        return self.stores[-1]

    def start_store(self, store: Daemon, *prefix: str) -> None:
        """Binds the first store at its first start. `prefix` is a command that runs the store."""
        store.start(*prefix, LEASEHOLD, **self.environment())
        wait_for(lambda: "listening" in store.process.output(), "a store that listens", store.process)
        if len(self.stores) == 1 and not store.process.log_start:
            self.run("data", "adopt", self.id)
        is_serving = lambda: self.attempt("data", "list", "probe", "--store", store.address).returncode == 0
        wait_for(is_serving, "a store that serves", store.process)

    def restart(self) -> None:
        for daemon in self.nodes + self.stores:
            daemon.stop()
        self.nodes[0].start(LEASEHOLD)
        wait_for(lambda: self.attempt("list", "--timeout=1s").returncode == 0, "a node that serves", self.nodes[0].process)
        for store in self.stores:
            self.start_store(store)

    def member(self, token: str | None) -> "Member":
        return Member(self, token)

    def wait_until(self, token: str, expected: str) -> None:
        """Waits until the node and the store answer reads of the team `billing` with this outcome."""
        member = self.member(token)
        wait_for(lambda: member.reads() == {expected}, f"the outcome {expected}", *self.processes, timeout=60, pause=0.1)

    def wait_until_accepted(self, token: str) -> None:
        self.wait_until(token, OK)


class Member(Client):
    """A client with a bearer token, over the CLI and over HTTP/JSON. Without a token, it is the operator."""

    def __init__(self, cluster: SharedCluster, token: str | None) -> None:
        super().__init__(cluster.endpoints, cluster.store)
        self.cluster, self.file = cluster, cluster.directory / f"{uuid.uuid4().hex}.token"
        self.tls: ssl.SSLContext | None = ssl.create_default_context(cafile=cluster.certs / "ca.pem")
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        if not token:
            self.tls.load_cert_chain(cluster.certs / "operator.pem", cluster.certs / "operator.key")
        self.use(token or "")

    def use(self, token: str) -> None:
        self.token = token
        replace_file(self.file, token)

    def variables(self) -> dict[str, str]:
        """The client's variables, without the prefix LEASEHOLD_."""
        return {"ENDPOINTS": self.endpoints[0], "STORE": self.store, "CA": str(self.cluster.certs / "ca.pem"), "BEARER_FILE": str(self.file)}

    def environment(self) -> dict[str, str]:
        return os.environ | {f"LEASEHOLD_{name}": value for name, value in self.variables().items()}

    def post(self, path: str, body: bytes, content_type: str) -> tuple[http.client.HTTPConnection, http.client.HTTPResponse]:
        address = self.store if path.startswith(STORE) else self.endpoints[0]
        if self.tls:
            connection = http.client.HTTPSConnection(address, timeout=TIMEOUT, context=self.tls)
        else:
            connection = http.client.HTTPConnection(address, timeout=TIMEOUT)
        connection.request("POST", path, body, {"Content-Type": content_type} | ({"Authorization": f"Bearer {self.token}"} if self.token else {}))
        return connection, connection.getresponse()

    def call(self, path: str, **fields: object) -> dict:
        connection, response = self.post(path, json.dumps(fields).encode(), "application/json")
        with closing(connection):
            return json.loads(response.read())

    def watch(self, prefix: str) -> list[dict]:
        """All messages of a watch, once it has ended."""
        body, messages = json.dumps({"prefix": prefix}).encode(), []
        connection, response = self.post(f"{LEASES}/Watch", len(body).to_bytes(5) + body, "application/connect+json")
        with closing(connection):
            while envelope := response.read(5):
                messages.append(json.loads(response.read(int.from_bytes(envelope[1:]))))
        return messages

    def try_acquire(self, resource: str) -> dict:
        return self.call(f"{LEASES}/Acquire", resource=resource, requestId=base64.b64encode(os.urandom(16)).decode(), ttl="3600s")

    def acquire(self, resource: str) -> dict:
        answer = self.try_acquire(resource)
        assert "lease" in answer, answer
        return answer["lease"]

    def renews(self, lease: dict) -> bool:
        """Whether a renewal by the request id confirms the lease."""
        answer = self.call(f"{LEASES}/Renew", requestIds=[lease["requestId"]])
        return answer.get("results", [{}])[0].get("claim", {}).get("lease", {}).get("token") == lease["token"]

    def write(self, lease: dict, *mutations: dict) -> str:
        """The outcome of a write. Retries while the store cannot ask its cluster, because nothing was applied then."""
        fields = {name: lease[name] for name in ("resource", "token", "proof")} | {"mutations": mutations or [mutation("put", "key", 1)]}
        return wait_for(lambda: {outcome(self.call(f"{STORE}/Write", **fields))} - {"CLUSTER_UNAVAILABLE"}, "a store that can check the token").pop()

    def reads(self, resource: str = "apps/billing/job") -> set[str]:
        """The outcomes of a read from the node, and of one from the store."""
        return {outcome(self.call(f"{LEASES}/Get", resource=resource)), outcome(self.call(f"{STORE}/Get", resource=resource, key="key"))}


def findings(client: Client, reason: str, command: str = "status") -> list[dict]:
    """The findings of `status` or `doctor` that have this reason."""
    return [it for it in json_rows(client.attempt("--output=json", command).stdout)[-1]["findings"] if it["reason"] == reason]
