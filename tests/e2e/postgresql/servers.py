"""PostgreSQL servers for tests, in a temporary folder."""

import os
import pathlib
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from contextlib import contextmanager, suppress
from urllib.parse import quote

import psycopg

ROOT = pathlib.Path(__file__).resolve().parents[3]
LEASEHOLD = pathlib.Path(os.environ.get("LEASEHOLD_BINARY", ROOT / "target" / "release" / "leasehold")).resolve()
PGBOUNCER = shutil.which("pgbouncer") or "/usr/sbin/pgbouncer"
PATIENCE = 300
AS_POSTGRES = ["setpriv", "--reuid=postgres", "--regid=postgres", "--clear-groups"] if os.getuid() == 0 else []


def wait_for(condition, description):
    """Returns the first result that is true."""
    deadline = time.monotonic() + PATIENCE
    while not (result := condition()):
        assert time.monotonic() < deadline, f"waited {PATIENCE} s for {description}"
        time.sleep(0.05)
    return result


def programs():
    """The folder of initdb and pg_ctl, which Debian does not put into the PATH."""
    found = sorted(pathlib.Path("/usr/lib/postgresql").glob("*/bin"), key=lambda path: int(path.parent.name))
    return found[-1] if found else pathlib.Path(shutil.which("pg_ctl") or sys.exit("PostgreSQL is not installed")).parent


class Server:
    """One PostgreSQL server on a socket of its own. It refuses to run as root."""

    def __init__(self, folder, name):
        self.folder, self.data = folder, folder / name
        self.port = 5432 + len(list(folder.glob("*.port")))
        (folder / f"{name}.port").touch()

    def run(self, program, *arguments):
        command = [*AS_POSTGRES, programs() / program, *arguments]
        done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, cwd=self.folder)
        assert done.returncode == 0, f"{program}: {done.stdout}"

    def start(self, *options):
        options = f"-k {self.folder} -p {self.port} -c listen_addresses= {' '.join(options)}"
        self.run("pg_ctl", "-D", self.data, "-l", self.data / "log", "-o", options, "-w", "start")

    def stop(self):
        self.run("pg_ctl", "-D", self.data, "-m", "immediate", "-w", "stop")

    def signal(self, number):
        """Sends a signal to all processes of the server."""
        pid = (self.data / "postmaster.pid").read_text().split()[0]
        subprocess.run(["pkill", f"-{int(number)}", "-P", pid])
        os.kill(int(pid), number)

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

    def commits_that_wait(self):
        """The server processes whose commit waits for a standby."""
        return [pid for pid, in self.sql("select pid from pg_stat_activity where wait_event = 'SyncRep' and backend_type = 'client backend'")]

    def sql(self, *statements):
        """Runs each statement on its own. Returns the rows of the last one."""
        with self.connect(autocommit=True) as admin:
            for statement in statements:
                done = admin.execute(statement)
            return done.fetchall() if done.description else []

    def url(self, user="postgres", *others):
        """With other servers of the same database, names all of them."""
        hosts = [f"{quote(str(server.folder), safe='')}:{server.port}" for server in (self, *others)]
        return f"postgresql://{user}@{','.join(hosts)}/postgres"

    def connect(self, user="postgres", **options):
        return psycopg.connect(self.url(user), **options)


def add_standby(primary, name):
    """From now on, the commits of the primary wait for this standby."""
    standby = Server(primary.folder, name)
    primary.run("pg_basebackup", "-h", primary.folder, "-p", str(primary.port), "-U", "postgres", "-D", standby.data, "-R", "-X", "stream",
                "-c", "fast")
    standby.start()
    primary.set_standby_names("*")
    wait_for(lambda: primary.sql("select 1 from pg_stat_replication where sync_state = 'sync'"), "a synchronous standby")
    return standby


@contextmanager
def pooler(server, *settings):
    """A PgBouncer before this server. Yields it as a server whose sessions belong to the user `store`."""
    pool, config = Server(server.folder, f"pool-{time.monotonic_ns()}"), server.folder / "pool.ini"
    config.write_text("\n".join(["[databases]", f"postgres = host={server.folder} port={server.port} user=store", "[pgbouncer]",
                                 f"unix_socket_dir = {server.folder}", f"listen_port = {pool.port}", "auth_type = any", *settings]))
    with subprocess.Popen([*AS_POSTGRES, PGBOUNCER, "--quiet", config]) as process:
        try:
            wait_for((server.folder / f".s.PGSQL.{pool.port}").exists, "the pooler")
            yield pool
        finally:
            process.kill()


@contextmanager
def distant(server, connect, round_trip):
    """A slow link to this server, with its delays in seconds. Yields it as a server."""
    link = Server(server.folder, f"link-{time.monotonic_ns()}")
    start = lambda work, *arguments: threading.Thread(target=work, args=arguments, daemon=True).start()

    def copy(source, target, delay):
        with suppress(OSError):
            while data := source.recv(1 << 20):
                time.sleep(delay)
                target.sendall(data)
            target.shutdown(socket.SHUT_WR)

    def serve(near):
        with near, socket.socket(socket.AF_UNIX) as far:
            time.sleep(connect)
            far.connect(f"{server.folder}/.s.PGSQL.{server.port}")
            start(copy, near, far, 0)
            copy(far, near, round_trip)

    def accept():
        with suppress(OSError):
            while True:
                start(serve, listener.accept()[0])

    with socket.create_server(f"{server.folder}/.s.PGSQL.{link.port}", family=socket.AF_UNIX) as listener:
        start(accept)
        yield link


def start_pair(folder):
    """A primary whose commits wait for its standby."""
    primary = Server(folder, "primary")
    primary.run("initdb", "-D", primary.data, "-A", "trust", "-U", "postgres", "-E", "UTF8", "--no-sync")
    primary.start()
    return primary, add_standby(primary, "standby")


@contextmanager
def temporary_folder():
    """A folder that PostgreSQL's user can read. In the end, all servers in it are killed."""
    folder = pathlib.Path(tempfile.mkdtemp(prefix="leasehold-postgresql-"))
    if os.getuid() == 0:
        shutil.chown(folder, "postgres", "postgres")
    try:
        yield folder
    finally:
        for running in folder.glob("*/postmaster.pid"):
            subprocess.run(["pkill", "-9", "-F", running], stderr=subprocess.DEVNULL)
        shutil.rmtree(folder, ignore_errors=True)
