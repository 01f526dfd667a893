"""The calls of the client libraries, through their conformance drivers. A client has its connections, unless the row says "new".

A commit needs two trips: one from the client to the leader, and one from there to a follower. A read needs the same two.
"""

import signal

from lab import Lab, wait_promptly
from rows import KIB, MIB, Table
from testkit import expect

TABLE = Table(slack=0.5)
row, store_row = TABLE.row, TABLE.store_row
# Milliseconds. Few renewals of such a lease fall into a measurement.
LONG_TTL = 600_000
WITHOUT_SHARDS = ("Java", "Node")


def acquire(client, resource, ttl=LONG_TTL, **options):
    return client.acquire(resource, ttl, **options)


def finish(requests):
    return [request.succeeds() for request in list(requests)]


def release(*leases):
    finish(lease.send("release") for lease in leases)


def acquire_all(lab, count):
    prefix = f"{lab.name()}/"
    request = lab.client().send("acquire_all", resources=[f"{prefix}{number}" for number in range(count)], ttl=LONG_TTL, wait=60_000)
    expect(len(request.succeeds()["tokens"]) == count, f"acquire_all has not returned {count} tokens")
    return prefix, request.id


def held_lease(lab):
    return acquire(lab.client(), lab.name())


# --- Leases


@row("acquire", 2, {}, fsyncs=1)
@row("acquire a shared lease", 2, {"shared": True}, fsyncs=1)
@row("acquire a slot", 2, {"slots": 8}, fsyncs=1)
@row("acquire a free resource, willing to wait", 2, {"wait": 60_000}, fsyncs=1)
def acquire_free(lab, options):
    client = lab.client()
    with lab.timed():
        lease = acquire(client, lab.name(), **options)
    release(lease)


@row("a refused try-lock", 2, fsyncs=1)
def refused(lab):
    client, held = lab.client(role="other"), lab.once(held_lease)
    with lab.timed():
        client.start_acquire(held.resource).fails("HELD")


@row("release", 2, "release", fsyncs=1)
@row("abandon", 2, "abandon", fsyncs=1)
def end(lab, op):
    lease = held_lease(lab)
    with lab.timed():
        lease.send(op).succeeds()


@row("64 concurrent acquires", 2, target=3, fsyncs=3)
def acquire_many(lab):
    client = lab.client()
    with lab.timed():
        leases = [request.lease() for request in [client.start_acquire(lab.name(), LONG_TTL) for _ in range(64)]]
    release(*leases)


@row("hand-over, ttl 30 s", 2, 30_000, target=2.3, fsyncs=1)
@row("hand-over, ttl 60 s", 2, 60_000, target=2.3, fsyncs=1)
@row("hand-over, ttl 10 min", 2, LONG_TTL, target=2.3, fsyncs=1)
def hand_over(lab, ttl):
    lease = held_lease(lab)
    waiter = lab.client(role="other").start_acquire(lease.resource, ttl, wait=-1)
    lab.wait_for_waiter(lease.resource)
    with lab.timed():
        released, granted = lease.send("release"), waiter.lease()
    released.succeeds()
    release(granted)


@row("`acquire_all` of 10", 2, 10, fsyncs=2)
@row("`acquire_all` of 100", 2, 100, fsyncs=2)
def acquire_set(lab, count):
    lab.client()
    with lab.timed():
        _, of = acquire_all(lab, count)
    lab.client().send("release_all", of=of).succeeds()


@row("release a set of 10", 2, 10, fsyncs=2)
@row("release a set of 100", 2, 100, fsyncs=2)
def release_set(lab, count):
    _, of = acquire_all(lab, count)
    with lab.timed():
        lab.client().send("release_all", of=of).succeeds()


@row("`set_note`", 2, fsyncs=1)
def set_note(lab):
    lease = lab.once(held_lease)
    with lab.timed():
        lease.send("set_note", note=lab.name()).succeeds()


@row("`get`", 2, fsyncs=0)
def get(lab):
    lease = lab.once(held_lease)
    with lab.timed():
        lab.client().send("get", resource=lease.resource).succeeds()


@row("`list` of 10", 2, fsyncs=0)
def list_leases(lab):
    prefix, _ = lab.once(acquire_all, 10)
    with lab.timed():
        listed = lab.client().send("list", prefix=prefix).succeeds()["resources"]
    expect(len(listed) == 10, f"list has returned {listed}")


def observe(client, lease):
    client.send("observe", resource=lease.resource)
    wait_promptly(lambda: (lease.token, "") in client.leaders, "the first result of an observer")


@row("the first result of `observe`", 2, fsyncs=0)
def observe_first(lab):
    lease = held_lease(lab)
    with lab.timed():
        observe(lab.client(), lease)
    release(lease)


@row("from `set_note` to its observer", 2, fsyncs=1)
def observe_change(lab):
    client, lease = lab.client(role="other"), held_lease(lab)
    observe(client, lease)
    # After this call, the observer's watch is open.
    client.send("get", resource=lease.resource).succeeds()
    with lab.timed():
        request = lease.send("set_note", note="new")
        wait_promptly(lambda: (lease.token, "new") in client.leaders, "the note at the observer")
    request.succeeds()
    release(lease)


def start_shards(lab, count):
    worker = lab.client().send("shards", resource=lab.name(), slots=count, worker="worker", ttl=30_000, work="hold")
    wait_promptly(lambda: len(worker.work) >= count or worker.answer, f"{count} shards")
    expect(not worker.answer, f"the worker has ended with {worker.answer}")
    return worker


def stop_shards(worker):
    finish([worker.driver.send("cancel", of=worker.id), worker])


# A worker joins its group, reads the group, and claims its shards.
@row("start 10 shards", 6, 10, target=15, without=WITHOUT_SHARDS)
@row("start 1,000 shards", 6, 1000, target=15, without=WITHOUT_SHARDS)
def shards_start(lab, count):
    with lab.timed():
        worker = start_shards(lab, count)
    stop_shards(worker)


# A worker releases its shards, and its own lease.
@row("stop 1,000 shards", 4, target=10, without=WITHOUT_SHARDS)
def shards_stop(lab):
    worker = start_shards(lab, 1000)
    with lab.timed():
        stop_shards(worker)


# A new connection costs one trip for TCP, and one for TLS.
@row("acquire by a new client, leader listed first", 3, 0, target=4.5, starts_clients=True)
@row("acquire by a new client, leader listed last", 3, 2, target=4.5, starts_clients=True)
@row("the same with TLS", 4, 2, target=5.5, starts_clients=True, is_secure=True)
def first_acquire(lab, position):
    client = lab.new_client(endpoints=lab.once(Lab.endpoints_with_leader_at, position))
    with lab.timed():
        lease = acquire(client, lab.name())
    release(lease)
    client.signal(signal.SIGKILL)


# --- The store


def call(lease, name, keys=("key",), size=100):
    return lease.send("store", call=name, keys=list(keys), size=size)


def keys(count, prefix="key"):
    return [f"{prefix}{number}" for number in range(count)]


def writer(lab, engine):
    """A lease that has written before."""
    lease = acquire(lab.client(engine), lab.name())
    call(lease, "put").succeeds()
    return lease


def with_values(lab, engine, count, size):
    lease = writer(lab, engine)
    for first in range(0, count, 1000):
        call(lease, "put", keys(min(count, 1000), f"value/{first}/"), size).succeeds()
    return lease


@store_row("put 100 B", "put", 1, 100, fsyncs=1)
@store_row("put 200 KiB", "put", 1, 200 * KIB, slack=2, fsyncs=1)
@store_row("put 1 MiB", "put", 1, MIB, slack=2, fsyncs=1)
@store_row("write 9 keys", "put", 9, 100, fsyncs=1)
@store_row("write 1,000 keys", "put", 1000, 100, slack=2, fsyncs=1)
@store_row("append 100 B", "append", 1, 100, fsyncs=1)
def write(lab, engine, mutation, count, size):
    lease, names = lab.once(writer, engine), keys(count, f"{mutation}/{size}/")
    with lab.timed():
        call(lease, mutation, names, size).succeeds()


@store_row("append 100 B to 900 kB", fsyncs=1)
def append_to_large(lab, engine):
    lease = lab.once(with_values, engine, 1, 900_000)
    with lab.timed():
        call(lease, "append", ["value/0/0"]).succeeds()


@store_row("delete", fsyncs=1)
def delete(lab, engine):
    lease = lab.once(writer, engine)
    call(lease, "put").succeeds()
    with lab.timed():
        call(lease, "delete").succeeds()


@store_row("the first put of a lease", "put", fsyncs=1)
@store_row("the first get of a lease", "get", fsyncs=1)
@store_row("`once`, with empty work", "once", calls=2, fsyncs=2)
def first_call(lab, engine, name):
    lease = acquire(lab.client(engine), lab.name())
    with lab.timed():
        size = call(lease, name).succeeds()["size"]
    expect(size == (name == "once"), f"{name} has returned {size}")
    release(lease)


# The first write leaves alone, and the others follow together.
@store_row("16 concurrent puts under one lease", slack={"embedded": 2, "PostgreSQL": 3}, fsyncs=3)
def concurrent_puts(lab, engine):
    lease = lab.once(writer, engine)
    with lab.timed():
        finish(call(lease, "put", [key]) for key in keys(16))


def writers(lab, engine):
    return [request.lease() for request in [lab.client(engine).start_acquire(lab.name(), LONG_TTL) for _ in range(16)]]


@store_row("16 concurrent puts under 16 leases", slack={"embedded": 2, "PostgreSQL": 3}, fsyncs=3)
def puts_of_many_leases(lab, engine):
    leases = lab.once(writers, engine)
    with lab.timed():
        finish(call(lease, "put") for lease in leases)


@store_row("put under a grant", "put", fsyncs=1)
@store_row("append under a grant", "append", fsyncs=1)
def write_under_grant(lab, engine, mutation):
    lease = lab.once(with_values, engine, 0, 0)
    with lab.timed():
        lease.write(mutation, "key", "x" * 100).succeeds()


@store_row("fenced get of 100 B", "get", 1, 100, fsyncs=0)
@store_row("fenced get of 1 MiB", "get", 1, MIB, slack=2, fsyncs=0)
@store_row("fenced list of 10 keys", "list", 10, 100, fsyncs=0)
@store_row("fenced list of 10,000 keys", "list", 10_000, 100, slack=2, fsyncs=0)
def read(lab, engine, name, count, size):
    lease = lab.once(with_values, engine, count, size)
    with lab.timed():
        found = call(lease, name, ["value/0/0" if name == "get" else "value/"]).succeeds()["size"]
    expect(found == (size if name == "get" else count), f"{name} has returned a size of {found}")


@store_row("plain get of 100 B", fsyncs=0)
def plain_get(lab, engine):
    reader = lab.client(engine, role="other")
    lease = lab.once(with_values, engine, 1, 100)
    with lab.timed():
        reader.reads(lease.resource, "value/0/0", "x" * 100)


# --- The fence in the application's database

SQL_DRIVERS = {"Rust": "tokio-postgres", "Python": "psycopg", "asyncio": "asyncpg", "Go": "pgx", "Java": "jdbc", "Node": "node-pg"}


def application(lab):
    return lab.application(SQL_DRIVERS[lab.interface])


@row("SQL fence of a lease", 1, 1)
@row("SQL fence of a set of 10", 1, 10)
def sql_fence(lab, count):
    program = lab.once(application)
    program.acquire(*[lab.name() for _ in range(count)])
    # Some drivers send `begin` only with the first statement.
    program.run("begin", "select 1")
    with lab.timed():
        program("fence")
    program.run("commit", "release")


# This row is the last one, because it changes the leader. The first pair after a transfer can only learn of it.
@row("acquire after a leader transfer", 2, target=2.3)
def after_transfer(lab):
    release(held_lease(lab))
    lab.cluster.run("cluster", "transfer-leader")
    release(held_lease(lab))
    release(held_lease(lab))
    acquire_free(lab, {})
