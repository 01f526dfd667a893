"""Runs `lease.fence` with Spring's transactions, JPA, HikariCP and pgjdbc's autosave, against a real PostgreSQL.

Needs `tests/install java postgresql` and `clients/java/test build`.
"""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from test_runtimes import JARS, SPRING, java, library
from testkit import ROOT, TIMEOUT, Cluster, Process, block, free_port, run, wait_for

sys.path.append(str(ROOT / "tests/system/postgresql"))
from servers import Server, install

GUIDE = "../clients/java/README.md"
NAMES = ["spring3-jdbc", "spring3-transaction", "HikariCP", "slf4j-api", "slf4j-nop", "postgresql", "junit-jupiter-api", "opentest4j"]
JPA = ["eclipselink", "eclipselink-jpa-2.1-spec", "org.eclipse.persistence.jpa.jpql"]


@pytest.fixture(scope="module")
def classpath(module_directory):
    jars = [*library(), *SPRING, *(JARS / f"{name}.jar" for name in [*NAMES, *JPA, "junit-platform-commons"])]
    examples = [module_directory / f"{name}.java" for name in ("PaymentService", "JpaPayments", "Hello")]
    for example in examples:
        # Debian's JPA has the older package name.
        example.write_text(block(GUIDE, f"// {example.name}").replace("jakarta.persistence", "javax.persistence"))
    (module_directory / "META-INF").mkdir()
    shutil.copy(Path(__file__).parent / "jdbc/persistence.xml", module_directory / "META-INF")
    run(
        "javac",
        "-Xlint:all,-classfile,-path",
        "-Werror",
        "-classpath",
        ":".join(map(str, jars)),
        "-d",
        module_directory,
        *examples,
        *Path(__file__).parent.glob("jdbc/*.java"),
    )
    return [module_directory, *jars]


@pytest.fixture(scope="module")
def cluster(module_directory):
    return Cluster(module_directory, with_store=True, size=1)


@pytest.fixture
def database(directory):
    server = Server(directory, "primary")
    server.port = free_port()
    install(server.create().start("listen_addresses=127.0.0.1").url())
    server.sql("create table accounts as select '7' as id, 0::bigint as balance")
    return server


def environment(cluster, database):
    return cluster.environment() | {"JDBC_URL": f"jdbc:postgresql://127.0.0.1:{database.port}/postgres?user=postgres"}


def test_no_update_is_lost_when_spring_commits_after_the_release(classpath, cluster, database, directory):
    database.sql(
        "create function delay() returns trigger language plpgsql as 'begin perform pg_advisory_xact_lock(7); return null; end'",
        "create constraint trigger delay after update on accounts initially deferred for each row execute function delay()",
    )
    command = java("Application", classpath)
    application = Process(directory, "application", command, env=environment(cluster, database), stdin=subprocess.PIPE, bufsize=0)
    waiting = lambda: [query for (query,) in database.sql("select query from pg_stat_activity where wait_event_type = 'Lock'")]

    with database.connect() as gate:
        gate.execute("select pg_advisory_xact_lock(7)")
        application.stdin.write(b"\n")
        wait_for(lambda: waiting() == ["COMMIT"], "the first commit", application)
        cluster.run("lock", "account/7", "--", "true")
        application.stdin.write(b"\n")
        wait_for(lambda: len(waiting()) == 2, "the second payment to wait for the first", application)
        assert any("fence_leases" in query for query in waiting()), waiting()

    wait_for(lambda: application.output().count("paid\n") == 2, "both payments", application)
    assert database.sql("select balance from accounts") == [(200,)]


def test_the_jpa_example_loses_no_update_if_its_entity_was_loaded_before_the_fence(classpath, cluster, database):
    run(*java("StaleEntity", classpath), env=environment(cluster, database), timeout=TIMEOUT)
    assert database.sql("select balance from accounts") == [(11,)]


def test_with_hikari_and_autosave_only_a_transaction_whose_fence_has_succeeded_commits(classpath, cluster, database):
    run(*java("Pooled", classpath), env=environment(cluster, database), timeout=TIMEOUT)
    assert database.sql("select balance from accounts") == [(1,)]


def test_a_program_that_never_fences_runs_without_the_module_java_sql(classpath, cluster):
    assert "wrote with token" in run(*java("Hello", classpath, "--limit-modules=java.base"), env=cluster.environment())
