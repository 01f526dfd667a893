"""The scenario that runs the table in inputs.py. It runs one driver at a time, to leave CPU time for the other scenarios."""

import base64
import itertools
import json
import os
import re
import signal
import socket
import subprocess
import threading
from contextlib import ExitStack, suppress

import testkit
from cluster import BEARER_TOKEN, WAIT_TIMEOUT, Cluster, free_port, replace_file, wait_for
from driver import HOUR, environment, expect
from input_files import PASSWORD, create_files
from inputs import CAS, CHAIN, ROWS, File, Result, Row
from sandbox import with_files
from scenarios import scenario
from testbed import Testbed
from testkit import Failure

HOSTS = {"/etc/hosts": f"127.0.0.1 localhost lease_hold.test {socket.gethostname()}\n"}
CLEAN = {"ENDPOINTS": "{node}", "STORE": "{store}", "RESOURCE": "service/{n}", "TOKEN": "{token}", "PROOF": "{proof}"}
CERTIFICATE = {"CERT": File(CHAIN), "KEY": File("{key}")}
# Besides a variable's name, these words name its setting. The CLI takes the resource as an argument.
SETTINGS = {"ENDPOINTS": "endpoint|address", "STORE": "store|endpoint|address", "TOKEN": "--token", "RESOURCE": "resource|argument"}


class Refusal(Failure):
    """The client has refused its input. The text is its error."""


class Probe:
    """A driver that answers one request at a time, or has refused its variables."""

    def __init__(self, stack: ExitStack, testbed: Testbed, name: str, command: list, variables: dict[str, str]) -> None:
        self.process = stack.enter_context(
            testkit.Process(testbed.directory, name, command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=variables)
        )
        self.ids, timer = itertools.count(1), threading.Timer(3 * WAIT_TIMEOUT, self._kill)
        timer.daemon = True
        timer.start()
        stack.callback(timer.cancel)
        stack.callback(self._kill)

    def _kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)

    def send(self, op: str, **fields: object) -> dict:
        """Returns the response, or raises the `Refusal`."""
        request = {"id": next(self.ids), "op": op, **fields}
        with suppress(BrokenPipeError):
            os.write(self.process.stdin.fileno(), json.dumps(request).encode() + b"\n")
        answer = next((it for it in map(json.loads, self.process.stdout) if it.get("id") == request["id"]), None)
        if answer is None:
            expect(self.process.wait() > 0, f"the driver has not answered {request}:{self.process.last_lines(3)}")
            # The indented lines of a stack trace could contain the expected words by chance.
            raise Refusal("\n".join(line for line in self.process.output().splitlines() if line[:1].strip()))
        # A driver may create its store client and its grant when it first needs them.
        if answer.get("error") == "BAD_FIELD" and op == "put_inherited":
            raise Refusal(answer["message"])
        return answer

    def ask(self, op: str, error: str | None = None, **fields: object) -> dict:
        """Returns the response, which must have this `error`."""
        answer = self.send(op, **fields)
        expect(answer.get("error") == error, f"`{op}` must {f'fail with {error}' if error else 'succeed'}, but got {answer}")
        return answer


class Table:
    """A cluster with TLS, a plain one, and the values that the rows refer to."""

    def __init__(self, testbed: Testbed) -> None:
        self.testbed, self.numbers = testbed, itertools.count()
        self.secure, self.plain = testbed.cluster, testbed.start_cluster("plain", has_store=True)
        self.command = with_files(testbed, HOSTS, testbed.command)
        files = create_files(testbed.directory / "openssl", (self.secure.certs / "ca.pem").read_text())
        self._add_last_ca(files)
        keys = re.findall(r"PRIVATE KEY-----\n(.*?)-----END", "".join(files.values()), re.DOTALL)
        self.secrets = {PASSWORD, BEARER_TOKEN, *re.findall(r"[\w+/]{32}", "".join(keys))}
        # A bound socket that does not listen refuses connections, and no other process can take its port.
        closed = testbed.stack.enter_context(socket.socket())
        closed.bind(("127.0.0.1", 0))
        common = files | {"closed": f"127.0.0.1:{closed.getsockname()[1]}", "password": PASSWORD, "bearer": BEARER_TOKEN}
        self.values = {
            cluster: common | self._addresses(cluster) | {"id": cluster.id(), "other_id": other.id()}
            for cluster, other in [(self.secure, self.plain), (self.plain, self.secure)]
        }

    def _add_last_ca(self, files: dict[str, str]) -> None:
        """Makes both servers trust the clients of `last_ca`, and gives the store a certificate of its intermediate."""
        cluster, directory = self.secure, self.testbed.directory / "openssl"
        replace_file(cluster.certs / "ca.pem", CAS.format_map(files))
        config, text = cluster.store_daemon.config, cluster.store_daemon.config.read_text()
        for old, new in [("server.pem", "store_chain"), ("server.key", "other_key")]:
            text = text.replace(str(cluster.certs / old), str(directory / new))
        config.write_text(text)
        (directory / "store_chain").write_text(files["store_leaf"] + files["intermediate"])
        (directory / "chain").write_text(CHAIN.format_map(files))
        cluster.tls.load_verify_locations(directory / "last_ca")
        cluster.tls.load_cert_chain(directory / "chain", directory / "key")
        cluster.restart_store(self.testbed.stack)
        wait_for(cluster.leader, "the node to reload its CA file")

    def _addresses(self, cluster: Cluster) -> dict[str, str]:
        """Each server has a relay, whose port is also open on ::1."""
        values = {}
        for name, target in [("node", cluster.addresses[0]), ("store", cluster.store)]:
            port = free_port()
            for host, family in [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)]:
                self.testbed.start_relay(target, socket.create_server((host, port), family=family))
            values |= {name: f"127.0.0.1:{port}", f"{name}_port": str(port)}
        return values

    def _value(self, given: str | File, values: dict[str, str]) -> str:
        """The value of a variable. A file's name has none of the words that a row expects."""
        if isinstance(given, str):
            return given.format_map(values)
        path = self.testbed.directory / f"input-{next(self.numbers)}.txt"
        path.write_bytes(given.edit(given.content.format_map(values)).encode(errors="surrogateescape"))
        return given.path.format(path=path)

    def check(self, row: Row) -> None:
        """Runs a driver with the row's variables, and checks the result."""
        cluster, number = self.plain if row.is_plain else self.secure, next(self.numbers)
        tls = {} if row.is_plain else {"CA": File(CAS)} | ({} if "BEARER_FILE" in row.variables else CERTIFICATE)
        given = CLEAN | tls | row.variables
        # The driver acquires one resource, and inherits the runner's lease on another. A lossy client reads the name with U+FFFD.
        own, inherited = (given["RESOURCE"].format(n=f"{number}{it}").encode(errors="surrogateescape").decode(errors="replace") for it in "ab")
        lease = cluster.acquire(inherited)
        values = self.values[cluster] | {"n": f"{number}b", "token": lease["token"], "proof": base64.b64decode(lease["proof"]).hex()}
        variables = {name: self._value(value, values) for name, value in given.items()}
        with ExitStack() as stack:
            probe = Probe(stack, self.testbed, f"probe-{number}", self.command, environment(variables) | {"LC_ALL": row.locale})
            try:
                self._use(probe, row, cluster, own, inherited)
            except Refusal as refusal:
                expect(row.result in (Result.REFUSED, Result.EXACT_OR_REFUSED), f"it is refused: {refusal}")
                self._check_refusal(row, variables, str(refusal), probe.process.output())
            else:
                expect(row.result != Result.REFUSED, "it is accepted")

    def _use(self, probe: Probe, row: Row, cluster: Cluster, own: str, inherited: str) -> None:
        if row.result == Result.OTHER_CLUSTER:
            probe.ask("acquire", "OTHER_CLUSTER", resource=own, ttl=HOUR, wait=0)
            expect(not cluster.token(own), "the cluster has granted a lease")
            return
        if row.result == Result.REFUSED and not row.variables.keys() & {"STORE", "TOKEN", "RESOURCE"}:
            # A library refuses before this request, and the CLI with it.
            probe.send("list", prefix=own)
            return
        if row.result != Result.REFUSED:
            token, state = probe.ask("acquire", resource=own, ttl=HOUR, wait=0)["token"], cluster.get(own)
            expect(state.get("lease", {}).get("token") == token, f"the lease is not on {own!a}")
            principal = "bearer:ci" if "BEARER_FILE" in row.variables else "cn:operator"
            expect(row.is_plain or state.get("principal") == principal, f"the principal is {state.get('principal')}, not {principal}")
        probe.ask("put_inherited", key="result", value="written")
        expect(cluster.value(inherited, "result") == "written", f"the write has not reached {inherited!a}")

    def _check_refusal(self, row: Row, variables: dict[str, str], error: str, log: str) -> None:
        # A secret in UTF-16 has a NUL after each character.
        shown = re.sub(r"\0|\\0|\\x00|\\u0000|\\u\{0\}", "", error + log)
        expect(not any(secret in shown for secret in self.secrets), f"the error shows a secret: {error}")
        missing = [words for words in row.says if not re.search(words, error)]
        expect(not missing, f"the error must say {missing}: {error}")
        names = [f"LEASEHOLD_{name}" for name in row.variables] + [SETTINGS[name] for name in row.variables if name in SETTINGS]
        names += [re.escape(os.path.basename(variables[name])) for name, value in row.variables.items() if isinstance(value, File)]
        expect(re.search("|".join(names), error, re.IGNORECASE), f"the error must name the setting or the file: {error}")


def claimed_variables(row: Row) -> set[str]:
    """A client has one identity, so a row with a bearer file excludes those with a certificate."""
    return {"CERT" if name in ("KEY", "BEARER_FILE") else name for name in row.variables}


def batches(rows: list[Row]) -> list[list[Row]]:
    """Groups the accepted rows that set different variables, because a JVM needs a second of CPU time to start and connect."""
    groups: list[list[Row]] = []

    def can_share(one: Row, other: Row) -> bool:
        are_alike = one.result == other.result == Result.ACCEPTED and one.is_plain == other.is_plain
        return are_alike and not claimed_variables(one) & claimed_variables(other)

    for row in rows:
        if group := next((group for group in groups if all(can_share(row, other) for other in group)), None):
            group.append(row)
        else:
            groups.append([row])
    return groups


def failures(table: Table, batch: list[Row]) -> list[str]:
    """Runs the rows in one process. If that fails, runs each row alone."""
    variables = {name: value for row in batch for name, value in row.variables.items()}
    together = batch[0]._replace(name=" + ".join(row.name for row in batch), variables=variables)
    try:
        table.check(together)
    except Failure as failure:
        alone = [text for row in batch for text in failures(table, [row])] if len(batch) > 1 else []
        return alone or [f"{together.name} -- {failure}"]
    return []


@scenario(87, is_secure=True, has_store=True)
def each_input_of_the_table_works_like_clean_input_or_is_refused_with_its_cause(testbed: Testbed) -> dict[str, int]:
    rows = [row for row in ROWS if re.search(testbed.rows, row.name)]
    expect(rows, f"no row of inputs.py matches {testbed.rows!r}")
    table = Table(testbed)
    found = [failure for batch in batches(rows) for failure in failures(table, batch)]
    expect(not found, "\n".join([f"{len(found)} of {len(rows)} rows have failed; repeat some with --rows REGEX", *found]))
    return {"scenarios": 1, "input_rows": len(rows)}
