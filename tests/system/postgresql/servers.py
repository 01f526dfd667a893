"""PostgreSQL servers for tests, in a temporary directory."""

import json
import os
import pathlib
import re
import shutil
import signal
import socket
import sys
import threading
import time
from contextlib import contextmanager, nullcontext, suppress
from urllib.parse import quote

import psycopg

from testkit import LEASEHOLD, ROOT, Process, attempt, block, run, wait_for

PGBOUNCER = shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"


def bin_directory():
    """The directory of initdb and pg_ctl, which Debian does not put into the PATH. POSTGRESQL_BIN selects another version."""
    if chosen := os.environ.get("POSTGRESQL_BIN"):
        return pathlib.Path(chosen)
    found = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
    return found[-1] if found else pathlib.Path(shutil.which("pg_ctl") or sys.exit("PostgreSQL is not installed")).parent


def chown_to_postgres(directory):
    """Gives the directory to the user `postgres`, because PostgreSQL refuses to run as root."""
    if os.getuid() == 0:
        shutil.chown(directory, "postgres", "postgres")


class Server:
    """One PostgreSQL server on a socket of its own. Without `fsync`, it survives its own crash, but not that of the machine."""

    def __init__(self, directory, name, fsync=False, programs=None):
        self.directory, self.data, self.fsync = directory, directory / name, fsync
        self.programs = programs or bin_directory()
        self.port = 5432 + len(list(directory.glob("*.port")))
        (directory / f"{name}.port").touch()

    def run(self, program, *arguments):
        run(self.programs / program, *arguments, user="postgres", cwd=self.directory)

    def create(self):
        chown_to_postgres(self.directory)
        self.run("initdb", "-D", self.data, "-A", "trust", "-U", "postgres", "-E", "UTF8", "--no-sync")
        return self

    def start(self, *settings):
        settings = ["listen_addresses=", f"fsync={self.fsync}", *settings]
        command = [self.programs / "postgres", "-D", self.data, "-k", self.directory, "-p", self.port, *[f"--{one}" for one in settings]]
        # With SIGQUIT, the server exits immediately, and still removes its shared memory.
        self.process = Process(self.directory, self.data.name, command, user="postgres", stop_signal=signal.SIGQUIT, cwd=self.directory)
        wait_for(lambda: "ready to accept" in self.process.output(), "PostgreSQL to start", self.process)
        return self

    def stop(self):
        self.process.stop(signal.SIGINT)

    def signal(self, number):
        """Sends a signal to all processes of the server."""
        attempt("pkill", f"-{int(number)}", "-P", self.process.pid)
        self.process.send_signal(number)

    @contextmanager
    def frozen(self):
        self.signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.signal(signal.SIGCONT)

    def set_standby_names(self, names):
        """Sets the standbys that commits wait for."""
        self.sql(f"alter system set synchronous_standby_names = '{names}'", "select pg_reload_conf()")
        wait_for(lambda: self.sql("show synchronous_standby_names") == [(names,)], "the new setting")

    def waiting_commits(self):
        """The server processes whose commit waits for a standby, except those that only advance the counter of a store."""
        changed = "array(select relation::regclass::text from pg_locks as l where l.pid = a.pid and mode = 'RowExclusiveLock')"
        waiting = self.sql(f"select pid, {changed} from pg_stat_activity as a where wait_event = 'SyncRep' and backend_type = 'client backend'")
        return [pid for pid, tables in waiting if set(tables) - {"leasehold.value_pkey"} != {"leasehold.value"}]

    def sql(self, *statements):
        """Runs each statement on its own. Returns the rows of the last one."""
        with self.connect(autocommit=True) as admin:
            for statement in statements:
                done = admin.execute(statement)
            return done.fetchall() if done.description else []

    def fence(self, resource, token, sequence=0):
        """Fences in a transaction of its own. Returns the result."""
        with self.connect() as connection:
            return fence(connection, resource, token, sequence)

    def url(self, user="postgres", *others, database="postgres"):
        """The connection URL. It also lists `others`, which are servers of the same database."""
        hosts = [f"{quote(str(server.directory), safe='')}:{server.port}" for server in (self, *others)]
        return f"postgresql://{user}@{','.join(hosts)}/{database}"

    def connect(self, user="postgres", **options):
        return psycopg.connect(self.url(user), **options)


def add_standby(primary, name):
    """Starts a synchronous standby. From now on, the commits of the primary wait for it."""
    standby = Server(primary.directory, name, primary.fsync)
    primary.run(
        "pg_basebackup",
        "-h",
        primary.directory,
        "-p",
        primary.port,
        "-U",
        "postgres",
        "-D",
        standby.data,
        "-R",
        "-X",
        "stream",
        "-c",
        "fast",
        "--no-sync",
    )
    standby.start()
    primary.set_standby_names("*")
    wait_for(lambda: primary.sql("select 1 from pg_stat_replication where sync_state = 'sync'"), "a synchronous standby")
    return standby


@contextmanager
def pooler(server, *settings, user="store"):
    """A PgBouncer in front of this server. Yields it as a server whose sessions belong to `user`."""
    pool, config = Server(server.directory, f"pool-{time.monotonic_ns()}"), server.directory / "pool.ini"
    config.write_text(
        "\n".join(
            [
                "[databases]",
                f"postgres = host={server.directory} port={server.port} user={user}",
                "[pgbouncer]",
                f"unix_socket_dir = {server.directory}",
                f"listen_port = {pool.port}",
                "auth_type = any",
                *settings,
            ]
        )
    )
    process = Process(server.directory, "pooler", [PGBOUNCER, config], user="postgres")
    wait_for(lambda: "process up" in process.output(), "the pooler", process)
    yield pool
    process.stop(signal.SIGKILL)


def slow_link(server, connect, round_trip):
    """A slow link to this server, with its delays in seconds. Yields it as a server."""

    def on_connect():
        time.sleep(connect)
        return lambda _: None, lambda _: time.sleep(round_trip)

    return link_to(server, on_connect)


@contextmanager
def link_to(server, on_connect):
    """A proxy for this server. `on_connect` returns two functions, which see each chunk to and from the server before it is passed on."""
    link = Server(server.directory, f"link-{time.monotonic_ns()}")
    start = lambda work, *arguments: threading.Thread(target=work, args=arguments, daemon=True).start()

    def copy(source, target, on_chunk):
        with suppress(OSError):
            while data := source.recv(1 << 20):
                on_chunk(data)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve(near):
        with near, socket.socket(socket.AF_UNIX) as far:
            on_request, on_response = on_connect()
            far.connect(f"{server.directory}/.s.PGSQL.{server.port}")
            start(copy, near, far, on_request)
            copy(far, near, on_response)

    def accept():
        with suppress(OSError):
            while True:
                start(serve, listener.accept()[0])

    with socket.create_server(f"{server.directory}/.s.PGSQL.{link.port}", family=socket.AF_UNIX) as listener:
        start(accept)
        yield link


def install(url):
    run(LEASEHOLD, "data", "install-sql", url)


def start_primary(directory, fsync=False):
    """A server with the fence. The role `store` has only the privileges listed in the header of the SQL script."""
    primary = Server(directory, "primary", fsync).create().start()
    install(primary.url())
    head = (ROOT / "crates" / "fence" / "postgresql" / "begin.sql").read_text().splitlines()
    primary.sql("create role store login", *[line.removeprefix("--") for line in head if line.endswith(" to store;")])
    return primary


def start_application_database(directory, programs=None):
    """A server with the fence, set up as docs/postgresql.md says. The role `app` can use the table `orders`, which is not protected."""
    server = Server(directory, "primary", programs=programs).create().start()
    install(server.url())
    server.sql("create role app login", "create table orders (id int primary key, paid int not null default 0); grant all on orders to app")
    server.sql(*[statement for statement in recipe_statements() if statement.startswith("grant")])
    return server


def start_pair(directory, fsync=False):
    """A primary whose commits wait for its standby."""
    primary = start_primary(directory, fsync)
    return primary, add_standby(primary, "standby")


def fence(connection, resource, token, sequence=0):
    """Returns the result of the fence. Under autocommit, it gets a transaction of its own."""
    is_alone = connection.autocommit and connection.info.transaction_status == psycopg.pq.TransactionStatus.IDLE
    with connection.transaction() if is_alone else nullcontext():
        return connection.execute("select leasehold.fence(%s, %s, %s)", (resource, token, sequence)).fetchone()[0]


def fence_lease(connection, token, ttl_ms, resource="r", is_shared=False, **fields):
    """What a library sends."""
    lease = {"resource": resource, "token": token, "ttl_ms": ttl_ms, "is_shared": is_shared} | fields
    connection.execute("select leasehold.fence_leases(%s)", (json.dumps([lease]),))


def token_in(hours):
    """The token that a cluster will issue after this time."""
    return int((time.time() + 3600 * hours) * 2**20)


def wait_until_blocked(server, connection):
    wait_for(lambda: server.sql(f"select 1 from pg_locks where pid = {connection.info.backend_pid} and not granted"), "a blocked session")


def refused(error, work):
    """Runs `work`, which must raise an error with this SQLSTATE."""
    try:
        work()
    except psycopg.Error as raised:
        assert raised.sqlstate == error, f"{raised.sqlstate}: {raised}"
        return str(raised)
    raise AssertionError(f"was not refused with {error}")


def recipe_statements():
    """The statements of docs/postgresql.md that let the role `app` use the fence, and protect the table `accounts`."""
    return re.findall(r"^orders=# (.*)", block("postgresql.md", "orders=# "), re.M)
