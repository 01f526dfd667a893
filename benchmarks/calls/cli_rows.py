"""The commands of the CLI. Each is a new client, so its minimum includes one trip for the connection. The leader is the last endpoint."""

import json
import signal
import subprocess
from http.client import HTTPConnection

from lab import LEASE_SERVICE
from rows import MIB, Table
from testkit import TIMEOUT, Process, attempt, expect, json_rows

TABLE = Table(slack=1.5)
row, store_row = TABLE.row, TABLE.store_row


def endpoints(lab):
    return ",".join(lab.endpoints_with_leader_at(2))


def command(lab, *arguments, store=None):
    return [lab.cluster.binary, "--output=json", "--endpoints", lab.once(endpoints), *(["--store", store.address] if store else []), *arguments]


def call(lab, *arguments, store=None, input=None, status=0):
    """Runs a command, and returns its rows. As with any `lab.timed()`, only the last call of a try counts."""
    line = command(lab, *arguments, store=store)
    with lab.timed():
        done = attempt(*line, env=lab.cluster.environment(), input=input)
    expect(done.returncode == status, f"{arguments} ended with {done.returncode}, expected {status}: {done.stderr}")
    return json_rows(done.stdout)


def acquire(lab, *options):
    return call(lab, "acquire", lab.name(), "--ttl=10m", *options)[0]


def under(lease):
    return lease["resource"], f"--token={lease['token']}"


# --- Leases

row("`acquire`", 3, fsyncs=1)(acquire)
row("`acquire --shared`", 3, "--shared", fsyncs=1)(acquire)
row("`acquire --slots`", 3, "--slots=8", fsyncs=1)(acquire)
row("`acquire` with TLS", 4, fsyncs=1, is_secure=True)(acquire)


@row("`acquire`, refused", 3, fsyncs=1)
def refused(lab):
    call(lab, "acquire", lab.once(acquire)["resource"], status=75)


@row("`renew`", 3, ["renew"], fsyncs=1)
@row("`release`", 3, ["release"], fsyncs=1)
@row("`revoke --no-wait`", 3, ["revoke", "--reason=benchmark", "--no-wait"], fsyncs=1)
@row("`force-release`", 3, ["force-release", "--reason=benchmark"], fsyncs=1)
def with_token(lab, arguments):
    call(lab, *arguments, *under(acquire(lab)))


@row("`set-note`", 3, fsyncs=1)
def set_note(lab):
    lease = lab.once(acquire)
    call(lab, "set-note", lease["resource"], lab.name(), "--request-id", lease["request_id"])


@row("`get`", 3, ["get"], fsyncs=0)
@row("`list`", 3, ["list"], fsyncs=0)
@row("`observe --first`", 3, ["observe", "--first"], fsyncs=0)
@row("`history`", 3, ["history"], fsyncs=0)
def read(lab, arguments):
    lease = lab.once(acquire)
    rows = call(lab, *arguments, lease["resource"])
    expect(str(lease["token"]) in str(rows), f"{arguments} has printed {rows}, without the token")


@row("`lock NAME true`", 5, ["lock"], fsyncs=2)
@row("`lock --shared NAME true`", 5, ["lock", "--shared"], fsyncs=2)
@row("`elect NAME true`", 5, ["elect"], fsyncs=2)
def lock(lab, arguments):
    call(lab, *arguments, lab.name(), "true")


@row("hand-over to `acquire --wait`, ttl 60 s", 2, target=2.3, fsyncs=1)
def hand_over(lab):
    lease = acquire(lab)
    waiter = Process(lab.directory, "waiter", command(lab, "acquire", lease["resource"], "--ttl=60s", "--wait=forever"), stdout=subprocess.PIPE)
    lab.wait_for_waiter(lease["resource"])
    holder = HTTPConnection(lab.once(endpoints).rpartition(",")[2], timeout=TIMEOUT)
    holder.connect()
    release = json.dumps({"resource": lease["resource"], "token": lease["token"]}).encode()
    with lab.timed():
        holder.request("POST", f"{LEASE_SERVICE}/Release", release, {"Content-Type": "application/json"})
        expect(json.load(holder.getresponse()).get("wasHeld"), "the release has failed")
        expect(b"token" in waiter.stdout.readline(), f"the waiter has failed:{waiter.last_lines()}")
    waiter.finish()
    holder.close()


# One request lists the members, and one asks each of them.
@row("`status`", 4, ["status"])
@row("`cluster set`, to show the settings", 3, ["cluster", "set"])
def inspect(lab, arguments):
    call(lab, *arguments)


@row("`cluster backup`", 3)
def cluster_backup(lab):
    call(lab, "cluster", "backup", lab.directory / lab.name())


# --- The store. The lease's proof spares the store a question to the cluster.


def data(lab, engine, name, lease, *arguments, input=None):
    return call(lab, "data", name, *under(lease), f"--proof={lease['proof']}", *arguments, store=lab.store(engine), input=input)


def with_value(lab, engine, size):
    lease = acquire(lab)
    data(lab, engine, "put", lease, "key", "-", input="x" * size)
    return lease


@store_row("`data put` of 100 B", "put", 100, other_trips=1, fsyncs=1)
@store_row("`data put` of 1 MiB", "put", MIB, other_trips=1, slack=4, fsyncs=1)
@store_row("`data append` of 100 B", "append", 100, other_trips=1, fsyncs=1)
def write(lab, engine, name, size):
    data(lab, engine, name, lab.once(with_value, engine, 0), name, "-", input="x" * size)


@store_row("`data delete`", other_trips=1, fsyncs=1)
def delete(lab, engine):
    data(lab, engine, "delete", with_value(lab, engine, 100), "key")


@store_row("`data fence`", other_trips=1, fsyncs=1)
def fence(lab, engine):
    data(lab, engine, "fence", acquire(lab))


@store_row("`data get` of 100 B", "get", 100, other_trips=1, fsyncs=0)
@store_row("`data get` of 1 MiB", "get", MIB, other_trips=1, slack=4, fsyncs=0)
@store_row("`data list`", "list", 100, other_trips=1, fsyncs=0)
def read_data(lab, engine, name, size):
    [entry] = data(lab, engine, name, lab.once(with_value, engine, size), "key")
    expect(len(entry["value"]) == size, f"data {name} has printed {len(entry['value'])} bytes, expected {size}")


@store_row("`once NAME true`", calls=2, other_trips=5, fsyncs=2)
def once(lab, engine):
    call(lab, "once", lab.name(), "true", store=lab.store(engine))


def filled_store(lab):
    store, lease = lab.new_store("embedded"), acquire(lab)
    for key in range(8):
        call(lab, "data", "put", *under(lease), f"key{key}", "-", store=store, input="x" * MIB)
    return store


# Only the embedded engine has these backups. The targets allow for TCP's slow start.
@row("`data backup` of 8 MiB", 2, target=12)
def backup(lab):
    file = lab.directory / lab.name()
    call(lab, "data", "backup", file, store=lab.once(filled_store))
    return file


# A restore begins, sends the values and ends. Then it binds the store to the cluster.
@row("`data restore` of 8 MiB", 8, target=20)
def restore(lab):
    file, store = lab.once(backup), lab.new_store("embedded", is_bound=False)
    call(lab, "data", "restore", "--replaces=none", file, store=store)
    store.stop(signal.SIGKILL)
