"""Runs the fences for SQLite, MySQL and Redis from docs/databases.md, and reproduces each pitfall that it names.

Needs MySQL and Redis in target/databases.
"""

import concurrent.futures
import contextlib
import functools
import itertools
import os
import queue
import signal
import sqlite3
import sys
import types
from pathlib import Path

import pymysql
import pytest

from testkit import LEASEHOLD, ROOT, TIMEOUT, Cluster, Process, attempt, block, run, wait_for

DOCUMENT = "databases.md"
SERVERS = ROOT / "target" / "databases" / "bin"
TABLE = block(DOCUMENT, "create table")
ROWS = itertools.count(100)


class Database:
    """Subclasses define `options` for `Accounts`, and `without_fenced_read`: text replacements that make a read no longer raise the fence."""

    def source(self):
        return block(DOCUMENT, f"# fenced_{type(self).__name__.lower()}.py")

    def connect(self, bug=(), **options):
        """The functions of the document's module, with a new connection. `bug` lists replacements in the module's text."""
        source, module = self.source(), {}
        for old, new in bug:
            assert source.count(old) == 1, f"cannot plant a bug, because the module does not have {old!r} exactly once"
            source = source.replace(old, new)
        exec(source, module)
        accounts = module["Accounts"](**self.options | options)
        return types.SimpleNamespace(connection=accounts._connection, read=accounts.stamp_and_read, write=accounts.write)

    def before_each_statement(self, connection, hook):
        send = getattr(connection, self.sending_method)

        def send_after_hook(*arguments, **options):
            hook()
            return send(*arguments, **options)

        setattr(connection, self.sending_method, send_after_hook)


def sql(fence, statement):
    cursor = fence.connection.cursor()
    cursor.execute(statement)
    return [value for row in cursor.fetchall() for value in row]


def sql_without_stamp(token):
    return [
        (f"fence < {token}", "false"),
        ("fence == token", "True"),
        (f"and fence = {token}", f"and fence <= {token}"),
        ("set balance", f"set fence = {token}, balance"),
    ]


class SQLite(Database):
    statements, without_fenced_read = 4, sql_without_stamp(":token")
    with_default_connection = [(", isolation_level=None", "")]
    short_wait, blocked = "pragma busy_timeout = 1", (sqlite3.OperationalError, "database is locked")

    def __init__(self, directory):
        self.options = {"path": directory / "bank.db"}
        self.connect().connection.executescript(TABLE + block(DOCUMENT, "raise(abort"))

    def before_each_statement(self, connection, hook):
        connection.execute("pragma synchronous = off")
        # SQLite reports a statement again for each of its triggers.
        connection.set_trace_callback(functools.cache(lambda _statement: hook()))


class MySQL(Database):
    statements, without_fenced_read, sending_method = 4, sql_without_stamp("%(token)s"), "query"
    with_default_connection = [(' autocommit=True, init_command="set autocommit = 1",', "")]
    short_wait, blocked = "set innodb_lock_wait_timeout = 1", (pymysql.OperationalError, "1205.*Lock wait timeout exceeded")

    def __init__(self, directory):
        socket, setup = directory / "mysql.socket", directory / "setup.sql"
        self.options = {"unix_socket": str(socket), "user": "root", "database": "bank", "ssl_disabled": True}
        setup.write_text(f"create database bank;\nuse bank;\n{TABLE}")
        # The options after `--datadir` only save time.
        command = [
            SERVERS / "mysqld",
            "--no-defaults",
            "--user=root",
            f"--datadir={directory / 'mysql'}",
            "--skip-log-bin",
            "--performance-schema=off",
            "--innodb-flush-method=nosync",
            "--innodb-doublewrite=off",
            "--innodb-flush-log-at-trx-commit=0",
            "--auto-generate-certs=off",
            "--tls-version=",
        ]
        run(*command, "--initialize-insecure", f"--init-file={setup}", timeout=TIMEOUT)
        server = Process(directory, "mysql", [*command, "--skip-networking", "--mysqlx=off", f"--socket={socket}"])
        wait_for(lambda: "ready for connections" in server.output(), "MySQL", server)
        sql(self.connect(), block(DOCUMENT, "signal sqlstate"))


class Redis(Database):
    statements, sending_method = 2, "execute_command"
    without_fenced_read = [
        ("redis.call('SET', KEYS[2], token)", ""),
        ("return 1", "redis.call('SET', KEYS[2], ARGV[1]) return 1"),
        ("redis.call('GET', KEYS[2]) ~=", "(redis.call('GET', KEYS[2]) or '0') >"),
    ]

    def __init__(self, directory):
        socket = directory / "redis.socket"
        self.options = {"unix_socket_path": str(socket), "socket_timeout": TIMEOUT}
        server = Process(directory, "redis", [SERVERS / "redis-server", "--port", 0, "--unixsocket", socket, "--dir", directory])
        wait_for(lambda: "Ready to accept connections" in server.output(), "Redis", server)


@pytest.fixture(scope="module")
def sqlite(module_directory):
    return SQLite(module_directory)


@pytest.fixture(scope="module")
def mysql(module_directory):
    return MySQL(module_directory)


@pytest.fixture(scope="module")
def redis(module_directory):
    return Redis(module_directory)


@pytest.fixture(params=["sqlite", "mysql", "redis"])
def database(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(params=["sqlite", "mysql"])
def sql_database(request):
    return request.getfixturevalue(request.param)


@pytest.fixture(scope="module")
def tokens(module_directory):
    """Runs the document's program under `leasehold dev`. Returns two tokens that are equal if they are rounded to 14 digits."""
    directory = module_directory / "deposit"
    directory.mkdir()
    sqlite = SQLite(directory)
    program = block(DOCUMENT, "# deposit.py")
    (directory / "deposit.py").write_text(program)
    (directory / "fenced_sqlite.py").write_text(sqlite.source())
    (directory / "leasehold").symlink_to(LEASEHOLD)
    environment = os.environ | {"PATH": f"{directory}:{Path(sys.executable).parent}:{os.environ['PATH']}"}
    script = "leasehold lock account/7 --wait 1m -- printenv LEASEHOLD_TOKEN >>tokens\n" * 3 + program.splitlines()[0].split(": ")[1]
    run(LEASEHOLD, "dev", "--nodes", 1, "--", "sh", "-ec", script, cwd=directory, env=environment, timeout=TIMEOUT)
    tokens = (directory / "tokens").read_text().split()
    assert [len(token) for token in tokens] == [16] * 3, f"the tokens {tokens} must have 16 digits"
    late = attempt(sys.executable, "deposit.py", cwd=directory, env=environment | {"LEASEHOLD_TOKEN": tokens[-1]})
    assert "a later holder" in late.stderr, f"deposit.py has not refused an old token: {late}"
    assert sql(sqlite.connect(), "select balance from accounts") == [1], "deposit.py must have added 1"
    return next((old, new) for old, new in itertools.pairwise(map(int, tokens)) if f"{old:.14g}" == f"{new:.14g}")


def run_interleaved(database, row, order):
    """Each token in `order` lets its holder send one statement of an increment. Returns the tokens whose write was acknowledged."""
    turns, paused = {token: queue.Queue() for token in order}, {token: queue.Queue() for token in order}

    def increment(token):
        def pause():
            paused[token].put(True)
            turns[token].get(timeout=TIMEOUT)

        try:
            fence = database.connect()
            with contextlib.closing(fence.connection):
                database.before_each_statement(fence.connection, pause)
                balance = fence.read(row, token)
                return balance is not None and fence.write(row, token, balance + 1)
        finally:
            paused[token].put(False)

    with concurrent.futures.ThreadPoolExecutor() as pool:
        results = {token: pool.submit(increment, token) for token in turns}
        running = {token: paused[token].get(timeout=TIMEOUT) for token in turns}
        for token in order:
            if running[token]:
                turns[token].put(None)
                running[token] = paused[token].get(timeout=TIMEOUT)
        assert not any(running.values()), f"an increment has more than {database.statements} statements"
        return [token for token, result in results.items() if result.result()]


def overlap(fence, old, new):
    """A reads, B reads, A writes, B writes. Returns whether A's and B's increments were acknowledged, and the balance."""
    row = next(ROWS)
    a, b = fence.read(row, old), fence.read(row, new)
    assert a == b == 0, f"both holders must read 0, but have read {a} and {b}"
    return fence.write(row, old, a + 1), fence.write(row, new, b + 1), fence.read(row, new)


def test_an_update_is_lost_only_if_the_token_is_not_written_before_the_read(database, tokens):
    old, new = tokens
    assert overlap(database.connect(), old, new) == (False, True, 1)
    assert overlap(database.connect(database.without_fenced_read), old, new) == (True, True, 1)


def test_updates_are_not_lost_in_any_statement_interleaving(database, tokens):
    old, new = tokens
    fence, balances = database.connect(), set()
    for order in sorted(set(itertools.permutations([old, new] * database.statements))):
        row = next(ROWS)
        acknowledged, balance = run_interleaved(database, row, order), fence.read(row, new)
        assert new in acknowledged and balance == len(acknowledged), f"{order}: {acknowledged} have added 1, but the sum is {balance}"
        balances.add(balance)
    assert balances == {1, 2}, "the old holder must be refused in some orders, and accepted in others"


def test_tokens_of_any_length_are_ordered(database, tokens):
    old, new = tokens
    fence = database.connect()
    for smaller, larger in itertools.combinations([9, 10, old, new, 10**16 - 1, 10**16, 2**63 - 2, 2**63 - 1], 2):
        row = next(ROWS)
        assert [fence.read(row, token) for token in (smaller, larger, smaller)] == [0, 0, None], (smaller, larger)
        assert not fence.write(row, smaller, 1), (smaller, larger)


def test_only_a_new_lease_stops_a_delayed_write(database, tokens):
    old, new = tokens
    fence, row = database.connect(), next(ROWS)
    fence.read(row, old)
    assert all(fence.write(row, old, balance) for balance in (1, 2, 1))
    assert fence.read(row, new) == 1 and not fence.write(row, old, 2)


def test_a_fence_protects_only_its_own_row(database, tokens):
    old, new = tokens
    fence, row, other = database.connect(), next(ROWS), next(ROWS)
    assert fence.read(other, old) == fence.read(row, new) == 0 and fence.read(row, old) is None
    assert fence.write(other, old, 1) and fence.read(row, new) == 0


@pytest.mark.parametrize("statement", ["delete from accounts where id = {}", "replace into accounts (id) values ({})"])
def test_a_row_with_a_mark_cannot_be_deleted_or_replaced(sql_database, tokens, statement):
    old, new = tokens
    fence, row = sql_database.connect(), next(ROWS)
    assert fence.read(row, new) == 0
    with pytest.raises((sqlite3.Error, pymysql.Error), match="this row holds a fence"):
        sql(fence, statement.format(row))
    assert fence.read(row, old) is None and not fence.write(row, old, 1)


def test_the_mark_outlives_a_deleted_hash(redis, tokens):
    old, new = tokens
    fence, row = redis.connect(), next(ROWS)
    assert fence.read(row, new) == 0 and fence.write(row, new, 1)
    assert fence.connection.delete(f"account:{row}") == 1
    assert fence.read(row, old) is None and not fence.write(row, old, 1)


def test_the_module_cannot_be_given_a_connection_without_autocommit(sqlite, mysql):
    with pytest.raises(TypeError):
        sqlite.connect(path=sqlite3.connect(sqlite.options["path"]))
    with pytest.raises(TypeError):
        mysql.connect(autocommit=False)


def test_an_acknowledged_write_is_lost_only_on_the_default_connection(sql_database, tokens):
    old, new = tokens
    for bug, balance in ((), 1), (sql_database.with_default_connection, 0):
        holder, row = sql_database.connect(bug), next(ROWS)
        assert holder.read(row, old) == 0 and holder.write(row, old, 1)
        holder.connection.close()
        assert sql_database.connect().read(row, new) == balance


def test_a_pause_after_the_stamp_blocks_the_successor_only_on_the_default_connection(sql_database, tokens):
    old, new = tokens
    successor, row, (error, message) = sql_database.connect(), next(ROWS), sql_database.blocked
    sql(successor, sql_database.short_wait)
    holder = sql_database.connect()
    assert holder.read(row, old) == successor.read(row, new) == 0 and not holder.write(row, old, 1)

    holder, row = sql_database.connect(sql_database.with_default_connection), next(ROWS)
    with contextlib.closing(holder.connection):
        assert holder.read(row, old) == 0
        with pytest.raises(error, match=message):
            successor.read(row, new)
        holder.connection.commit()
        assert successor.read(row, new) == 0 and not holder.write(row, old, 1)


def test_a_pause_inside_a_statement_locks_sqlite_until_leasehold_lock_kills_the_holder(directory):
    sqlite = SQLite(directory)
    pausing = """
import os, signal
accounts, token = Accounts("bank.db"), int(os.environ["LEASEHOLD_TOKEN"])
accounts.stamp_and_read(7, token)
accounts._connection.create_function("pause", 0, lambda: print("paused", flush=True) or signal.raise_signal(signal.SIGSTOP))
accounts._connection.execute("create temp trigger pause after update on accounts begin select pause(); end")
accounts.write(7, token, 1)
"""
    cluster, successor = Cluster(directory, size=1), sqlite.connect()
    holder = cluster.spawn("holder", "lock", "account/7", "--ttl", "3s", "--", sys.executable, "-c", sqlite.source() + pausing, cwd=directory)
    wait_for(lambda: "paused" in holder.output(), "a holder that pauses", holder)
    assert sql(successor, "pragma busy_timeout") == [5000]
    sql(successor, sqlite.short_wait)
    with pytest.raises(sqlite3.OperationalError, match="database is locked"):
        successor.read(7, 1)
    holder.send_signal(signal.SIGSTOP)
    token = int(cluster.run("acquire", "account/7", "--wait", f"{TIMEOUT}s"))
    sql(successor, f"pragma busy_timeout = {TIMEOUT * 1000}")
    assert successor.read(7, token) == 0 and successor.write(7, token, 1)
    holder.send_signal(signal.SIGCONT)


def test_mysql_commits_the_statement_of_a_holder_that_pauses_before_the_response(mysql, tokens):
    old, new = tokens
    holder, successor, row = mysql.connect(), mysql.connect(), next(ROWS)
    holder.read(row, old)
    receive = holder.connection._read_query_result

    def pause_and_receive(**options):
        wait_for(lambda: sql(successor, f"select balance from accounts where id = {row}") == [1], "the commit")
        assert successor.read(row, new) == 1 and successor.write(row, new, 2)
        return receive(**options)

    holder.connection._read_query_result = pause_and_receive
    assert holder.write(row, old, 1) and successor.read(row, new) == 2


@pytest.mark.parametrize("setting, value", [("autocommit", "0"), ("init_connect", "'set autocommit = 0'")])
def test_the_module_commits_if_the_mysql_server_disables_autocommit(mysql, tokens, setting, value):
    old, new = tokens
    admin, row = mysql.connect(), next(ROWS)
    # `init_connect` does not apply to an administrator.
    for statement in ["create user if not exists app", "grant all on bank.* to app", f"set global {setting} = {value}"]:
        sql(admin, statement)
    try:
        holder, trusting = mysql.connect(user="app"), mysql.connect([(' init_command="set autocommit = 1",', "")], user="app")
    finally:
        sql(admin, f"set global {setting} = default")
    assert holder.read(row, old) == 0 and holder.write(row, old, 1)
    holder.connection.close()
    assert admin.read(row, new) == 1
    if setting == "autocommit":
        assert trusting.connection.get_autocommit() and sql(trusting, "select @@autocommit") == [0], "PyMySQL no longer needs `init_command`"


def test_the_module_uses_the_documented_sql_statements(sqlite):
    for line in block(DOCUMENT, "-- stamp").splitlines():
        assert f'"{line.split(";")[0]}"' in sqlite.source(), line


def test_an_int_column_is_too_small_for_a_token(mysql, tokens):
    old, _ = tokens
    fence = mysql.connect()
    sql(fence, "set sql_mode = ''")
    sql(fence, TABLE.replace("table", "temporary table").replace("fence bigint", "fence int"))
    assert fence.read(1, old) is None and sql(fence, "select fence from accounts") == [2147483647]


def test_writing_an_unchanged_value_requires_the_matched_row_count(mysql, tokens):
    old, _ = tokens
    fence, row = mysql.connect(), next(ROWS)
    assert fence.write(row, old, fence.read(row, old))
    assert not mysql.connect([("CLIENT.FOUND_ROWS", "0")]).write(row, old, 0)


def test_an_error_does_not_abort_a_transaction(mysql, tokens):
    old, _ = tokens
    fence, row = mysql.connect(), next(ROWS)
    sql(fence, "begin")
    fence.read(row, old)
    with pytest.raises(pymysql.Error, match="stale token"):
        sql(fence, "signal sqlstate '45000' set message_text = 'stale token'")
    fence.write(row, old, 1)
    sql(fence, "commit")
    assert mysql.connect().read(row, old) == 1


def test_a_transaction_snapshot_is_stale_except_for_the_fenced_row(mysql, tokens):
    old, new = tokens
    a, b, row, other = mysql.connect(), mysql.connect(), next(ROWS), next(ROWS)
    assert a.read(row, old) == a.read(other, old) == 0
    for statement in ["create table unrelated (id int)", "begin", "select * from unrelated"]:
        sql(b, statement)
    assert a.write(row, old, 1) and a.write(other, old, 1)
    assert b.read(row, new) == 1 and sql(b, f"select balance from accounts where id = {other}") == [0]
    sql(b, "commit")


def test_lua_number_comparison_loses_an_update_only_with_full_size_tokens(redis, tokens):
    old, new = tokens
    for function in "tostring", "cjson.encode":
        rounded = f"{function}(tonumber(ARGV[1]))"
        fence = redis.connect([("fence = ARGV[1]", f"fence = {rounded}"), ("~= ARGV[1]", f"~= {rounded}")])
        assert overlap(fence, 1, 2) == (False, True, 1)
        assert overlap(fence, old, new) == (True, True, 1)


def test_string_comparison_without_a_length_check_accepts_a_shorter_stale_token(redis, tokens):
    _, new = tokens
    fence, row = redis.connect([("#token < #fence or (#token == #fence and token < fence)", "token < fence")]), next(ROWS)
    assert fence.read(row, new) == fence.read(row, 9) == 0 and fence.write(row, 9, 1)
