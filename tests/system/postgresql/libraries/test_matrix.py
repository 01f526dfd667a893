"""The matrix: each driver, isolation level, kind of lease and place of the fence, on the oldest and the newest PostgreSQL.

The application ignores every error and goes on. Its write must still commit only under a valid lease that permits it.
"""

import itertools
import shutil
import signal

import pytest
from applications import VARIANTS, Application, DatabaseError, Lost, Relay

from servers import fence, start_application_database
from testkit import ROOT, Cluster, temporary_directory

LEVELS = ["read committed", "repeatable read", "serializable"]
KINDS = ["exclusive", "shared", "slot"]
STATES = ["valid", "superseded", "released"]
# The commands before and after the fence, and the table that is written. Where no fence is in effect, only `protect` can stop a write.
PLACES = {
    "transaction": (["begin"], [], "orders"),
    "released savepoint": (["begin", "savepoint s"], ["release savepoint s"], "orders"),
    "immediate constraints": (["begin", "set constraints all immediate"], [], "orders"),
    "undone savepoint": (["begin", "savepoint s"], ["rollback to savepoint s"], "guarded"),
    "autocommit": ([], [], "guarded"),
}
NUMBERS = itertools.count(1)


@pytest.fixture(scope="module", params=["15", "18"])
def database(request, leases):
    """It starts after the cluster, because the end of a temporary directory stops all processes that are younger."""
    with temporary_directory() as directory:
        # A copy, because the user `postgres` may be unable to reach the source tree.
        programs = shutil.copytree(ROOT / "target" / f"postgresql-{request.param}", directory / "programs", symlinks=True) / "bin"
        server = start_application_database(directory, programs)
        assert server.sql("show server_version")[0][0].startswith(f"{request.param}.")
        server.sql("create table guarded (like orders); grant all on guarded to app; select leasehold.protect('guarded')")
        yield server
        server.stop()


@pytest.fixture(scope="module")
def leases(module_directory):
    return Cluster(module_directory, size=1)


def outcome(app, command):
    try:
        app.run(command)
    except Lost:
        return "lost"
    except DatabaseError:
        return "error"
    return "ok"


def play(app, admin, level, kind, state, place, writes):
    """Returns the outcomes of the fence and of the commit, and whether the write is in the database."""
    number, (before, after, table) = next(NUMBERS), PLACES[place]
    name = f"matrix/{number}"
    token = app.acquire(name, kind=kind)
    if state == "superseded":
        fence(admin, name + ("#0" if kind == "slot" else ""), token + 1)
    elif state == "released":
        app.run("release")
    if before:
        app.run(before[0], f"set transaction isolation level {level}", *before[1:])
    fenced = outcome(app, "fence")
    for command in *after, f"insert into {table} values ({number}, 1)" if writes else f"select count(*) from {table}":
        outcome(app, command)
    committed = outcome(app, "commit")
    app.roll_back()
    return fenced, committed, bool(admin.execute(f"select from {table} where id = {number}").fetchall())


@pytest.mark.parametrize("variant", VARIANTS)
def test_a_write_commits_only_under_a_valid_lease_that_permits_it(database, leases, variant):
    app = Application(leases, variant, Relay(database).port)
    with database.connect(autocommit=True) as admin:
        for level in LEVELS:
            app.run("begin", f"set default_transaction_isolation = '{level}'", "commit")
            for case in itertools.product(KINDS, STATES, PLACES):
                kind, state, place = case
                fenced, committed, is_written = play(app, admin, level, *case, writes=True)
                is_in_effect = state == "valid" and PLACES[place][2] == "orders"
                assert is_written == (is_in_effect and kind != "shared"), (level, case)
                if place == "autocommit":
                    assert fenced == "error" or state != "valid" and fenced == "lost", (level, case)
                else:
                    assert fenced == ("ok" if state == "valid" else "lost"), (level, case)
                if is_in_effect:
                    assert committed == ("ok" if is_written else "error"), (level, case)
                if is_in_effect and kind == "shared":
                    assert play(app, admin, level, *case, writes=False) == ("ok", "ok", False), (level, case)
    app.stop(signal.SIGKILL)
