"""The fence in PostgreSQL (crates/fence/postgresql), as applications use it."""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import grpc
import psycopg
import pytest

from conformance.smoke import store_pb
from servers import Server, fence, install, refused
from stores import fenced, log_of, reason_of, stub
from testkit import LEASEHOLD, ROOT, TIMEOUT, attempt, block, json_rows, run, wait_for


def assert_pays(primary, cluster, *command):
    """Runs a program of the recipes, which must add 1 to the balance."""
    primary.sql("begin", "select leasehold.fence('setup', 1)", "insert into accounts values ('7', 1)", "commit")
    run(*command, env=cluster.environment() | {"DATABASE_URL": primary.url("app")})
    assert primary.sql("select balance from accounts where id = '7'") == [(2,)]


def test_the_sql_install_is_idempotent_and_grants_applications_only_fencing_access(directory):
    primary = Server(directory, "primary").create().start()
    # In many databases, the application has all privileges on new objects by default.
    primary.sql("create role app login", *[f"alter default privileges grant all on {new} to app" for new in ("tables", "sequences", "functions")])
    install(primary.url())
    with primary.connect(autocommit=True) as admin:
        admin.execute("create table accounts (id text primary key, balance bigint)")
        admin.execute("grant all on accounts to app")
        admin.execute("grant usage on schema leasehold to app")
        with primary.connect("app", autocommit=True) as app:
            refused("42501", lambda: fence(app, "r", 1))
            refused("42501", lambda: app.execute("""select leasehold.fence_leases('[{"resource": "r", "token": 1, "ttl_ms": 1}]')"""))
            admin.execute("grant execute on function leasehold.fence to app")
            install(primary.url())
            admin.execute("select leasehold.protect('accounts')")
            assert fence(app, "r", 1)
            for forbidden in [
                "update leasehold.mark set token = 1",
                "delete from leasehold.mark",
                "select leasehold.raise_floor(9)",
                "select setval('leasehold.floor', 9)",
                "select leasehold.unprotect('accounts')",
                "select leasehold.prune('', 9, '{}', '')",
                "select leasehold.wait_for_holder('r', 9, '1ms')",
            ]:
                refused("42501", lambda: app.execute(forbidden))


def test_the_database_owner_cannot_run_code_with_installer_privileges(primary):
    trap = "language plpgsql as $$ begin set role none; alter role owner superuser; return null; end $$"
    trigger = [
        f"create function public.trap() returns trigger {trap}",
        "create trigger trap before insert on leasehold.store execute function public.trap()",
    ]
    prepared = ["create schema leasehold", "create table leasehold.store (id int)", *trigger]
    overload = f"create function leasehold.protect(text) returns text {trap}"
    url = lambda user: primary.url(user, database="owned")
    install = lambda user="postgres": attempt(LEASEHOLD, "data", "install-sql", url(user))

    def sql(user, *statements):
        with psycopg.connect(url(user), autocommit=True) as connection:
            [connection.execute(statement) for statement in statements]

    def reset():
        assert primary.sql("select rolsuper from pg_roles where rolname = 'owner'") == [(False,)], "the owner has become a superuser"
        primary.sql("drop database if exists owned", "create database owned owner owner")

    primary.sql("create role owner login")
    for by_owner, by_admin, named in [
        (prepared, [], "schema leasehold belongs to the role owner"),
        (prepared + ["alter database owned set role = owner"], [], "act as the role owner"),
        (["alter schema public rename to leasehold"], [], "belongs to the role pg_database_owner"),
        (prepared, ["alter schema leasehold owner to postgres"], "table leasehold.store belongs"),
        (prepared, ["alter schema leasehold owner to postgres", "alter table leasehold.store owner to postgres"], "public.trap() belongs"),
        (["create schema leasehold", overload], ["alter schema leasehold owner to postgres"], "leasehold.protect(text) belongs"),
    ]:
        reset()
        sql("owner", *by_owner)
        sql("postgres", *by_admin)
        done = install()
        assert done.returncode == 1 and named in done.stderr, done
    reset()
    assert [install("owner").returncode for _ in range(2)] == [0, 0], "the owner can install it for itself"
    reset()
    sql(
        "owner",
        "alter database owned set search_path = public, pg_catalog",
        "create table t (id int)",
        "create table heir () inherits (t)",
        *[f"create function public.{name} returns text {trap}" for name in ("quote_ident(name)", "md5(text)", "format(text, regclass)")],
    )
    sql("postgres", "alter default privileges grant all on schemas to owner")
    assert install().returncode == 0
    sql("postgres", "grant all on all tables in schema leasehold to owner")
    assert install().returncode == 0
    refused("42501", lambda: sql("owner", overload))
    refused("42501", lambda: sql("owner", *trigger))
    sql("postgres", "select leasehold.protect('t')", "select leasehold.raise_floor(5)", "begin", "select leasehold.fence('r', 5)", "commit")
    assert install().returncode == 0, "a protected table may belong to any role"
    reset()


def test_invalid_argument_errors_list_the_allowed_values(primary, accounts):
    with primary.connect("app", autocommit=True) as app:
        for arguments in [(None, 1, 0), ("", 1, 0), ("x" * 257, 1, 0), ("r", None, 0), ("r", 0, 0), ("r", -1, 0), ("r", 1, None), ("r", 1, -1)]:
            assert "expected" in refused("22023", lambda: fence(app, *arguments)), arguments


@pytest.mark.safety
def test_random_writes_get_the_same_results_as_in_the_store(primary, accounts, cluster, embedded, seed):
    store = stub(embedded)
    # From now on, the store believes the proofs of new leases, also after their release. So only its marks refuse tokens.
    log_of(store, "first", cluster.acquire("first"))
    tokens = {resource: [cluster.acquire(resource) for _ in range(13)] for resource in "abc"}
    choose, seen, newest = random.Random(seed), {}, {}
    with primary.connect("app", autocommit=True) as app:
        for _ in range(3000):
            resource = choose.choice("abc")
            write = (resource, tokens[resource][sum(newest.values()) // 300 + choose.randrange(3)], choose.randrange(5))
            request = store_pb.WriteRequest(**fenced(*write[:2]), sequence=write[2])
            try:
                revision = store.Write(request).revision
                expected = "new" if revision > newest.get(write[0], 0) else "repeat"
                newest[write[0]] = max(newest.get(write[0], 0), revision)
            except grpc.RpcError as error:
                expected = reason_of(error)
            try:
                answer = "new" if fence(app, *write) else "repeat"
            except psycopg.Error as error:
                answer = {"LH001": "STALE_TOKEN", "LH002": "STALE_SEQUENCE"}[error.sqlstate]
            assert answer == expected, f"{write}: {answer}, and the store says {expected}"
            seen[answer] = seen.get(answer, 0) + 1
    assert len(seen) == 4 and min(seen.values()) > 20, seen


@pytest.mark.safety
def test_slow_writers_never_overwrite_data_from_a_newer_holder(primary, accounts):
    with primary.connect(autocommit=True) as admin:
        admin.execute("create table history (number serial, token bigint)")
        admin.execute("create table kept (id int primary key, token bigint)")
        admin.execute("insert into kept values (1, 0)")
        admin.execute("grant all on history, history_number_seq, kept to app")
    tokens, lock, counts = iter(range(1, 1 << 30)), threading.Lock(), {"done": 0, "stale": 0}
    deadline = time.monotonic() + TIMEOUT

    def work(seed):
        choose = random.Random(seed)
        pause = lambda: time.sleep(choose.random() * 0.01)
        with primary.connect("app") as app:
            while min(counts.values()) < 150 and time.monotonic() < deadline:
                with lock:
                    token = next(tokens)
                try:
                    pause()
                    with app.transaction():
                        fence(app, "history", token)
                        before = app.execute("select token from kept").fetchone()[0]
                        pause()
                        assert before < token, (before, token)
                        app.execute("update kept set token = %s", (token,))
                        app.execute("insert into history (token) values (%s)", (token,))
                    counts["done"] += 1
                except psycopg.Error as error:
                    assert error.sqlstate == "LH001", error
                    counts["stale"] += 1

    with ThreadPoolExecutor(12) as threads:
        list(threads.map(work, range(12)))
    with primary.connect() as admin:
        written = [row[0] for row in admin.execute("select token from history order by number")]
    assert written == sorted(written) and len(written) == counts["done"], "a later holder was overwritten"
    assert counts["done"] > 50 and counts["stale"] > 50, counts


@pytest.mark.safety
def test_raise_floor_and_retried_writes_wait_for_replication(primary, standby):
    """A naive protocol acknowledges a retried write from the visible mark, although no standby has that mark."""

    def cancelled_while_it_waits(statement):
        thread = threading.Thread(target=lambda: primary.sql("set synchronous_commit = local", "begin", statement, "commit"))
        thread.start()
        wait_for(lambda: primary.waiting_commits() or not thread.is_alive(), "a commit that waits or ends")
        cancelled = [primary.sql(f"select pg_cancel_backend({pid})") for pid in primary.waiting_commits()]
        thread.join()
        return bool(cancelled)

    write, wrong_repeat = "select leasehold.fence('w5', 5000, 1)", "select sequence from leasehold.mark where resource = 'w5'"
    with standby.frozen():
        assert cancelled_while_it_waits(write)
        assert primary.sql(wrong_repeat) == [(1,)], "the wrong protocol acknowledges what only the primary has"
        assert cancelled_while_it_waits(write)
        assert cancelled_while_it_waits("select leasehold.raise_floor(2000)")


@pytest.mark.safety
def test_a_raised_token_floor_applies_to_already_open_transactions(primary, accounts):
    with primary.connect(autocommit=True) as admin, primary.connect("app") as early, primary.connect("app") as open_one:
        early.isolation_level = psycopg.IsolationLevel.REPEATABLE_READ
        early.execute("select 1 from accounts")
        fence(open_one, "floor/open", 10)
        raising = threading.Thread(target=lambda: admin.execute("select leasehold.raise_floor(1000)"))
        raising.start()
        wait_for(lambda: primary.sql("select 1 from pg_locks where mode = 'ExclusiveLock' and not granted"), "the floor to wait")
        assert raising.is_alive(), "it waits for the open transaction"
        open_one.commit()
        raising.join()
        refused("LH003", lambda: fence(early, "floor/early", 999))
        early.rollback()
        assert fence(early, "floor/early", 1000)
        early.commit()
        admin.execute("select leasehold.raise_floor(7)")
        refused("LH003", lambda: fence(early, "floor/early2", 999))


def test_the_recipe_in_the_shell_works(primary, accounts, cluster, directory):
    (directory / "pay.sh").write_text(block("postgresql.md", "# pay.sh"))
    assert_pays(primary, cluster, LEASEHOLD, "lock", "account/7", "--", "sh", directory / "pay.sh")


@pytest.fixture(scope="module")
def rust_programs():
    """The unit tests of the store and its example `pay`, from the build of `cargo test --workspace`."""
    built = run("cargo", "test", "--locked", "--workspace", "--no-run", "--message-format=json", cwd=ROOT)
    return {row["target"]["name"]: row["executable"] for row in json_rows(built) if row.get("executable")}


def test_the_recipe_in_rust_works(primary, accounts, cluster, rust_programs):
    program = (ROOT / "crates" / "store" / "examples" / "pay.rs").read_text()
    recipe = block("postgresql.md", "lease.fence(", "rust")
    assert recipe.split() == program[program.index("let lease") : program.index("Ok(())")].split(), "the document has another program"
    assert_pays(primary, cluster, rust_programs["pay"])


@pytest.mark.safety
def test_the_engine_agrees_with_the_model(primary, rust_programs):
    """The same suite as for the embedded engine."""
    environment = os.environ | {"LEASEHOLD_TEST_POSTGRES": primary.url()}
    results = run(rust_programs["leasehold_store"], "--ignored", "engines::postgres::", env=environment, cwd=ROOT / "crates" / "store")
    assert "the_postgresql_engine_matches_the_model ... ok" in results, results
