"""Controls the programs in ../drivers, each of which offers one library with one database driver.

    drivers/LANGUAGE/run VARIANT HOST PORT USER

With POOLED=1, the program prepares no statements on the server. It reads commands from stdin, with tabs between their fields:

    acquire TTL_MS KIND NAME...    KIND is exclusive, shared or slot. Abandons the previous lease. Answers with the first token.
    begin, commit, rollback        `begin` reconnects if it must.
    fence                          The library's call. Without `begin`, it runs under autocommit.
    sql TEXT                       Answers with the first value.
    check, release

It answers each with one line: `ok VALUE`, `lost MESSAGE` for a lost lease, or `error SQLSTATE MESSAGE`.
"""

import pathlib
import select
import socket
import subprocess
import threading
from contextlib import suppress

from testkit import TIMEOUT, Process, expect, free_port

VARIANTS = {
    **dict.fromkeys(["psycopg", "psycopg2", "psycopg-async", "asyncpg", "sqlalchemy", "sqlalchemy-async", "django"], "python"),
    **dict.fromkeys(["sqlalchemy-pg8000", "python-function"], "python"),
    **dict.fromkeys(["jdbc", "jdbc-function"], "java"),
    **dict.fromkeys(["node-pg", "node-function"], "node"),
    **dict.fromkeys(["lib-pq", "pgx", "pgx-native", "gorm"], "go"),
    **dict.fromkeys(["tokio-postgres", "rust-function"], "rust"),
}


class Lost(Exception):
    pass


class DatabaseError(Exception):
    def __init__(self, sqlstate, *message):
        super().__init__(sqlstate, *message)
        self.sqlstate = sqlstate


class Application(Process):
    def __init__(self, cluster, variant, port, name="application", is_pooled=False):
        command = [pathlib.Path(__file__).parents[1] / "drivers" / VARIANTS[variant] / "run", variant, "127.0.0.1", port, "app"]
        variables = cluster.environment() | ({"POOLED": "1"} if is_pooled else {})
        super().__init__(cluster.directory, f"{name}-{variant}", command, env=variables, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def send(self, *fields):
        self.stdin.write("\t".join(map(str, fields)).encode() + b"\n")
        self.stdin.flush()

    def receive(self):
        expect(select.select([self.stdout], [], [], 2 * TIMEOUT)[0], f"{self.name} does not answer:{self.last_lines()}")
        kind, *rest = self.stdout.readline().decode().rstrip("\n").split("\t")
        if kind in ("lost", "error"):
            raise (Lost if kind == "lost" else DatabaseError)(*rest)
        expect(kind == "ok", f"{self.name} has answered {kind!r}:{self.last_lines()}")
        return rest[0] if rest else ""

    def __call__(self, *fields):
        self.send(*fields)
        return self.receive()

    def acquire(self, *names, ttl_ms=60_000, kind="exclusive"):
        return int(self("acquire", ttl_ms, kind, *names))

    def run(self, *commands):
        """Runs commands without arguments, and SQL statements. Returns the last answer."""
        return [self("sql", it) if " " in it else self(it) for it in commands][-1]

    def roll_back(self):
        """Ends a transaction whose connection may be gone."""
        with suppress(DatabaseError):
            self("rollback")


SYNC_MESSAGE = b"S\0\0\0\4"


class Relay:
    """A TCP port in front of a server. It counts the round trips."""

    def __init__(self, server):
        self.target, self.port = f"{server.directory}/.s.PGSQL.{server.port}", free_port()
        self.listener = socket.create_server(("127.0.0.1", self.port))
        self.round_trips, self.is_answered = 0, True
        threading.Thread(target=self.accept, daemon=True).start()

    def accept(self):
        with suppress(OSError):
            while True:
                near, far = self.listener.accept()[0], socket.socket(socket.AF_UNIX)
                near.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                far.connect(self.target)
                for ends in (near, far, False), (far, near, True):
                    threading.Thread(target=self.copy, args=ends, daemon=True).start()

    def copy(self, source, target, is_answer):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                # node-pg 8.8 writes Flush and Sync separately without waiting, so the answer to the first can overtake the second.
                self.round_trips += self.is_answered and not is_answer and data != SYNC_MESSAGE
                self.is_answered = is_answer
                target.sendall(data)
        with suppress(OSError):
            target.shutdown(socket.SHUT_RDWR)
