"""The first program of docs/postgresql.md, and that of the Go library's README, with the real drivers.

Needs the wheel, Go, and Debian's packages of lib/pq and pgx.
"""

import re
from pathlib import Path

import pytest

from servers import recipe_statements, token_in
from testkit import ROOT, attempt, block, run

GO = Path(__file__).parents[1] / "drivers" / "go" / "go-with-drivers"
README = "../clients/go/README.md"


def replace(program, *pairs):
    for old, new in pairs:
        assert old in program, f"the README's program has no {old!r}"
        program = program.replace(old, new)
    return program


def with_pgx(program):
    return replace(program, ("github.com/lib/pq", "github.com/jackc/pgx/v4/stdlib"), ('Open("postgres"', 'Open("pgx"'))


def assert_pays_until_a_later_holder_has_fenced(primary, cluster, *command):
    primary.sql("create role app login", "create table accounts (id text primary key, balance bigint)", "grant all on accounts to app")
    primary.sql("insert into accounts values ('7', 1)", *recipe_statements())
    environment = cluster.environment() | {"DATABASE_URL": f"host={primary.directory} port={primary.port} user=app dbname=postgres"}

    run(*command, env=environment)
    primary.fence("account/7", token_in(hours=1))
    late = attempt(*command, env=environment)

    assert late.returncode == 1 and re.search("the database (has )?refused its token", late.stderr), late
    assert primary.sql("select balance from accounts") == [(2,)]


@pytest.mark.parametrize("document", ["../README.md", "postgresql.md"])
def test_the_first_program_of_the_manual_pays_unless_a_later_holder_has_fenced(primary, cluster, document):
    program = block(document, "# pay.py")
    assert_pays_until_a_later_holder_has_fenced(primary, cluster, ROOT / "target/python-client/bin/python", "-c", program)


@pytest.mark.parametrize("adapt", [str, with_pgx], ids=["lib-pq", "pgx"])
def test_the_program_of_the_go_guide_pays_unless_a_later_holder_has_fenced(primary, cluster, directory, adapt):
    (directory / "pay.go").write_text(adapt(block(README, "// pay.go", "go")))
    run(GO, "build", "-o", "pay", "pay.go", cwd=directory)
    assert_pays_until_a_later_holder_has_fenced(primary, cluster, directory / "pay")
