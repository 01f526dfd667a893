"""`leasehold store` with `engine = "postgres"`: two stores on one database, through gRPC and the CLI."""

import itertools
import os
import random
import re
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from unittest import mock

import grpc
import psycopg
import pytest

from conformance.smoke import channel, store_pb, store_rpc
from servers import PGBOUNCER, Server, add_standby, bin_directory, fence, install, pooler, refused, slow_link, start_pair, start_primary, token_in
from stores import UNREPLICATED, Replica, append, bind, fenced, log_of, reason, replicas, retried, status, stub
from testkit import LEASEHOLD, ROOT, TIMEOUT, attempt, free_port, run, wait_for


@pytest.fixture
def stores(primary, standby, cluster):
    """Two stores on one database."""
    with replicas(cluster, *2 * [primary.url("store", standby)]) as stores:
        yield stores


@pytest.fixture
def store(stores):
    """The gRPC stub of the first store."""
    return stores[0].stub()


@pytest.fixture
def client(primary, standby, cluster):
    """The CLI, with a cluster and a store that is bound to it."""
    with replicas(cluster, primary.url("store", standby)) as [store]:
        yield cluster.client(store)


def write_while_pending(calls, write):
    """Makes more than ten writes while the futures `calls` are pending. Returns their results."""
    count = 0
    while wait(calls, timeout=0.05 if count > 10 else 0).not_done:
        count += 1
        write(count)
    assert count > 10, f"only {count} writes were made meanwhile"
    return [call.result() for call in calls]


def wait_until_idle(cluster, store):
    """Waits until a store that was just bound has published its counter, because that commit can make an `Adopt` call fail."""
    wait_for(lambda: cluster.published_count(status(store).counter_id) >= 0, "the first counter")


def wait_for_error(words, client, *arguments):
    """Retries a command that must fail until its error has these words, because a busy machine can miss the short timeout."""

    def has_words():
        done = client.attempt("--timeout=1s", *arguments)
        assert done.returncode, done
        return words in done.stderr

    wait_for(has_words, f"an error with {words!r}")


def test_the_store_reports_why_it_cannot_use_a_database(primary, standby, cluster):
    primary.sql("create database other", "create role owner login", "create database owned owner owner")
    owned = lambda user: primary.url(user, database="owned")
    install(owned("owner"))
    primary.set_standby_names("")
    for url, expected in [
        (primary.url(), "synchronous_standby_names"),
        (primary.url(database="other"), "leasehold data install-sql"),
        (owned("postgres"), "is a superuser"),
        (primary.url().replace(f":{primary.port}", ":1"), "no host in postgres.url can be used"),
        (primary.url() + "?sslmode=require", "sslmode=disable"),
        ("postgresql://[", "postgres.url"),
    ]:
        assert expected in (output := Replica(cluster, url).refusal()), output
    primary.sql("create role maker login createrole")
    run("psql", "--no-psqlrc", "-qc", "alter schema leasehold owner to postgres", owned("postgres"))
    for user in ["postgres", "maker"]:
        assert "the role owner owns objects" in (output := Replica(cluster, owned(user)).refusal()), output
    assert Replica(cluster, "postgresql://[").wait(TIMEOUT) == 78, "an error in the config"
    with replicas(cluster, primary.url(), settings=[UNREPLICATED]) as [single]:
        assert append(single.stub(), "single", cluster.acquire("single"), 1, "x").revision == 1
    primary.set_standby_names("*")


def test_the_store_leaks_no_session_state_to_a_pooler_and_reports_unsupported_modes(primary, standby, cluster):
    version = re.search(r"(\d+)\.(\d+)", run(PGBOUNCER, "--version")).groups()
    manages_statements = tuple(map(int, version)) >= (1, 21)
    unmanaged = ["max_prepared_statements = 0"] * manages_statements
    for works, settings in [
        # Without a reset query, the pooler exposes any session state that the store leaves behind.
        (True, ["pool_mode = session", "server_reset_query = deallocate all"]),
        (False, ["pool_mode = transaction", *unmanaged]),
        (False, ["pool_mode = transaction", "server_round_robin = 1", *unmanaged]),
        (False, ["pool_mode = statement", *unmanaged]),
        *[(True, ["pool_mode = transaction", "server_round_robin = 1", "max_prepared_statements = 100"])] * manages_statements,
    ]:
        with pooler(primary, *settings) as pool:
            for _ in range(2):
                if not works:
                    assert "pooler" in (output := Replica(cluster, pool.url()).refusal()), (settings, output)
                    continue
                with replicas(cluster, pool.url()) as [store]:
                    exercise_all_paths(cluster, store, f"pooled/{time.monotonic_ns()}")
            # The query skips two settings, because the pooler sets them for each client.
            left = (
                "select name from pg_settings where source = 'session' and name not in ('application_name', 'client_encoding') "
                "union select name from pg_prepared_statements where name ~ '^s'"
            )
            for _ in range(5):
                assert (found := pool.sql(left)) == [], (settings, found)


def test_a_store_accepts_the_certificates_that_psql_accepts_or_names_the_cause(directory, cluster):
    server = Server(directory, "tls").create()
    server.port = free_port()
    openssl = lambda line: run("openssl", *line.split(), user="postgres", cwd=server.data)
    for key in ("server", "ca"):
        openssl(f"genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out {key}.key")
    openssl("req -x509 -key ca.key -subj /CN=localhost -out ca.crt")
    openssl("req -new -key server.key -subj /CN=localhost -out request")
    # Uses `openssl ca`, because only this command can set both validity dates.
    (server.data / "ca.cnf").write_text(
        "[ca]\ndefault_ca=c\n[c]\ndatabase=index\nnew_certs_dir=.\nrand_serial=yes\nunique_subject=no\n"
        "default_md=sha256\npolicy=p\n[p]\ncommonName=supplied\n"
    )
    (server.data / "index").touch()
    dated = "ca -batch -config ca.cnf -selfsign -keyfile server.key -in request -startdate {}0101000000Z -enddate {}0101000000Z".format
    own, name = "req -x509 -key server.key -subj", "-addext subjectAltName="
    by_ca = "-CA ca.crt -CAkey ca.key -addext basicConstraints=CA:FALSE"
    url = f"postgresql://postgres@localhost:{server.port}/postgres"
    server.start("listen_addresses=127.0.0.1")
    install(server.url())
    store = lambda options: Replica(cluster, url + options, UNREPLICATED)
    plain = store("")
    assert plain.address() and "not encrypted" in plain.output()
    plain.kill()
    assert "does not support TLS" in store(f"?sslmode=prefer&sslrootcert={server.data}/ca.crt").refusal()
    # As in PostgreSQL's manual. Older releases of OpenSSL lack the option, and choose version 1 by themselves.
    version_1 = "req -config /dev/null -in request -subj /O=corp/CN=localhost -CA ca.crt -CAkey ca.key"
    version_1 += " -x509v1" * ("-x509v1" in attempt("openssl", "req", "-help").stderr)
    for make, ca, is_accepted, cause in [
        (f"{own} /CN=db {name}DNS:localhost", "server", True, None),
        (f"{own} /CN=localhost", "server", True, None),
        (dated(1999, 2099), "server", True, None),
        (f"{own} /CN=db {name}DNS:localhost {by_ca}", "ca", True, None),
        (f"{own} /O=corp/CN=localhost {by_ca}", "ca", True, None),
        (version_1, "ca", True, "X.509 version 1"),
        (f"{own} /CN=localhost -CA ca.crt -CAkey ca.key", "ca", True, "marked as a CA"),
        (f"{own} /CN=localhost {by_ca} -sha512", "ca", True, "unsupported algorithm"),
        (f"{own} /CN=localhost {by_ca} -addext extendedKeyUsage=clientAuth", "ca", False, "serverAuth"),
        (f"{own} /CN=db", "server", False, "for another host"),
        (f"{own} /CN=localhost {name}DNS:db", "server", False, "for another host"),
        (f"{own} /CN=db {by_ca}", "ca", False, "for another host"),
        (f"{own} /CN=localhost", "ca", False, "the certificate itself"),
        (f"{own} /CN=localhost -addext basicConstraints=CA:FALSE", "ca", False, "another key"),
        (f"{own} /CN=db {name}DNS:localhost -addext basicConstraints=CA:FALSE", "ca", False, "root CA"),
        (dated(1999, 2001), "server", False, "renew"),
        (dated(2098, 2099), "server", False, "clock"),
    ]:
        openssl(f"{make} -out server.crt")
        server.stop()
        server.start("listen_addresses=127.0.0.1", "ssl=on")
        options = f"?sslmode=verify-full&sslrootcert={server.data}/{ca}.crt"
        by_psql = attempt(bin_directory() / "psql", "-c", "", url + options)
        assert (by_psql.returncode == 0) == is_accepted, (make, by_psql)
        replica = store(options)
        if not cause:
            replica.address()
            assert server.sql("select distinct ssl from pg_stat_ssl join pg_stat_activity using (pid) where client_port > 0") == [(True,)]
            replica.kill()
        else:
            assert cause in (output := replica.refusal()) and ("root CA" in output) == (cause == "root CA"), (make, output)
        if is_accepted and cause:
            pinned = store(f"?sslmode=verify-full&sslrootcert={server.data}/server.crt")
            assert "the certificate itself" in output and pinned.address(), "the advice must work"
            pinned.kill()


def test_the_store_accepts_hosted_database_urls_or_reports_the_unsupported_option(directory, cluster):
    server = Server(directory, "hosted").create()
    server.port, ca = free_port(), server.data / "server.crt"
    for name in ("server", "other"):
        request = f"req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:P-256 -subj /CN=localhost -keyout {name}.key -out {name}.crt"
        run("openssl", *request.split(), user="postgres", cwd=server.data)
    (server.data / "pg_hba.conf").write_text("local all all trust\nhostssl all app all scram-sha-256\nhostssl all postgres all trust\n")
    server.start("listen_addresses=127.0.0.1", "ssl=on")
    server.sql("create role app login password 's3cret'", "create database app owner app")
    install(server.url("app", database="app"))
    named, unnamed = (f"postgres://app:s3cret@{host}:{server.port}/app" for host in ("localhost", "127.0.0.1"))
    for url, refusal in [
        (f"{named}?sslmode=require&channel_binding=require&options=-c%20work_mem%3D8MB", None),
        (f"{named}?sslrootcert=system&pgbouncer=true&target_session_attrs=primary&gssencmode=disable", None),
        (f"jdbc:postgresql://localhost:{server.port}/app?user=app&password=s3cret&ssl=true", None),
        (f"sslmode=verify-ca sslrootcert={ca} hostaddr=127.0.0.1 port={server.port} user=app password=s3cret", None),
        (f"{named}?sslmode=verify-ca&sslrootcert={server.data}/other.crt", "`sslrootcert`"),
        (f"{unnamed}?sslmode=require&sslrootcert={ca}", "`sslmode=verify-ca`"),
        (f"{unnamed}?sslmode=verify-ca", "invalid peer certificate"),
        (f"{named}?channel_binding=require&user=postgres", "`channel_binding=require`"),
        (f"{named}?sslcert=client.pem", "`sslcert`"),
    ]:
        with mock.patch.dict(os.environ, SSL_CERT_FILE=str(ca)):
            store = Replica(cluster, url, UNREPLICATED)
        assert refusal in store.refusal() if refusal else store.address(), (url, store.output())
        assert "s3cret" not in store.output(), url
        store.kill()


def exercise_all_paths(cluster, replica, resource):
    store, token = replica.stub(), cluster.acquire(resource)
    retried(lambda: append(store, resource, token, 1, "a"))
    assert [log_of(store, resource), log_of(store, resource, cluster.acquire(resource))] == ["a", "a"]
    status(store)


def test_the_store_prefers_a_remote_primary_to_a_local_standby_and_reports_the_latency(primary, standby, cluster):
    with slow_link(primary, connect=5, round_trip=0.4) as slow, replicas(cluster, slow.url("store", standby)) as [store]:
        exercise_all_paths(cluster, store, "distant")
        assert "the database is slow" in (output := store.output()), output


def test_the_store_does_not_depend_on_postgresql_session_defaults(primary, standby, cluster):
    defaults = ["search_path = trap, pg_catalog", "synchronous_commit = off", "default_transaction_isolation = serializable"]
    trap = "language plpgsql as $$ begin raise 'the trap has run'; end $$"
    primary.sql(
        "create schema trap",
        "grant usage on schema trap to public",
        f"create function trap.current_setting(text) returns text {trap}",
        f"create function trap.pg_backend_pid() returns int {trap}",
        f"create function trap.equal(text, text) returns boolean {trap}",
        "create operator trap.= (leftarg = text, rightarg = text, function = trap.equal)",
        *[f"alter role store set {default}" for default in defaults],
    )
    with replicas(cluster, primary.url("store")) as [store], ThreadPoolExecutor() as threads:
        exercise_all_paths(cluster, store, "defaults")
        with standby.frozen():
            answer = threads.submit(append, store.stub(), "defaults", cluster.acquire("defaults"), 1, "b")
            wait_for(lambda: primary.waiting_commits() or answer.done(), "a commit that waits or ends")
            assert not answer.done(), "it has not waited for the standby"
        answer.result()
    primary.sql("alter role store reset all")


def test_a_daemon_aborts_a_shutdown_that_hangs(cluster):
    with socket.create_server(("127.0.0.1", 0)) as silent:
        silent.settimeout(TIMEOUT)
        store = Replica(cluster, f"postgresql://store@127.0.0.1:{silent.getsockname()[1]}")
        with silent.accept()[0]:
            store.terminate()
            assert store.wait(TIMEOUT) == 1 and "the shutdown has not ended" in store.output(), store.output()


def test_a_store_writes_nothing_to_a_frozen_database_and_resumes_afterwards(primary, standby, cluster):
    with replicas(cluster, primary.url("store")) as [replica]:
        store, sequences, token = replica.stub(), itertools.count(1), cluster.acquire("frozen")
        write = lambda: reason(lambda: append(store, "frozen", token, next(sequences), "x"))
        append(store, "frozen", token, 0, "a")
        sessions = "from pg_stat_activity where usename = 'store'"
        for freeze, thaw in [
            (
                ["alter role store set default_transaction_read_only = on", f"select pg_terminate_backend(pid, 60000) {sessions}"],
                ["alter role store reset all"],
            ),
            (
                ["alter system set default_transaction_read_only = on", "select pg_reload_conf()"],
                ["alter system reset default_transaction_read_only", "select pg_reload_conf()"],
            ),
        ]:
            primary.sql(*freeze)
            wait_for(
                lambda: "read-only" in cluster.client(replica).attempt("--timeout=1s", "data", "fence", "frozen", "--token", token).stderr,
                "a refusal",
            )
            before = log_of(store, "frozen")
            assert [write(), reason(lambda: log_of(store, "frozen", token)), log_of(store, "frozen")] == [
                "DATABASE_UNAVAILABLE",
                "DATABASE_UNAVAILABLE",
                before,
            ]
            primary.sql(*thaw)
            cluster.client(replica).run(f"--timeout={TIMEOUT}s", "data", "append", "frozen", "log", "b", "--token", token)


def test_a_new_database_must_be_bound_before_use_and_supports_pruning(primary, standby, cluster):
    with replicas(cluster, primary.url("store"), binds=False) as [replica]:
        store, client = replica.stub(), cluster.client(replica)
        acquire = cluster.acquire
        late = acquire("order/late")
        assert {reason(lambda: append(store, "order/late", late, 1, "x")), reason(lambda: log_of(store, "order/late"))} == {"UNBOUND"}
        client.run("data", "adopt", cluster.id)
        assert reason(lambda: append(store, "order/late", late, 1, "x")) == "BELOW_FLOOR"
        cluster.release("order/late")
        leader, old, new, held = acquire("leader"), acquire("old"), acquire("order/1"), acquire("order/held")
        with primary.connect() as app:
            app.execute(f"select leasehold.fence('order/' || n, {new}) from generate_series(1, 1500) as n")
        append(store, "order/1", new, 1, "data")
        cluster.release("order/1")
        snapshots = [primary.connect() for _ in range(6)]
        for app, level in zip(snapshots, 2 * ["read committed", "repeatable read", "serializable"]):
            app.execute(f"set transaction isolation level {level}; select 1")
        # These transaction snapshots see neither the high-water mark nor the token floor that replaces it.
        primary.fence("order/unseen", new)
        [pruned] = client.rows("data", "prune", "order/")
        assert (pruned["floor"], pruned["deleted"], pruned["kept"], pruned["oldest_lease"]["resource"]) == (held, 1500, 1, "order/held"), pruned
        for app, code in zip(snapshots[:3], ["LH003", "40001", "40001"]):
            refused(code, lambda: fence(app, "order/unseen", old))
            app.close()
        for app in snapshots[3:]:
            assert fence(app, "leader", leader), "a holder outside the prefix is not disturbed"
            app.close()
        with primary.connect(autocommit=True) as app:
            refused("LH003", lambda: fence(app, "order/2", old))
        assert reason(lambda: log_of(store, "order/2", token=old)) == "BELOW_FLOOR"
        assert append(store, "order/held", held, 1, "x") and append(store, "leader", leader, 1, "x")
        primary.sql("create or replace function leasehold.fence(resource text, token bigint, sequence bigint default 0) returns boolean return true")
        wait_for_error("install-sql", client, "data", "prune", "order/")
        install(primary.url())


@pytest.mark.safety
def test_stale_tokens_are_refused_even_after_high_water_marks_are_lost(primary, cluster, client):
    with primary.connect(autocommit=True) as app:
        client.run("data", "prune", "other/")
        for table in "mark", "prefix_floor":
            assert "data prune" in refused("23001", lambda: app.execute(f"delete from leasehold.{table}"))
        for loss, is_pruned in [
            ("truncate leasehold.mark", False),
            ("truncate leasehold.value", False),
            ("truncate leasehold.prefix_floor", True),
            ("set session_replication_role = replica; truncate leasehold.mark", False),
            ("drop table leasehold.mark", False),
            ("drop table leasehold.prefix_floor", True),
        ]:
            old, new = cluster.acquire("lost"), cluster.acquire("lost")
            assert fence(app, "lost", new)
            cluster.release("lost")
            if is_pruned:
                assert client.rows("data", "prune", "lost")[0]["deleted"] == 1
            primary.sql(loss)
            if "truncate" in loss:
                refused("LH003", lambda: fence(app, "lost", old))
            else:
                install(primary.url())
                primary.sql("grant all on all tables in schema leasehold to store")
            wait_for_error("unbound", client, "data", "put", "lost", "k", "late", "--token", old)
            client.run("data", "adopt", cluster.id)


def restore_dump(*options, before=""):
    def back_up(server):
        dump = run(bin_directory() / "pg_dump", *options, server.url())
        return lambda: run(bin_directory() / "psql", "-q", "--set=ON_ERROR_STOP=1", server.url(), input=before + dump)

    return back_up


def promote_copy(server):
    """As an asynchronous failover or a point-in-time recovery does."""
    copy = server.directory / "copy"
    server.run("pg_basebackup", "-h", server.directory, "-p", server.port, "-U", "postgres", "-D", copy, "-c", "fast", "--no-sync")

    def promote():
        server.stop()
        server.data = copy
        (copy / "recovery.signal").touch()
        server.start("restore_command=false")
        wait_for(lambda: server.sql("select pg_is_in_recovery()") == [(False,)], "the promotion")

    return promote


def move_to_new_server(server):
    restore = restore_dump()(server)

    def move():
        server.stop()
        server.data = server.directory / "new"
        server.create().start().sql("create role store login")
        restore()

    return move


TRUNCATE_ALL = "truncate leasehold.mark, leasehold.value, leasehold.prefix_floor, leasehold.store, leasehold.binding;"
RESTORES = {
    "dump": restore_dump("--clean"),
    "only the data": restore_dump("--data-only", "--disable-triggers", before=TRUNCATE_ALL),
    "only the marks": restore_dump("--clean", "--table=leasehold.mark"),
    "promoted copy": promote_copy,
    "new server": move_to_new_server,
}


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("how", RESTORES)
@pytest.mark.safety
def test_a_store_is_unbound_after_its_database_went_back(directory, cluster, how, restarts):
    server, resource = start_primary(directory), f"restored/{how}/{restarts}"
    start = lambda: Replica(cluster, server.url("store"), UNREPLICATED)
    replica = start()
    bind(replica.address(), cluster)
    old = cluster.acquire(resource)
    append(replica.stub(), resource, old, 1, "old")
    cluster.client(replica).run("data", "prune", "other/")
    restore = RESTORES[how](server)
    # Maintenance is no restore.
    server.sql("vacuum (full, freeze)", "reindex schema leasehold")
    install(server.url())
    lost = append(replica.stub(), resource, cluster.acquire(resource), 1, ", lost").revision

    if restarts:
        replica.terminate()
        replica.finish()
    restore()
    replica = start() if restarts else replica
    store, operator = replica.stub(), cluster.client(replica)
    late = lambda: reason(lambda: append(store, resource, old, 2, ", late"))
    wait_for(lambda: late() == "UNBOUND", "an unbound store")
    assert reason(lambda: log_of(store, resource, token=old)) == "UNBOUND"
    wait_for_error("unbound", operator, "data", "prune", "other/")

    operator.run("data", "adopt", cluster.id)
    assert late() == "BELOW_FLOOR"
    assert append(store, resource, cluster.acquire(resource), 1, ", new").revision > lost
    assert log_of(store, resource) == ("old, lost, new" if how == "only the marks" else "old, new")
    assert server.sql("select last_value < pg_current_xact_id()::text::bigint from leasehold.last_prune") == [(True,)]


def test_a_store_that_finds_an_older_timeline_does_not_advise_a_restart_alone(directory, cluster):
    server = start_primary(directory)
    original = server.data
    with replicas(cluster, server.url("store"), settings=[UNREPLICATED]) as [replica]:
        read = cluster.client(replica), "data", "get", "r", "log"
        promote_copy(server)()
        wait_for_error("unbound", *read)
        server.stop()
        server.data = original
        server.start()
        wait_for_error("first run `select leasehold.raise_floor(TOKEN)`", *read)


def test_raise_floor_binds_a_restored_store_only_with_a_new_token(primary, standby, cluster):
    with replicas(cluster, primary.url("store")) as [replica]:
        store, old = replica.stub(), cluster.acquire("restored")
        append(store, "restored", old, 1, "x")
        restore_dump("--clean")(primary)()
        for token, expected in [(old, "UNBOUND"), (cluster.acquire("new"), "BELOW_FLOOR")]:
            primary.sql(f"select leasehold.raise_floor({token})")
            assert reason(lambda: append(store, "restored", old, 2, "x")) == expected
    primary.sql("truncate leasehold.mark, leasehold.value, leasehold.prefix_floor, leasehold.store")
    assert "install-sql" in Replica(cluster, primary.url("store")).refusal()


def test_a_change_of_the_setting_single_decides_whether_a_promotion_unbinds_the_store(directory, cluster):
    primary, standby = start_pair(directory)
    timeline = lambda server: server.sql("select timeline from leasehold.binding")[0][0]
    for allowed, expected in [("true", 1), ("false", None)]:
        with replicas(cluster, primary.url("store"), settings=[f"postgres.allow_unreplicated = {allowed}"]):
            assert timeline(primary) == expected
    # After a failover, no standby is left, so the operator sets `allow_unreplicated`.
    primary.stop()
    standby.run("pg_ctl", "-D", standby.data, "-w", "promote")
    with replicas(cluster, standby.url("store"), settings=[UNREPLICATED], binds=False) as [replica]:
        assert append(replica.stub(), "r", cluster.acquire("r"), 1, "x") and timeline(standby) == 2


def test_an_operator_repairs_mistyped_floors_and_marks_even_after_a_restore(directory, cluster):
    server, huge = start_primary(directory), 1 << 62
    with replicas(cluster, server.url("store"), settings=[UNREPLICATED]) as [replica]:
        store, client = replica.stub(), cluster.client(replica)
        old = cluster.acquire("mistyped/old")
        append(store, "mistyped/mark", cluster.acquire("mistyped/mark"), 1, "kept")
        cluster.release("mistyped/mark")
        server.sql(f"update leasehold.mark set token = {huge}")
        server.sql(f"select leasehold.raise_floor({huge + 1})", f"insert into leasehold.prefix_floor values ('mistyped/', {huge + 2})")
        restore_dump("--clean")(server)()
        wait_for_error("--mistyped", client, "data", "adopt", cluster.id)
        client.run("data", "adopt", cluster.id, "--mistyped")
        wait_for_error("--mistyped", client, "data", "lower-floor")
        assert client.rows("data", "lower-floor", "--mistyped")[0]["from"] == huge + 2
        client.run("data", "reset-mark", "mistyped/mark")
        assert reason(lambda: append(store, "mistyped/old", old, 1, "late")) == "BELOW_FLOOR"
        assert log_of(store, "mistyped/mark", cluster.acquire("mistyped/mark")) == "kept"


def test_two_stores_on_one_database_share_their_state(cluster, stores):
    a, b, first = stores[0].stub(), stores[1].stub(), cluster.acquire("pair")
    assert append(a, "pair", first, 1, "a").revision == append(b, "pair", first, 1, "a").revision == 1, "a repeated write"
    second = cluster.acquire("pair")
    assert append(b, "pair", second, 1, "b").revision == 2
    assert reason(lambda: append(a, "pair", first, 2, "late")) == "STALE_TOKEN"
    assert log_of(a, "pair") == "ab"
    assert log_of(a, "pair", cluster.acquire("pair")) == "ab"
    assert reason(lambda: append(b, "pair", second, 2, "late")) == "STALE_TOKEN", "a read has raised the mark"
    assert reason(lambda: append(a, "pair", 1 << 63, 1, "x")) == "BAD_FIELD"


@pytest.mark.parametrize("engine", ["embedded", "postgres"])
def test_stale_writes_and_client_timeouts_produce_a_valid_history(request, cluster, engine):
    """Holders write after their successors, time out and retry, and delete the data."""
    addresses = [request.getfixturevalue("embedded")] if engine == "embedded" else [it.address() for it in request.getfixturevalue("stores")]
    stores = [stub(address) for address in addresses]
    # From now on, the stores believe the proofs of new leases, also after their release. So only the marks refuse tokens.
    [log_of(store, "first", cluster.acquire("first")) for store in stores]
    # In batches, so that the holders overlap however long a grant takes.
    tokens = itertools.chain.from_iterable([cluster.acquire("traps") for _ in range(32)] for _ in itertools.count())
    turn, acknowledged, stale, unanswered = threading.Lock(), set(), set(), set()
    is_enough = lambda: min(len(acknowledged), len(stale), len(unanswered)) >= 200
    deadline = time.monotonic() + TIMEOUT

    def hold(seed):
        choose = random.Random(seed)
        while not is_enough() and time.monotonic() < deadline:
            with turn:
                token = next(tokens)
            for sequence in (1, 2, 3):
                time.sleep(choose.random() * 0.01)
                for timeout in (choose.choice([choose.random() * 0.002, TIMEOUT]), TIMEOUT):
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
    previous, last = cluster.acquire("traps"), cluster.acquire("traps")
    history = [tuple(map(int, write.split("."))) for write in log_of(stores[0], "traps", last).split()]
    assert history == sorted(set(history)), "a write was late, or was applied twice"
    assert acknowledged <= set(history), "an acknowledged write is lost"
    assert not (stale - unanswered) & set(history), "a refused write was applied"
    delete = store_pb.Mutation(delete=store_pb.Delete(key="log"))
    stores[0].Write(store_pb.WriteRequest(**fenced("traps", last), sequence=1, mutations=[delete]), timeout=TIMEOUT)
    assert reason(lambda: append(stores[-1], "traps", previous, 1, "late")) == "STALE_TOKEN", "the mark must outlive the data"


def test_the_cli_uses_a_list_of_stores_and_refuses_two_databases(stores, embedded, cluster):
    first, second = stores
    use = lambda stores, *arguments: cluster.attempt("--store", ",".join(stores), *arguments)
    put = ["data", "put", "list", "k", "v", "--token", cluster.acquire("list")]
    assert use(["127.0.0.1:1", first.address(), second.address()], *put).returncode == 0
    mixed = use([first.address(), embedded], *put)
    assert mixed.returncode == 1 and "same database" in mixed.stderr, mixed
    assert "same database" in use([first.address(), embedded], "status").stderr
    assert use([embedded], "data", "get", "list", "k").returncode == 1, "nothing was written there"


def test_a_database_mismatch_is_detected_even_if_counting_rows_is_slow(primary, stores, embedded):
    with primary.connect() as slow:
        slow.execute("lock table leasehold.mark")
        command = [LEASEHOLD, "--store", f"{stores[0].address()},{embedded}", "data", "get", "list", "k"]
        assert "same database" in attempt(*command).stderr


def test_an_operator_resets_a_mark_although_the_first_store_is_down(primary, client):
    primary.fence("forged", wrong := token_in(1))
    client.run("--store", f"127.0.0.1:1,{client.store}", "data", "reset-mark", "forged")
    assert status(stub(client.store)).highest_token < wrong


def test_a_database_copy_has_a_different_identity(primary, cluster, stores):
    primary.sql("create database copy")
    url = primary.url(database="copy")
    run(bin_directory() / "psql", "-q", url, input=run(bin_directory() / "pg_dump", primary.url()))
    with replicas(cluster, url) as [copy]:
        put = [LEASEHOLD, "--store", f"{stores[0].address()},{copy.address()}", "data", "put", "copied", "k", "v", "--token", "5"]
        assert "same database" in attempt(*put).stderr


def test_a_frozen_store_does_not_keep_its_locks(primary, cluster, stores):
    frozen, other, token = stores[0], stores[1].stub(), cluster.acquire("frozen")
    primary.fence("frozen", wrong := token_in(1))
    sessions = lambda state: primary.sql(f"select 1 from pg_stat_activity where application_name = 'leasehold store' and {state}")
    # The trigger blocks the store inside its transaction. The reset of a mark is counted before the commit is sent.
    primary.sql(
        "create function slow() returns trigger language plpgsql as "
        "$$ begin while not pg_try_advisory_xact_lock(1) loop perform pg_sleep(0.01); end loop; return new; end $$",
        "create trigger slow before update of resets on leasehold.store for each row execute function slow()",
    )
    request = store_pb.ResetMarkRequest(resource="frozen", expected_mark=store_pb.Mark(token=wrong), token=token)
    admin = store_rpc.StoreAdminServiceStub(channel(frozen.address()))
    try:
        with primary.connect() as gate:
            gate.execute("select pg_advisory_xact_lock(1)")
            reset = admin.ResetMark.future(request, timeout=TIMEOUT)
            wait_for(lambda: sessions("wait_event = 'PgSleep'"), "the store within its transaction")
            frozen.send_signal(signal.SIGSTOP)
            # On a busy machine, some threads run on for a while, and one of them could commit.
            os.waitid(os.P_PID, frozen.pid, os.WSTOPPED)
        wait_for(lambda: sessions("state = 'idle in transaction'"), "a transaction of the frozen store")
        wait_for(lambda: not sessions("state = 'idle in transaction'"), "the database to end it")
        assert reason(lambda: append(other, "frozen", token, 1, "a")) == "STALE_TOKEN", "the mark is unlocked, and was not reset"
    finally:
        frozen.send_signal(signal.SIGCONT)
    assert reset.exception()


def test_a_write_without_a_sequence_waits_for_a_locked_resource(primary, cluster, stores):
    with primary.connect() as app:
        app.execute(LONG_IDLE_TIME)
        fence(app, "locked", cluster.acquire("locked"))
        put = [
            LEASEHOLD,
            "--store",
            stores[0].address(),
            "--timeout",
            f"{TIMEOUT}s",
            "--log",
            "leasehold_client=debug",
            "data",
            "put",
            "locked",
            "k",
            "v",
        ]
        command = subprocess.Popen([*put, "--token", str(cluster.acquire("locked"))], stderr=subprocess.PIPE, text=True)
        assert any("pg_stat_activity" in line for line in command.stderr), "it gave up before the store had answered"
    command.communicate()
    assert command.returncode == 0


# On a busy machine, these tests keep a transaction idle for longer than the fence allows by default.
LONG_IDLE_TIME = "set idle_in_transaction_session_timeout = '10min'"


def test_an_application_transaction_blocks_only_its_own_resource(primary, cluster, store):
    """`fence` and the store share the token, but not the sequence."""
    refusal = lambda resource, token: reason(lambda: append(store, resource, token, 1, "x"))
    new, early, free = map(cluster.acquire, ["new", "free/early", "free"])
    with ThreadPoolExecutor(30) as threads, primary.connect() as app:
        app.execute(LONG_IDLE_TIME)
        fence(app, "new", new)
        crowd = [threads.submit(refusal, "new", new) for _ in range(30)]
        assert write_while_pending(crowd, lambda count: append(store, "free/early", early, count, "x")) == ["DATABASE_UNAVAILABLE"] * 30
    append(store, "shared", cluster.acquire("shared"), 1, "")
    with ThreadPoolExecutor() as threads, primary.connect() as app:
        app.execute(LONG_IDLE_TIME)
        fence(app, "shared", first := cluster.acquire("shared"), 1)
        waiting = [threads.submit(refusal, "shared", first)]
        assert write_while_pending(waiting, lambda count: append(store, "free", free, count, "x")) == ["DATABASE_UNAVAILABLE"]
    assert append(store, "shared", first, 1, "x").revision == 2
    with primary.connect() as app:
        fence(app, "shared", second := cluster.acquire("shared"))
    assert reason(lambda: append(store, "shared", first, 2, "late")) == "STALE_TOKEN"
    append(store, "shared", cluster.acquire("shared"), 1, "y")
    with primary.connect() as app:
        refused("LH001", lambda: fence(app, "shared", second))


def test_a_busy_old_holder_does_not_starve_its_successor(primary, cluster, store):
    """The successor waits in the database's lock queue. By polling, it would rarely find the gap between two transactions."""
    queued = "select 1 from pg_stat_activity where application_name = 'leasehold store' and wait_event_type = 'Lock'"
    write, read = lambda: append(store, name, new, 1, "b"), lambda: log_of(store, name, new)
    for name, take_over in [("busy/write", write), ("busy/read", read), ("new/write", write), ("new/read", read)]:
        token = cluster.acquire(name)
        if name.startswith("busy"):
            append(store, name, token, 1, "a")
        new = cluster.acquire(name)

        def succeeds():
            try:
                take_over()
                return True
            except grpc.RpcError as error:
                assert "pg_stat_activity" in error.details(), error

        with ThreadPoolExecutor() as threads, primary.connect() as old:
            fence(old, name, token)
            successor = threads.submit(wait_for, succeeds, "the successor")
            wait_for(lambda: primary.sql(queued), "the store to wait for the mark")
            old.commit()
            successor.result()
        assert reason(lambda: append(store, name, token, 2, "late")) == "STALE_TOKEN"


def test_requests_for_a_busy_resource_share_commits_and_see_all_earlier_writes(primary, cluster, stores):
    """Each client appends its number, and reads with its token. In the end, the value is too long for a batched read."""
    stores, token = [store.stub() for store in stores], cluster.acquire("crowded")
    append(stores[0], "crowded", token, 0, "")
    next_transaction = lambda: primary.sql("select pg_current_xact_id()::text::int8")[0][0]

    def work(number):
        store, text = stores[number % len(stores)], f"<{number:40}>"
        append(store, "crowded", token, 0, text)
        assert text in log_of(store, "crowded", token), "a read has missed an acknowledged write"

    with ThreadPoolExecutor(32) as threads:
        list(threads.map(work, range(300)))
        # The reads queue up while an application holds the resource.
        with primary.connect() as app:
            fence(app, "crowded", token)
            reads = [stores[0].Get.future(store_pb.GetRequest(**fenced("crowded", token), key=key)) for key in 50 * ["log", "none"]]
            wait_for(lambda: primary.sql("select 1 from pg_stat_activity where wait_event_type = 'Lock'"), "the store to wait for the mark")
            before = next_transaction()
        assert [len(read.result().entry.value) for read in reads] == 50 * [300 * 42, 0]
        assert next_transaction() - before < 50, "each read had a commit of its own"
        list(threads.map(work, range(300, 450)))
    assert len(log_of(stores[-1], "crowded", cluster.acquire("crowded"))) == 450 * 42


def test_streamed_appends_to_a_large_value_are_applied_without_gaps(cluster, store):
    token = cluster.acquire("long")
    append(store, "long", token, 1, "x" * 1_000_000)
    mutation = store_pb.Mutation(append=store_pb.Append(key="log", value=b"12345"))
    writes = [store_pb.WriteRequest(**fenced("long", token), sequence=number, mutations=[mutation]) for number in range(2, 1002)]
    answers = store.WriteStream(iter([store_pb.WriteStreamRequest(attempt=write.sequence, write=write) for write in writes]), timeout=TIMEOUT)
    assert [answer.written.revision for answer in answers] == list(range(2, 1002))


def test_adopting_a_cluster_waits_for_older_transactions_and_blocks_no_write(primary, cluster, stores):
    first, second = stores[0].stub(), stores[1].stub()
    late, floor = cluster.acquire("late"), cluster.acquire("free/adopt")
    wait_until_idle(cluster, first)
    adopt = lambda: store_rpc.StoreAdminServiceStub(channel(stores[0].address())).Adopt(
        store_pb.AdoptRequest(cluster_id=cluster.id, first_token=floor), timeout=TIMEOUT
    )
    with ThreadPoolExecutor() as threads, primary.connect() as app:
        fence(app, "late", late)
        adopting = [threads.submit(reason, adopt)]
        wait_for(lambda: primary.sql("select last_value from leasehold.floor") == [(floor,)], "the new floor")
        write = lambda count: append([first, second][count % 2], "free/adopt", floor, count, "x")
        assert write_while_pending(adopting, write) == ["DATABASE_UNAVAILABLE"]
    retried(adopt)
    assert reason(lambda: append(second, "late", late, 1, "x")) == "BELOW_FLOOR"


def test_writes_are_acknowledged_only_after_replication_to_a_standby(primary, standby, cluster, stores):
    """A naive store would acknowledge a retried write that is visible but not yet replicated."""
    stores = {"repeated": stores[0].stub(), "read": stores[1].stub()}
    answers, tokens = {}, {name: cluster.acquire(name) for name in stores}

    def call(name, work):
        def record():
            try:
                answers[name] = work()
            except grpc.RpcError as error:
                answers[name] = error.details()

        thread = threading.Thread(target=record)
        thread.start()
        return thread

    def two_commits_wait():
        waiting = primary.waiting_commits()
        return len(waiting) == 2 and waiting

    [append(store, name, tokens[name], 1, "a") for name, store in stores.items()]
    with standby.frozen():
        first = [call(name, lambda name=name, store=store: append(store, name, tokens[name], 2, "b")) for name, store in stores.items()]
        # An administrator can cancel a waiting commit, and so can a driver that cancels slow queries.
        for pid in wait_for(two_commits_wait, "commits that wait for the standby"):
            primary.sql(f"select pg_cancel_backend({pid})")
        [thread.join() for thread in first]
        assert all("unknown" in answer for answer in answers.values()), answers
        answers.clear()
        assert [log_of(store, name) for name, store in stores.items()] == ["ab", "ab"], "visible to reads without a token, which go on"
        again = [
            call("repeated", lambda: append(stores["repeated"], "repeated", tokens["repeated"], 2, "b")),
            call("read", lambda: log_of(stores["read"], "read", tokens["read"])),
        ]
        wait_for(two_commits_wait, "answers that wait for the standby")
        assert not answers, answers
    [thread.join() for thread in again]
    assert answers["read"] == "ab" and answers["repeated"].revision == 2, answers


def test_a_write_is_not_acknowledged_when_an_operator_turns_the_standby_off(primary, standby, cluster, store):
    token = cluster.acquire("turned-off")
    log_of(store, "turned-off", token)
    with ThreadPoolExecutor() as threads, standby.frozen():
        answer = threads.submit(reason, lambda: append(store, "turned-off", token, 1, "a"))
        wait_for(lambda: primary.waiting_commits(), "a commit that waits for the standby")
        primary.set_standby_names("")
        assert answer.result() == "OUTCOME_UNKNOWN"
    primary.set_standby_names("*")


def test_a_retried_cluster_adoption_waits_for_replication(primary, standby, cluster, store, stores):
    wait_until_idle(cluster, store)
    admin = store_rpc.StoreAdminServiceStub(channel(stores[0].address()))
    adopt = lambda: admin.Adopt(store_pb.AdoptRequest(cluster_id="third", first_token=2000), timeout=TIMEOUT)
    with ThreadPoolExecutor() as threads, standby.frozen():
        for _ in range(2):
            answer = threads.submit(reason, adopt)
            wait_for(lambda: primary.waiting_commits() or answer.done(), "a commit that waits or ends")
            [primary.sql(f"select pg_cancel_backend({pid})") for pid in primary.waiting_commits()]
            assert answer.result() == "OUTCOME_UNKNOWN"
    adopt()


def test_acknowledged_writes_survive_a_primary_failure(primary, standby, cluster, stores):
    """32 writers continue through the failover, half of them with the fence in their own transactions. Old holders write late."""
    url = primary.url("postgres", standby)
    written, accepted, stopping = [0] * 32, [], threading.Event()
    stubs = [replica.stub() for replica in stores]
    primary.sql("create table log (id bigserial, writer int, number int)")
    [log_of(store, "woken", cluster.acquire("woken")) for store in stubs]
    tokens = [[cluster.acquire(f"log/{writer}") for _ in range(2)] for writer in range(32)]

    def through_a_store(writer):
        yield lambda token, number: append(stubs[(writer + number) % 2], f"log/{writer}", token, number, f"{number} ", timeout=5)

    def with_the_fence(writer):
        with psycopg.connect(f"{url}?target_session_attrs=read-write") as app:
            # `fence` must override this setting.
            app.execute("set synchronous_commit = off")
            app.commit()

            def insert(token, number):
                with app.transaction():
                    if fence(app, f"log/{writer}", token, number):
                        app.execute("insert into log (writer, number) values (%s, %s)", (writer, number))

            yield insert

    def keep_writing(writer):
        old, successor = tokens[writer]
        while not stopping.is_set():
            try:
                for write in [through_a_store, with_the_fence][writer % 2](writer):
                    while not stopping.is_set():
                        write(successor, written[writer] + 1)
                        written[writer] += 1
                        try:
                            write(old, written[writer] + 1)
                            accepted.append(writer)
                        except (grpc.RpcError, psycopg.Error):
                            pass
            except (grpc.RpcError, psycopg.Error):
                stopping.wait(0.05)

    threads = [threading.Thread(target=keep_writing, daemon=True, args=(writer,)) for writer in range(32)]
    [thread.start() for thread in threads]
    progress = lambda before, writers=range(32): all(written[writer] > before[writer] + 20 for writer in writers)
    wait_for(lambda: progress([0] * 32), "writes of all")
    # At first, the primary keeps its connections but stops responding.
    with primary.frozen():
        before = list(written)
        standby.run("pg_ctl", "-D", standby.data, "-w", "promote")
        add_standby(standby, "successor")
        wait_for(lambda: progress(before, range(0, 32, 2)), "writes through the stores after the failover")
    # Then the old primary resumes, and still acts as the primary.
    with replicas(cluster, url) as [late]:
        append(late.stub(), "woken", cluster.acquire("woken"), 1, "new")
        assert [log_of(store, "woken") for store in stubs] == ["new", "new"]
    primary.signal(signal.SIGKILL)
    wait_for(lambda: progress(before), "writes of all after the failover")
    stopping.set()
    [thread.join() for thread in threads]
    assert not accepted, f"late writes were accepted: {accepted}"
    for writer, last in enumerate(written):
        rows = standby.sql(f"select number from log where writer = {writer} order by id")
        kept = [number for (number,) in rows] if writer % 2 else [int(number) for number in log_of(stubs[0], f"log/{writer}").split()]
        assert kept in [list(range(1, last + more)) for more in (1, 2)], (writer, last, kept)


def test_a_client_in_another_language_passes_the_smoke_test(client):
    run(sys.executable, ROOT / "tests" / "conformance" / "smoke.py", env=client.environment())
