"""`leasehold store` with `engine = "postgres"`: two stores on one database, through gRPC and the command."""

import itertools
import json
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import grpc
import psycopg

from servers import AS_POSTGRES, LEASEHOLD, PATIENCE, PGBOUNCER, ROOT, Server, add_standby, distant, pooler, programs, wait_for
from smoke import channel, refused, store_pb, store_rpc

SUCCESSOR = 1 << 40


class Replica:
    """A store that keeps nothing."""

    def __init__(self, folder, name, url, *settings):
        config, self.log = folder / f"{name}.toml", folder / f"{name}.log"
        config.write_text("\n".join(['engine = "postgres"', 'listen = "127.0.0.1:0"', f"postgres.url = {json.dumps(url)}", *settings,
                                     "[log]", 'format = "json"']))
        with open(self.log, "w") as log:
            # It also ends if these tests are killed.
            command = [LEASEHOLD, "store", "--config", config, "--stop-with-stdin"]
            self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stderr=log)

    def lines(self):
        return [json.loads(line) for line in self.log.read_text().splitlines() if line.startswith("{")]

    def address(self):
        listening = lambda: [line["fields"]["address"] for line in self.lines() if line["fields"]["message"] == "listening"]
        wait_for(lambda: listening() or self.process.poll() is not None, "a store that listens or ends")
        assert listening(), self.log.read_text()
        return listening()[0]

    def refusal(self):
        """The output of a store that must not start."""
        wait_for(lambda: self.process.poll() is not None or '"listening"' in self.log.read_text(), "a store that listens or ends")
        assert self.process.poll(), self.log.read_text()
        return self.log.read_text()

    def stub(self):
        return store_rpc.StoreServiceStub(channel(self.address()))


def append(store, resource, token, sequence, text, timeout=PATIENCE):
    mutation = store_pb.Mutation(append=store_pb.Append(key="log", value=text.encode()))
    return store.Write(store_pb.WriteRequest(resource=resource, token=token, sequence=sequence, mutations=[mutation]), timeout=timeout)


def reason(call):
    return refused(call)[1].reason


def log_of(store, resource, token=None):
    return store.Get(store_pb.GetRequest(resource=resource, key="log", token=token), timeout=PATIENCE).entry.value.decode()


@contextmanager
def replicas(folder, *urls, name="store"):
    started = [Replica(folder, f"{name}-{number}", url) for number, url in enumerate(urls)]
    try:
        yield started
    finally:
        for replica in started:
            replica.process.terminate()
            assert replica.process.wait(PATIENCE) == 0, replica.log.read_text()


def a_store_says_why_it_cannot_use_a_database(folder, primary):
    primary.sql("create database other")
    owned = lambda user: primary.url(user).removesuffix("postgres") + "owned"
    subprocess.run([LEASEHOLD, "data", "install-sql", owned("owner")], check=True)
    primary.set_standby_names("")
    for url, settings, expected in [
        (primary.url(), (), "synchronous_standby_names"),
        (primary.url().removesuffix("postgres") + "other", (), "leasehold data install-sql"),
        (owned("postgres"), (), "is a superuser"),
        (primary.url().replace(f":{primary.port}", ":1"), (), "no server of postgres.url can be used"),
        (primary.url() + "?sslmode=require", (), "postgres.authority"),
        ("postgresql://[", (), "postgres.url"),
    ]:
        assert expected in (said := Replica(folder, "refused", url, *settings).refusal()), said
    primary.sql("create role maker login createrole")
    subprocess.run(["psql", "--no-psqlrc", "-qc", "alter schema leasehold owner to postgres", owned("postgres")], check=True)
    for user in ["postgres", "maker"]:
        assert "the role owner owns objects" in (said := Replica(folder, "refused", owned(user)).refusal()), said
    assert Replica(folder, "refused", "postgresql://[").process.wait(PATIENCE) == 78, "an error in the config"
    single = Replica(folder, "single", primary.url(), "postgres.single = true")
    assert append(single.stub(), "single", 1, 1, "x").revision == 1
    single.process.terminate()
    assert single.process.wait(PATIENCE) == 0
    primary.set_standby_names("*")


def a_store_leaves_nothing_in_the_sessions_of_a_pooler_and_works_or_names_it(folder, primary):
    version = re.search(r"(\d+)\.(\d+)", subprocess.check_output([PGBOUNCER, "--version"], text=True)).groups()
    manages_statements = tuple(map(int, version)) >= (1, 21)
    unmanaged = ["max_prepared_statements = 0"] * manages_statements
    for works, settings in [
        # Without its reset, the pooler shows what the store has left in a session.
        (True, ["pool_mode = session", "server_reset_query = deallocate all"]),
        (False, ["pool_mode = transaction", *unmanaged]),
        (False, ["pool_mode = transaction", "server_round_robin = 1", *unmanaged]),
        (False, ["pool_mode = statement", *unmanaged]),
        *[(True, ["pool_mode = transaction", "server_round_robin = 1", "max_prepared_statements = 100"])] * manages_statements,
    ]:
        with pooler(primary, *settings) as pool:
            for _ in range(2):
                if not works:
                    assert "pooler" in (said := Replica(folder, "pooled", pool.url()).refusal()), (settings, said)
                    continue
                with replicas(folder, pool.url(), name="pooled") as [store]:
                    uses_every_path(store, f"pooled/{time.monotonic_ns()}")
            # The pooler sets these two for each client.
            left = ("select name from pg_settings where source = 'session' and name not in ('application_name', 'client_encoding') "
                    "union select name from pg_prepared_statements where name ~ '^s'")
            for _ in range(5):
                assert (found := pool.sql(left)) == [], (settings, found)


def a_store_accepts_the_certificates_that_psql_accepts(folder):
    server = Server(folder, "tls")
    with socket.create_server(("127.0.0.1", 0)) as free:
        server.port = free.getsockname()[1]
    server.run("initdb", "-D", server.data, "-A", "trust", "-U", "postgres", "-E", "UTF8", "--no-sync")
    openssl = lambda line: subprocess.run([*AS_POSTGRES, "openssl", *line.split()], cwd=server.data, check=True, capture_output=True)
    for key in ("server", "ca"):
        openssl(f"genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out {key}.key")
    openssl("req -x509 -key ca.key -subj /CN=localhost -out ca.crt")
    openssl("req -new -key server.key -subj /CN=localhost -out request")
    # Only `openssl ca` can choose both dates.
    (server.data / "ca.cnf").write_text("[ca]\ndefault_ca=c\n[c]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\nunique_subject=no\n"
                                        "default_md=sha256\npolicy=p\n[p]\ncommonName=supplied\n")
    (server.data / "index").touch()
    dated = "ca -batch -config ca.cnf -selfsign -keyfile server.key -in request -startdate {}0101000000Z -enddate {}0101000000Z".format
    own, name = "req -x509 -key server.key -subj", "-addext subjectAltName="
    by_authority = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
    url = f"postgresql://postgres@localhost:{server.port}/postgres"
    server.start("-c listen_addresses=127.0.0.1 -c fsync=off")
    subprocess.run([LEASEHOLD, "data", "install-sql", server.url()], check=True)
    store = lambda options: Replica(folder, "tls", url + options, "postgres.single = true")
    plain = store("")
    assert plain.address() and "not encrypted" in plain.log.read_text()
    plain.process.kill()
    assert "does not support TLS" in store(f"?sslmode=prefer&sslrootcert={server.data}/ca.crt").refusal()
    for make, authority, is_accepted in [
        (f"{own} /CN=db {name}DNS:localhost", "server", True),
        (f"{own} /CN=localhost", "server", True),
        (dated(1999, 2099), "server", True),
        (f"{own} /CN=db {name}DNS:localhost {by_authority}", "ca", True),
        (f"{own} /O=corp/CN=localhost {by_authority}", "ca", True),
        (f"{own} /CN=db", "server", False),
        (f"{own} /CN=localhost {name}DNS:db", "server", False),
        (f"{own} /CN=db {by_authority}", "ca", False),
        (f"{own} /CN=localhost", "ca", False),
        (f"{own} /CN=localhost -addext basicConstraints=CA:FALSE", "ca", False),
        (dated(1999, 2001), "server", False),
        (dated(2098, 2099), "server", False),
    ]:
        openssl(f"{make} -out server.crt")
        server.stop()
        server.start("-c listen_addresses=127.0.0.1 -c ssl=on -c fsync=off")
        options = f"?sslmode=verify-full&sslrootcert={server.data}/{authority}.crt"
        by_psql = subprocess.run([programs() / "psql", "-c", "", url + options], capture_output=True)
        assert (by_psql.returncode == 0) == is_accepted, (make, by_psql)
        replica = store(options)
        if is_accepted:
            replica.address()
            assert server.sql("select distinct ssl from pg_stat_ssl join pg_stat_activity using (pid) where client_port > 0") == [(True,)]
            replica.process.kill()
        else:
            assert "invalid peer certificate" in replica.refusal(), make
    server.stop()


def uses_every_path(replica, resource):
    store = replica.stub()
    append(store, resource, 1, 1, "a")
    assert [log_of(store, resource), log_of(store, resource, token=2)] == ["a", "a"]
    store.Status(store_pb.StatusRequest(), timeout=PATIENCE)


def a_store_serves_from_a_distant_primary_beside_a_near_standby_and_names_the_delay(folder, primary, standby):
    with distant(primary, connect=5, round_trip=0.4) as slow, replicas(folder, slow.url("store", standby), name="distant") as [store]:
        uses_every_path(store, "distant")
        assert "the database is slow" in (said := store.log.read_text()), said


def a_store_does_not_depend_on_the_defaults_of_its_sessions(folder, primary, standby):
    defaults = ["search_path = trap, pg_catalog", "synchronous_commit = off", "default_transaction_read_only = on",
                "default_transaction_isolation = serializable"]
    trap = "language plpgsql as $$ begin raise 'the trap has run'; end $$"
    primary.sql("create schema trap", "grant usage on schema trap to public", f"create function trap.current_setting(text) returns text {trap}",
                f"create function trap.pg_backend_pid() returns int {trap}", f"create function trap.equal(text, text) returns boolean {trap}",
                "create operator trap.= (leftarg = text, rightarg = text, function = trap.equal)",
                *[f"alter role store set {default}" for default in defaults])
    with replicas(folder, primary.url("store"), name="defaults") as [store], ThreadPoolExecutor() as threads:
        uses_every_path(store, "defaults")
        with standby.frozen():
            answer = threads.submit(append, store.stub(), "defaults", 2, 1, "b")
            wait_for(lambda: primary.commits_that_wait() or answer.done(), "a commit that waits or ends")
            assert not answer.done(), "it has not waited for the standby"
        answer.result()
    primary.sql("alter role store reset all")


def two_stores_on_one_database_are_one_store(first, second):
    a, b = first.stub(), second.stub()
    assert append(a, "pair", 33, 1, "a").revision == append(b, "pair", 33, 1, "a").revision == 1, "a repeated write"
    assert append(b, "pair", 34, 1, "b").revision == 2
    assert reason(lambda: append(a, "pair", 33, 2, "late")) == "STALE_TOKEN"
    assert log_of(a, "pair") == "ab"
    assert log_of(a, "pair", token=35) == "ab"
    assert reason(lambda: append(b, "pair", 34, 2, "late")) == "STALE_TOKEN", "a read has raised the mark"
    assert reason(lambda: append(a, "pair", 1 << 63, 1, "x")) == "BAD_FIELD"


def late_and_impatient_writers_leave_a_right_history(*stores):
    """The same for every engine. Holders sleep past their successors, give up calls and repeat them, and delete the data."""
    tokens, acknowledged, stale, unanswered = itertools.count(1), set(), set(), set()
    is_enough = lambda: min(len(acknowledged), len(stale), len(unanswered)) >= 200
    deadline = time.monotonic() + PATIENCE

    def hold(seed):
        choose = random.Random(seed)
        while not is_enough() and time.monotonic() < deadline:
            token = next(tokens)
            for sequence in (1, 2, 3):
                time.sleep(choose.random() * 0.01)
                for timeout in (choose.choice([choose.random() * 0.002, PATIENCE]), PATIENCE):
                    try:
                        append(choose.choice(stores), "traps", token, sequence, f"{token}.{sequence} ", timeout)
                        result = acknowledged
                    except grpc.RpcError as error:
                        result = stale if error.code() == grpc.StatusCode.FAILED_PRECONDITION else unanswered
                    result.add((token, sequence))
                    if result is not unanswered:
                        break

    with ThreadPoolExecutor(8) as threads:
        list(threads.map(hold, range(8)))
    assert is_enough(), (len(acknowledged), len(stale), len(unanswered))
    last = next(tokens)
    history = [tuple(map(int, write.split("."))) for write in log_of(stores[0], "traps", last).split()]
    assert history == sorted(set(history)), "a write was late, or was applied twice"
    assert acknowledged <= set(history), "an acknowledged write is lost"
    assert not (stale - unanswered) & set(history), "a refused write was applied"
    delete = store_pb.Mutation(delete=store_pb.Delete(key="log"))
    stores[0].Write(store_pb.WriteRequest(resource="traps", token=last, sequence=1, mutations=[delete]), timeout=PATIENCE)
    assert reason(lambda: append(stores[-1], "traps", last - 1, 1, "late")) == "STALE_TOKEN", "the mark must outlive the data"


def the_command_uses_a_list_of_stores_and_refuses_two_databases(first, second, embedded):
    run = lambda stores, *arguments: subprocess.run([LEASEHOLD, "--store", ",".join(stores), *arguments], capture_output=True, text=True)
    put = ["data", "put", "list", "k", "v", "--token", "5"]
    assert run(["127.0.0.1:1", first.address(), second.address()], *put).returncode == 0
    mixed = run([first.address(), embedded], *put)
    assert mixed.returncode == 1 and "same database" in mixed.stderr, mixed
    assert "same database" in run([first.address(), embedded], "status").stderr
    assert run([embedded], "data", "get", "list", "k").returncode == 1, "nothing was written there"


def two_databases_are_noticed_although_counting_the_rows_takes_long(primary, store, embedded):
    with primary.connect() as slow:
        slow.execute("lock table leasehold.value")
        command = [LEASEHOLD, "--store", f"{store.address()},{embedded}", "data", "get", "list", "k"]
        assert "same database" in subprocess.run(command, capture_output=True, text=True).stderr


def an_operator_resets_a_mark_although_the_first_store_is_down(store):
    append(store.stub(), "forged", 1 << 62, 1, "x")
    subprocess.run([LEASEHOLD, "--store", f"127.0.0.1:1,{store.address()}", "data", "reset-mark", "forged"], check=True,
                   stdout=subprocess.DEVNULL)
    assert store.stub().Status(store_pb.StatusRequest(), timeout=PATIENCE).highest_token < 1 << 62


def a_copy_of_the_database_is_another_database(folder, primary, store):
    primary.sql("create database copy")
    url = primary.url().removesuffix("postgres") + "copy"
    dump = subprocess.run([programs() / "pg_dump", primary.url()], check=True, stdout=subprocess.PIPE).stdout
    subprocess.run([programs() / "psql", "-q", url], input=dump, check=True, stdout=subprocess.DEVNULL)
    with replicas(folder, url, name="copy") as [copy]:
        put = [LEASEHOLD, "--store", f"{store.address()},{copy.address()}", "data", "put", "copied", "k", "v", "--token", "5"]
        assert "same database" in subprocess.run(put, capture_output=True, text=True).stderr


def a_frozen_store_does_not_keep_its_locks(primary, frozen, other):
    append(other, "frozen", 1, 1, "a")
    stores = lambda state: primary.sql(f"select 1 from pg_stat_activity where application_name = 'leasehold store' and {state}")
    # The trigger holds the store in its transaction. Appends are written before the commit is sent.
    primary.sql("create function slow() returns trigger language plpgsql as "
                "$$ begin while not pg_try_advisory_xact_lock(1) loop perform pg_sleep(0.01); end loop; return null; end $$",
                "create trigger slow before insert on leasehold.value execute function slow()")
    writing = threading.Thread(target=lambda: reason(lambda: append(frozen.stub(), "frozen", 1, 2, "late")))
    try:
        with primary.connect() as gate:
            gate.execute("select pg_advisory_xact_lock(1)")
            writing.start()
            wait_for(lambda: stores("wait_event = 'PgSleep'"), "the store within its transaction")
            frozen.process.send_signal(signal.SIGSTOP)
        wait_for(lambda: stores("state = 'idle in transaction'"), "a transaction of the frozen store")
        wait_for(lambda: not stores("state = 'idle in transaction'"), "the database to end it")
        append(other, "frozen", 2, 1, "b")
    finally:
        frozen.process.send_signal(signal.SIGCONT)
    writing.join()
    primary.sql("drop function slow cascade")
    assert log_of(other, "frozen") == "ab"


def a_write_without_a_sequence_waits_for_a_locked_resource(primary, store):
    with primary.connect() as app:
        app.execute("select leasehold.fence('locked', 1)")
        put = [LEASEHOLD, "--store", store.address(), "--timeout", "60s", "--log", "leasehold_client=debug", "data", "put", "locked", "k", "v"]
        command = subprocess.Popen([*put, "--token", "2"], stderr=subprocess.PIPE, text=True)
        assert any("pg_stat_activity" in line for line in command.stderr), "it gave up before the store had answered"
    command.communicate()
    assert command.returncode == 0


def a_transaction_of_an_application_holds_up_only_its_own_resource(primary, store):
    """`fence` and the store share the token, but not the sequence."""
    with primary.connect() as app:
        app.execute("select leasehold.fence('new', 1)")
        refused_too = []
        crowd = [threading.Thread(target=lambda: refused_too.append(reason(lambda: append(store, "new", 1, 1, "x")))) for _ in range(30)]
        [one.start() for one in crowd]
        before = 0
        while any(one.is_alive() for one in crowd):
            before += 1
            append(store, "free/early", 1, before, "x")
        assert refused_too == ["DATABASE"] * 30 and before > 10, (refused_too, before)
    append(store, "shared", 49, 1, "")
    with primary.connect() as app:
        app.execute("select leasehold.fence('shared', 50, 1)")
        busy = []
        waiting = threading.Thread(target=lambda: busy.append(reason(lambda: append(store, "shared", 50, 1, "x"))))
        waiting.start()
        count = 0
        while waiting.is_alive():
            count += 1
            append(store, "free", 1, count, "x")
        assert busy == ["DATABASE"] and count > 10, (busy, count)
    assert append(store, "shared", 50, 1, "x").revision == 2
    with primary.connect() as app:
        app.execute("select leasehold.fence('shared', 51)")
    assert reason(lambda: append(store, "shared", 50, 2, "late")) == "STALE_TOKEN"
    append(store, "shared", 52, 1, "y")
    with primary.connect() as app:
        try:
            app.execute("select leasehold.fence('shared', 51)")
            raise AssertionError("an old token was accepted")
        except psycopg.Error as error:
            assert error.sqlstate == "LH001"


def a_busy_old_holder_does_not_starve_its_successor(primary, store):
    """The successor waits in the queue of the database. By polling, it would rarely find the gap between two transactions."""
    queued = "select 1 from pg_stat_activity where application_name = 'leasehold store' and wait_event_type = 'Lock'"
    write, read = lambda: append(store, name, 2, 1, "b"), lambda: log_of(store, name, token=2)
    for name, take_over in [("busy/write", write), ("busy/read", read), ("new/write", write), ("new/read", read)]:
        if name.startswith("busy"):
            append(store, name, 1, 1, "a")

        def succeeds():
            try:
                take_over()
                return True
            except grpc.RpcError as error:
                assert "pg_stat_activity" in error.details(), error

        with ThreadPoolExecutor() as threads, primary.connect() as old:
            old.execute("select leasehold.fence(%s, 1)", (name,))
            successor = threads.submit(wait_for, succeeds, "the successor")
            wait_for(lambda: primary.sql(queued), "the store to wait for the mark")
            old.commit()
            successor.result()
        assert reason(lambda: append(store, name, 1, 2, "late")) == "STALE_TOKEN"


def a_stream_of_appends_to_a_long_value_has_no_gap(store):
    append(store, "long", 1, 1, "x" * 1_000_000)
    mutation = store_pb.Mutation(append=store_pb.Append(key="log", value=b"12345"))
    writes = [store_pb.WriteRequest(resource="long", token=1, sequence=number, mutations=[mutation]) for number in range(2, 1002)]
    answers = store.WriteStream(iter([store_pb.WriteStreamRequest(attempt=write.sequence, write=write) for write in writes]), timeout=PATIENCE)
    assert [answer.written.revision for answer in answers] == list(range(2, 1002))


def adopting_a_cluster_waits_for_older_transactions_and_holds_up_nobody(primary, stores):
    first, second = stores[0].stub(), stores[1].stub()
    adopt = lambda: store_rpc.StoreAdminServiceStub(channel(stores[0].address())).Adopt(
        store_pb.AdoptRequest(cluster_id="next", first_token=1000), timeout=PATIENCE)
    with primary.connect() as app:
        app.execute("select leasehold.fence('adopted', 1)")
        answers = []
        adopting = threading.Thread(target=lambda: answers.append(reason(adopt)))
        adopting.start()
        wait_for(lambda: primary.sql("select last_value from leasehold.floor") == [(1000,)], "the new floor")
        count = 0
        while adopting.is_alive():
            count += 1
            append([first, second][count % 2], "free/adopt", 1000, count, "x")
        assert answers == ["DATABASE"] and count > 10, (answers, count)
    adopt()
    assert reason(lambda: append(second, "late", 999, 1, "x")) == "BELOW_FLOOR"


def nothing_is_acknowledged_that_no_standby_has(primary, standby, stores):
    """The fifth wrong protocol: it answers a repeated write from what is visible."""
    answers = {}

    def call(name, work):
        def run():
            try:
                answers[name] = work()
            except grpc.RpcError as error:
                answers[name] = error.details()
        thread = threading.Thread(target=run)
        thread.start()
        return thread

    def two_commits_wait():
        waiting = primary.commits_that_wait()
        return len(waiting) == 2 and waiting

    [append(store, name, 1, 1, "a") for name, store in stores.items()]
    with standby.frozen():
        first = [call(name, lambda name=name, store=store: append(store, name, 1, 2, "b")) for name, store in stores.items()]
        # What an administrator can do, and a client library that cancels slow queries.
        for pid in wait_for(two_commits_wait, "commits that wait for the standby"):
            primary.sql(f"select pg_cancel_backend({pid})")
        [thread.join() for thread in first]
        assert all("unknown" in answer for answer in answers.values()), answers
        answers.clear()
        assert [log_of(store, name) for name, store in stores.items()] == ["ab", "ab"], "visible to reads without a token, which go on"
        again = [call("repeated", lambda: append(stores["repeated"], "repeated", 1, 2, "b")),
                 call("read", lambda: log_of(stores["read"], "read", token=1))]
        wait_for(two_commits_wait, "answers that wait for the standby")
        assert not answers, answers
    [thread.join() for thread in again]
    assert answers["read"] == "ab" and answers["repeated"].revision == 2, answers


def a_write_is_not_acknowledged_when_an_operator_turns_the_standby_off(primary, standby, store):
    with ThreadPoolExecutor() as threads, standby.frozen():
        answer = threads.submit(reason, lambda: append(store, "turned-off", 5000, 1, "a"))
        wait_for(lambda: primary.commits_that_wait(), "a commit that waits for the standby")
        primary.set_standby_names("")
        assert answer.result() == "OUTCOME_UNKNOWN"
    primary.set_standby_names("*")


def a_repeated_adoption_waits_for_the_standby(primary, standby, store):
    admin = store_rpc.StoreAdminServiceStub(channel(store.address()))
    adopt = lambda: admin.Adopt(store_pb.AdoptRequest(cluster_id="third", first_token=2000), timeout=PATIENCE)
    with ThreadPoolExecutor() as threads, standby.frozen():
        for _ in range(2):
            answer = threads.submit(reason, adopt)
            wait_for(lambda: primary.commits_that_wait() or answer.done(), "a commit that waits or ends")
            [primary.sql(f"select pg_cancel_backend({pid})") for pid in primary.commits_that_wait()]
            assert answer.result() == "OUTCOME_UNKNOWN"
    adopt()


def nothing_acknowledged_is_lost_when_the_primary_dies(url, primary, standby, stores):
    """32 writers go on through the failover, half of them with the fence in their own transactions. Old holders write late."""
    written, accepted, stopping = [0] * 32, [], threading.Event()
    stubs = [replica.stub() for replica in stores]
    primary.sql("create table log (id bigserial, writer int, number int)")

    def through_a_store(writer):
        yield lambda token, number: append(stubs[(writer + number) % 2], f"log/{writer}", token, number, f"{number} ", timeout=5)

    def with_the_fence(writer):
        with psycopg.connect(f"{url}?target_session_attrs=read-write") as app:
            # `fence` sets it back.
            app.execute("set synchronous_commit = off")
            app.commit()

            def insert(token, number):
                with app.transaction():
                    if app.execute("select leasehold.fence(%s, %s, %s)", (f"sql/{writer}", token, number)).fetchone()[0]:
                        app.execute("insert into log (writer, number) values (%s, %s)", (writer, number))
            yield insert

    def run(writer):
        while not stopping.is_set():
            try:
                for write in [through_a_store, with_the_fence][writer % 2](writer):
                    while not stopping.is_set():
                        write(SUCCESSOR, written[writer] + 1)
                        written[writer] += 1
                        try:
                            write(SUCCESSOR - 1, written[writer] + 1)
                            accepted.append(writer)
                        except (grpc.RpcError, psycopg.Error):
                            pass
            except (grpc.RpcError, psycopg.Error):
                stopping.wait(0.05)

    threads = [threading.Thread(target=run, args=(writer,)) for writer in range(32)]
    [thread.start() for thread in threads]
    progress = lambda before, writers=range(32): all(written[writer] > before[writer] + 20 for writer in writers)
    wait_for(lambda: progress([0] * 32), "writes of all")
    # At first, it keeps its connections, but does not answer any more.
    primary.signal(signal.SIGSTOP)
    before = list(written)
    standby.run("pg_ctl", "-D", standby.data, "-w", "promote")
    add_standby(standby, "successor")
    wait_for(lambda: progress(before, range(0, 32, 2)), "writes through the stores after the failover")
    # Then it wakes up, and believes that it still is the primary.
    primary.signal(signal.SIGCONT)
    with replicas(primary.folder, url, name="late") as [late]:
        append(late.stub(), "woken", SUCCESSOR, 1, "new")
        assert [log_of(store, "woken") for store in stubs] == ["new", "new"]
    primary.signal(signal.SIGKILL)
    wait_for(lambda: progress(before), "writes of all after the failover")
    stopping.set()
    [thread.join() for thread in threads]
    assert not accepted, f"late writes were accepted: {accepted}"
    for writer, last in enumerate(written):
        rows = standby.sql(f"select number from log where writer = {writer} order by id")
        kept = [number for number, in rows] if writer % 2 else [int(number) for number in log_of(stubs[0], f"log/{writer}").split()]
        assert kept in [list(range(1, last + more)) for more in (1, 2)], (writer, last, kept)


def cargo(*arguments, **variables):
    command = ["cargo", arguments[0], "--locked", "--quiet", "--package=leasehold-store", "--features=postgres", *arguments[1:]]
    subprocess.run(command, check=True, cwd=ROOT, env={**os.environ, **variables}, stdout=subprocess.DEVNULL)


def every_engine_answers_as_the_model_does(primary):
    """The same suite as for the embedded engine."""
    cargo("test", "--lib", "engines::", LEASEHOLD_TEST_POSTGRES=primary.url())


def the_recipe_in_rust_works(primary):
    program = (ROOT / "crates" / "store" / "examples" / "pay.rs").read_text()
    recipe = (ROOT / "docs" / "recipes.md").read_text().split("```rust,ignore\n")[1].split("```")[0]
    assert recipe.split() == program[program.index("let lease"):program.index("Ok(())")].split(), "the document has another program"
    balance = lambda: primary.sql("select balance from accounts where id = '7'")[0][0]
    before = balance()
    cargo("run", "--example=pay", DATABASE_URL=primary.url())
    assert balance() == before + 1


def a_client_in_another_language_notices_no_difference(store):
    environment = {**os.environ, "LEASEHOLD_STORE": store.address()}
    subprocess.run([sys.executable, ROOT / "tests" / "conformance" / "smoke.py"], check=True, env=environment, stdout=subprocess.DEVNULL)


def tests(folder, primary, standby, embedded):
    """Each test with its arguments. The last one kills the primary."""
    as_new = "select setval('leasehold.floor', 0)", "update leasehold.store set first_revision = 0, cluster_id = null"
    primary.sql(*as_new)
    yield the_recipe_in_rust_works, primary
    yield every_engine_answers_as_the_model_does, primary
    primary.sql(*as_new)
    yield a_store_says_why_it_cannot_use_a_database, folder, primary
    yield a_store_accepts_the_certificates_that_psql_accepts, folder
    # The stores have only the rights that the head of the file names.
    head = (ROOT / "crates" / "fence" / "postgresql.sql").read_text().splitlines()
    primary.sql("create role store login", *[line.removeprefix("--") for line in head if line.endswith(" to store;")])
    yield a_store_leaves_nothing_in_the_sessions_of_a_pooler_and_works_or_names_it, folder, primary
    yield a_store_does_not_depend_on_the_defaults_of_its_sessions, folder, primary, standby
    yield a_store_serves_from_a_distant_primary_beside_a_near_standby_and_names_the_delay, folder, primary, standby
    yield late_and_impatient_writers_leave_a_right_history, store_rpc.StoreServiceStub(channel(embedded))
    with replicas(folder, *2 * [primary.url("store", standby)]) as stores:
        yield late_and_impatient_writers_leave_a_right_history, stores[0].stub(), stores[1].stub()
        yield two_stores_on_one_database_are_one_store, *stores
        yield the_command_uses_a_list_of_stores_and_refuses_two_databases, *stores, embedded
        yield two_databases_are_noticed_although_counting_the_rows_takes_long, primary, stores[0], embedded
        yield an_operator_resets_a_mark_although_the_first_store_is_down, stores[0]
        yield a_copy_of_the_database_is_another_database, folder, primary, stores[0]
        yield a_frozen_store_does_not_keep_its_locks, primary, stores[0], stores[1].stub()
        yield a_write_without_a_sequence_waits_for_a_locked_resource, primary, stores[0]
        yield a_client_in_another_language_notices_no_difference, stores[0]
        yield a_transaction_of_an_application_holds_up_only_its_own_resource, primary, stores[0].stub()
        yield a_busy_old_holder_does_not_starve_its_successor, primary, stores[0].stub()
        yield a_stream_of_appends_to_a_long_value_has_no_gap, stores[0].stub()
        yield nothing_is_acknowledged_that_no_standby_has, primary, standby, {"repeated": stores[0].stub(), "read": stores[1].stub()}
        yield adopting_a_cluster_waits_for_older_transactions_and_holds_up_nobody, primary, stores
        yield a_repeated_adoption_waits_for_the_standby, primary, standby, stores[0]
        yield a_write_is_not_acknowledged_when_an_operator_turns_the_standby_off, primary, standby, stores[0].stub()
        yield nothing_acknowledged_is_lost_when_the_primary_dies, primary.url("postgres", standby), primary, standby, stores
