"""Installing the fence changes nothing else: migrations, dumps and roles keep working."""

import os
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psycopg
import pytest

from servers import Server, fence, install, recipe_statements, refused
from testkit import LEASEHOLD, attempt, block, run

SETTINGS = "select current_setting('search_path'), current_setting('lock_timeout'), current_setting('client_min_messages')"
FIRST_VALUE = "insert into leasehold.value values ('r', 'key', 1, 1, 'secret')"


@pytest.fixture(scope="module")
def script():
    return run(LEASEHOLD, "data", "install-sql")


@pytest.fixture
def server(directory):
    """A database without the fence. It belongs to `app`, and the group `readers`, with its member `backup`, can read all of it."""
    server = Server(directory, "primary").create().start()
    server.sql(
        "create role app login; create role stranger login; create role readers; create role backup login in role readers",
        "alter database postgres owner to app",
        "set role app; create table orders (id serial primary key); create table prices (id int); insert into orders default values",
        "grant select on all tables in schema public to readers; grant select on all sequences in schema public to readers",
        "grant select on prices to stranger",
    )
    return server


def dump(server, user, *options):
    return attempt(server.programs / "pg_dump", *options, server.url(user))


def test_the_script_is_rolled_back_with_its_migration_and_leaves_the_settings_alone(server, script):
    with server.connect("app", options="-c lock_timeout=7s") as migration:
        before = migration.execute(SETTINGS).fetchone()
        # A prepared statement is always a single one.
        migration.execute(script, prepare=True)
        assert migration.execute(SETTINGS).fetchone() == before
        migration.execute("create table later (id int); select leasehold.protect('later')")
        migration.rollback()
    assert server.sql("select to_regnamespace('leasehold'), to_regclass('later')") == [(None, None)]


def test_the_script_has_nothing_that_a_migration_tool_takes_for_a_placeholder(script):
    """Knex replaces `?`, Alembic `:name`, and Flyway `${name}`. The meaning of a backslash depends on a setting."""
    assert re.findall(r".*(?:\?|(?<![:\w]):\w|\$\{|\\).*", script) == []


def test_several_instances_can_run_the_script_at_once(server, script):
    with ThreadPoolExecutor(4) as threads:
        list(threads.map(server.sql, 8 * [script]))
    assert server.fence("r", 1)


def test_whoever_could_dump_the_database_still_can_and_the_dump_keeps_the_fence(server):
    install(server.url())
    server.sql("select leasehold.protect('orders')", "create role later login in role readers", "select leasehold.raise_floor(5)")
    server.fence("r", 10)
    for user in "app", "backup", "later":
        assert (done := dump(server, user)).returncode == 0, done.stderr
    server.sql("drop role later", "create database staging owner app")

    staging = server.url("app", database="staging")
    run(server.programs / "psql", "--set=ON_ERROR_STOP=1", staging, input=dump(server, "backup", "--no-owner").stdout)
    with psycopg.connect(staging, autocommit=True) as copy:
        refused("LH001", lambda: copy.execute("select leasehold.fence('r', 9)"))
        refused("LH003", lambda: copy.execute("select leasehold.fence('other', 4)"))
        refused("LH004", lambda: copy.execute("delete from orders"))


@pytest.mark.parametrize("values_come", ["after the installation", "before an upgrade"])
def test_only_the_roles_that_can_dump_the_rest_can_read_the_values_of_a_store(server, values_come):
    install(server.url())
    if values_come == "before an upgrade":
        server.sql("revoke select on all tables in schema leasehold from public", "drop function leasehold.abort_transaction")
    server.sql(FIRST_VALUE)
    install(server.url())
    for user in "app", "backup":
        assert (done := dump(server, user)).returncode == 0, done.stderr
    server.sql("revoke readers from backup")
    for user in "stranger", "backup":
        refused("42501", lambda: server.sql(f"set role {user}", "table leasehold.value"))


def test_in_a_database_without_private_tables_only_its_owner_can_read_the_values_of_a_store(server):
    server.sql("drop table orders", "grant select on prices to public")
    install(server.url())
    server.sql(FIRST_VALUE)
    assert dump(server, "app").returncode == 0
    refused("42501", lambda: server.sql("set role backup", "table leasehold.value"))


def test_the_commands_of_the_guide_fix_data_refresh_staging_and_uninstall(server):
    server.sql("create role stage login", "create database staging owner stage", "set role app; create table accounts as select -1 as balance")
    install(server.url())
    server.sql(*recipe_statements())
    server.fence("r", 10)
    psql = lambda marker, url: run(server.programs / "psql", "--set=ON_ERROR_STOP=1", url, input=block("postgresql.md", marker, "sql"))
    psql("-- fix.sql", server.url("app"))

    staging = server.url("stage", database="staging")
    path = f"{server.programs}:{Path(LEASEHOLD).parent}:{os.environ['PATH']}"
    variables = os.environ | {"PRODUCTION_URL": server.url("app"), "STAGING_URL": staging, "PATH": path}
    shell = lambda marker: run("bash", "-eo", "pipefail", "-c", block("postgresql.md", marker), env=variables)
    shell("# refresh.sh")
    with psycopg.connect(staging, autocommit=True) as owner, psycopg.connect(server.url("app", database="staging"), autocommit=True) as app:
        refused("LH001", lambda: fence(app, "r", 9))
        assert fence(app, "r", 11)
        run(server.programs / "pg_dump", "--schema=leasehold", server.url("backup", database="staging"))
        owner.execute("set leasehold.maintenance = on; update accounts set balance = 5; truncate orders")
        shell("# reload.sh")
        assert owner.execute("select balance from accounts order by 1").fetchall() == [(0,), (5,)]

    psql("drop schema", server.url())
    server.sql("set role app", "delete from accounts")
