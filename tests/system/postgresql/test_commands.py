"""Tests the commands that run psql: `data install-sql` and `data prune --database`."""

import os
import shutil
import socket
from pathlib import Path
from urllib.parse import quote

import pytest
from psycopg.conninfo import conninfo_to_dict, make_conninfo

from servers import fence, refused
from testkit import LEASEHOLD, TIMEOUT, Client, Process, attempt, free_port, json_rows

PASSWORD = "s3cret '\\@:/?&=%é "


def install(url, **variables):
    # Without a terminal, psql cannot wait for a password.
    return attempt(LEASEHOLD, "data", "install-sql", url, env=os.environ | variables, start_new_session=True)


@pytest.fixture
def recorder(directory):
    """The variables for a psql that only records its last argument and its secrets."""
    (directory / "psql").write_text(
        f'#!/bin/bash\ncd {directory}; printf %s "${{@: -1}}" >argument; printf %s "$PGPASSWORD" >password\n'
        'cat "${PGSERVICEFILE:-/dev/null}" >service\n'
    )
    (directory / "psql").chmod(0o755)
    return {"PATH": f"{directory}:{os.environ['PATH']}"}


def test_psql_gets_the_parameters_that_libpq_reads_but_no_secret_as_an_argument(directory, recorder):
    for url in [
        "postgresql://",
        "postgresql://ann@db/my@orders",
        "postgres://ann:s3cret@db",
        "postgresql://:s3cret:?#[@db:1/a/b?",
        f"postgresql://a%40b:{quote(PASSWORD, safe='')}@%2Ftmp:1,[::1]:2,[::2],db/a%27%5C%20b?ssl=true&options=-c%20a%3Db",
        "postgresql://ann:s3cret1@db,db2?password=s3cret2&pass%77ord=s3cret3&",
        "postgresql:///orders?host=db&user=ann@corp&password=s3cret@1&sslpassword=s3cret%202",
        "postgresql://db/?oauth_client_secret=s3cret&scram_client_key=s3cret&scram_server_key=s3cret",
        make_conninfo(host="db", password=PASSWORD, sslpassword=PASSWORD.strip(), dbname="a 'b' \\"),
        "\thost = db\npassword\t=\ts3cret\\ \\'1 user=''dbname='a=b'",
        "password='s3cret host=other\n' sslpassword=s3cret' port=1\\",
    ]:
        done = install(url, **recorder)
        argument, password, service = [(directory / name).read_text() for name in ("argument", "password", "service")]
        assert done.returncode == 0 and "s3cret" not in argument, (url, done)
        received = conninfo_to_dict(argument) | dict(line.split("=", 1) for line in service.splitlines()[1:])
        received.pop("service", None)
        assert received | ({"password": password} if password else {}) == conninfo_to_dict(url), url


def test_a_malformed_url_reaches_neither_psql_nor_a_message(directory, recorder):
    for url in [
        "postgresql://ann:s3cret/db",
        "postgresql://ann:s3cret/1@db",
        "postgresql://ann:1/s3cret@db",
        "postgresql://ann:1@s3cret@db",
        "postgresql://ann:1@s3cret/1@db",
        "postgresql://ann:1@db?s3cret@db",
        "postgresql://ann:s3cret%@db",
        "postgresql://ann:s3cret%00@db",
        "postgresql://ann:s3cret@[::1",
        "postgresql://ann%3As3cret%40db",
        "postgresql://db?password=1@s3cret",
        "postgresql://db:1?user=ann@corp&password=s3cret",
        "postgresql://db/orders&password=s3cret",
        "postgresql://db?password=1&s3cret=2",
        "postgresql://db?sslmode=require?password=s3cret",
        "postgresql+psycopg://ann:s3cret@db",
        "jdbc:postgresql://db?password=s3cret",
        " postgresql://ann:s3cret@db?sslmode=require",
        "ann:s3cret@db",
        "dbname=postgresql://ann:s3cret@db",
        "host=ann:s3cret@db",
        "host=db;Password=s3cret",
        "user= password=s3cret",
        "pasword=s3cret",
        "password=1 s3cret",
        "password='s3cret",
        "sslpassword='s3cret\nhost=db'",
    ]:
        done = install(url, **recorder)
        assert done.returncode == 2 and "s3cret" not in done.stderr and not (directory / "argument").exists(), (url, done)
    for line in [
        "install-sql host=db password=s3cret",
        "install-sql password=1 s3cret",
        "prune a/ postgres://ann:s3cret@db",
        "postgres://ann:s3cret@db",
    ]:
        done = attempt(LEASEHOLD, "data", *line.split())
        assert done.returncode == 2 and "s3cret" not in done.stderr, done


def test_no_process_has_the_password_in_its_arguments_while_psql_connects(directory, cluster):
    for line in [
        "install-sql URL",
        "prune a/ --database URL",
        "prune --database=URL a/",
        "reset-mark a --database URL",
        "lower-floor --database=URL",
    ]:
        with socket.create_server(("127.0.0.1", 0)) as server:
            server.settimeout(TIMEOUT)
            url = f"postgresql://ann:s3cret@127.0.0.1:{server.getsockname()[1]}/orders?sslpassword=s3cret"
            command = [LEASEHOLD, "--timeout", f"{TIMEOUT}s", "data", *line.replace("URL", url).split()]
            cli = Process(directory, "cli", command, env=cluster.environment())
            with server.accept()[0]:
                [psql] = Path(f"/proc/{cli.pid}/task/{cli.pid}/children").read_text().split()
                for pid in cli.pid, psql:
                    assert "s3cret" not in Path(f"/proc/{pid}/cmdline").read_text(), line
        assert cli.wait(TIMEOUT) == 1 and "nothing was changed" in cli.output() and "s3cret" not in cli.output()


def test_psql_takes_the_password_from_each_source_in_the_order_of_libpq(directory, primary):
    primary.sql("create role ann superuser login password '{}'".format(PASSWORD.replace("'", "''")))
    primary.stop()
    (primary.data / "pg_hba.conf").write_text("local all all scram-sha-256\n")
    primary.start()
    address, password = f"host={directory}\nport={primary.port}\ndbname=postgres\nuser=ann\n", make_conninfo(password=PASSWORD)
    services, passfile = directory / "pg_service.conf", directory / "pgpass"
    services.write_text(f"[other]\nport=1\n[orders]\n# A comment\n{address}  password=wrong\n[last]\nsslmode=wrong\n")
    passfile.write_text("*:*:*:ann:" + PASSWORD.replace("\\", "\\\\").replace(":", "\\:"))
    passfile.chmod(0o600)
    for url, variables in [
        (primary.url(f"ann:{quote(PASSWORD, safe='')}"), {"PGPASSWORD": "wrong"}),
        (primary.url("ann"), {"PGPASSWORD": PASSWORD}),
        (f"{address} sslpassword=unused", {"PGPASSFILE": str(passfile)}),
        (f"service=orders {password}", {"PGSERVICEFILE": str(services)}),
        (f"sslpassword=unused {password}", {"PGSERVICE": "orders", "PGSYSCONFDIR": str(directory)}),
    ]:
        done = install(url, **variables)
        assert done.returncode == 0, (url, done.stderr)
    done = install("service=orders", PGSERVICEFILE=str(services))
    assert done.returncode == 1 and "password authentication failed" in done.stderr and "nothing was changed" in done.stderr


def test_install_sql_shows_warnings_and_knows_whether_it_has_committed(directory, primary):
    (directory / "psql").write_text(f'#!/bin/sh\n(echo "$BEFORE"; cat; echo "$AFTER") | {shutil.which("psql")} "$@"\n')
    (directory / "psql").chmod(0o755)
    for variables, status, message in [
        ({"AFTER": "do $$ begin raise warning 'look'; end $$;"}, 0, "look"),
        ({"BEFORE": "begin; select 1 / 0;"}, 1, "nothing was changed"),
        ({"AFTER": "select 1 / 0;"}, 1, "the installation is incomplete"),
    ]:
        done = install(primary.url(), PATH=f"{directory}:{os.environ['PATH']}", **variables)
        assert done.returncode == status and message in done.stderr, done


def marks(primary):
    return [resource for (resource,) in primary.sql("select resource from leasehold.mark order by 1")]


def test_prune_deletes_all_marks_of_ended_leases_and_keeps_live_leases_working(primary, cluster):
    prefix = "o'\\q:a$$;%é\"`/"
    live = {name: cluster.acquire(name) for name in (f"{prefix}0'\\", f"{prefix}unfenced", "other")}
    live |= {f"{prefix}pool#{slot}": int(cluster.run("acquire", f"{prefix}pool", "--slots", 2, "--ttl", "5m")) for slot in (0, 1)}
    ended = cluster.acquire(f"{prefix}1")
    cluster.release(f"{prefix}1")
    with primary.connect() as connection:
        for resource in live.keys() - {f"{prefix}unfenced"}:
            fence(connection, resource, live[resource])
        connection.execute("insert into leasehold.mark select %s::text || n, %s from generate_series(1, 11000) as n", (prefix, ended))
    primary.sql("alter database postgres set standard_conforming_strings = off", "alter database postgres set client_encoding = latin1")
    [result] = cluster.rows("data", "prune", prefix, "--database", primary.url())
    assert result == {"prefix": prefix, "floor": ended + 1, "deleted": 11000, "kept": 3, "oldest_lease": None}
    assert set(marks(primary)) == live.keys() - {f"{prefix}unfenced"}
    with primary.connect() as connection:
        assert all(fence(connection, resource, token) for resource, token in live.items())
        connection.commit()
        refused("LH003", lambda: fence(connection, f"{prefix}1", ended))
    assert cluster.run("data", "prune", "", "--database", primary.url()).startswith('0 marks deleted, 5 kept in the database "postgres"')


def test_a_prune_with_another_cluster_locks_out_no_new_lease(primary, cluster):
    primary.fence("order/1", 7)
    [result] = cluster.rows("data", "prune", "order/", "--database", primary.url())
    assert (result["deleted"], result["floor"]) == (1, 8)
    assert primary.fence("order/1", 8)


def test_prune_spares_the_leases_of_every_page_of_the_listing(primary, cluster):
    # A page has 1,000 resources. Together, the names are too long for one argument.
    live = {name: cluster.acquire(name) for name in (f"order/{number:0200}" for number in range(1001))}
    with primary.connect() as connection:
        connection.cursor().executemany("insert into leasehold.mark values (%s, %s)", live.items())
    [result] = cluster.rows("data", "prune", "order/", "--database", primary.url())
    assert (result["deleted"], result["kept"]) == (0, 1001)


def test_a_prune_that_cannot_happen_says_why_and_changes_nothing(primary, cluster):
    def failure(url, *options):
        done = cluster.attempt("--output", "json", "data", "prune", "order/", "--database", url, *options)
        assert done.returncode == 1 and not done.stdout and marks(primary) == ["order/1"], done
        return json_rows(done.stderr)[0]

    primary.sql("insert into leasehold.mark values ('order/1', 1)")
    assert "install-sql" in failure(primary.url(database="template1"))["error"]
    assert 'log in as "postgres"' in failure(primary.url("store"))["error"]
    with primary.connect() as other_prune:
        other_prune.execute("select from leasehold.store for update")
        assert "run the command again" in failure(primary.url(), "--timeout=1s")["error"]
    primary.sql("update leasehold.store set cluster_id = 'other-1'")
    assert failure(primary.url())["reason"] == "WRONG_CLUSTER"
    primary.sql(
        f"update leasehold.store set cluster_id = '{cluster.id}'",
        "create function fail() returns trigger language plpgsql as $$ begin raise 'the commit fails'; end $$",
        "create constraint trigger fail after delete on leasehold.mark initially deferred for each row execute function fail()",
    )
    assert "run the command again" in failure(primary.url())["error"]
    primary.sql("drop function leasehold.prune")
    assert "install-sql" in failure(primary.url())["error"]


def test_a_prune_of_the_store_points_to_the_option_for_a_database(cluster, embedded):
    for store, status in [(None, 2), (f"127.0.0.1:{free_port()}", 69), (embedded, 0)]:
        timeout = "1s" if status else f"{TIMEOUT}s"
        done = Client(cluster.endpoints, store).attempt("--timeout", timeout, "data", "prune", "order/")
        assert done.returncode == status and "--database URL" in done.stderr, done
    assert f"in the store at {embedded}" in done.stdout
