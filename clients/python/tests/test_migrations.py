"""The guide's section "Migrations and tests", with real projects of Django and Alembic."""

import itertools
import os
import sys
import textwrap

import psycopg
import pytest

from testkit import LEASEHOLD, block, run

GUIDE = "../clients/python/README.md"
NUMBERS = itertools.count()


class Project:
    """A directory, and an empty database without the fence."""

    def __init__(self, server, directory):
        self.server, self.directory, self.database = server, directory, f"project_{next(NUMBERS)}"
        server.sql(f"create database {self.database}")

    def write(self, file, source, mode="w"):
        (self.directory / file).parent.mkdir(parents=True, exist_ok=True)
        with (self.directory / file).open(mode) as opened:
            opened.write(textwrap.dedent(source))

    def copy(self, file, mode="w"):
        self.write(file, block(GUIDE, f"# {file}\n"), mode)

    def python(self, *arguments):
        variables = {"PGHOST": str(self.server.directory), "PGPORT": str(self.server.port), "PGUSER": "postgres", "PGDATABASE": self.database}
        return run(sys.executable, *arguments, cwd=self.directory, env=os.environ | variables | {"DJANGO_SETTINGS_MODULE": "settings"})

    def sql(self, statement):
        with psycopg.connect(self.server.url(database=self.database), autocommit=True) as connection:
            cursor = connection.execute(statement)
            return cursor.fetchall() if cursor.description else None

    def assert_protected(self, table):
        with pytest.raises(psycopg.Error, match="only after leasehold.fence"):
            self.sql(f"insert into {table} (id, balance) values (100, 0)")


class Django(Project):
    def manage(self, *arguments):
        return self.python("-m", "django", *arguments)

    def write_model(self, options):
        self.write("bank/models.py", f"from django.db import models\nclass Account(models.Model):\n    balance = models.IntegerField({options})\n")

    def shell(self, source):
        self.manage("shell", "--command", textwrap.dedent(source))


@pytest.fixture
def django(server, directory):
    project = Django(server, directory)
    settings = f"""
        INSTALLED_APPS, DEFAULT_AUTO_FIELD = ["bank"], "django.db.models.AutoField"
        DATABASES = dict(default=dict(ENGINE="django.db.backends.postgresql", NAME="{project.database}"))
        DATABASES["cache"] = dict(ENGINE="django.db.backends.sqlite3", NAME="cache.db")
    """
    project.write("settings.py", settings)
    project.copy("settings.py", "a")
    project.write("bank/__init__.py", "")
    project.write_model("null=True")
    project.manage("makemigrations", "bank")
    project.write("bank/migrations/fence.sql", run(LEASEHOLD, "data", "install-sql"))
    project.copy("./bank/migrations/0002_fence.py")
    project.write("bank/fixtures/accounts.json", '[{"model": "bank.account", "pk": 1, "fields": {"balance": null}}]')
    return project


def test_djangos_tests_are_set_up_and_cleaned_up_but_their_bodies_need_a_fence(django):
    django.copy("payments.py")
    django.copy("./bank/tests.py")
    more = """
        from django.db import DatabaseError
        from django.test import TestCase

        class Guarded:
            fixtures = ["accounts"]

            def test_a_write_needs_a_fence(self):
                with maintenance(), maintenance():
                    Account.objects.create(id=7)
                self.assertLessEqual({1, 7}, {account.id for account in Account.objects.all()})
                with self.assertRaisesRegex(DatabaseError, "only after leasehold.fence"):
                    Account.objects.update(balance=1)

        class InATransaction(Guarded, TestCase): pass
        class WithCommits(Guarded, TransactionTestCase): pass
        class WithFewApps(Guarded, TransactionTestCase): available_apps = ["bank"]
        class WithTheRowsOfMigrations(Guarded, TransactionTestCase): serialized_rollback = True
    """
    django.write("bank/tests.py", more, "a")
    rows = """
        from django.db import migrations
        class Migration(migrations.Migration):
            dependencies = [("bank", "0002_fence")]
            operations = [migrations.RunSQL("insert into bank_account values (2, 0)")]
    """
    django.write("bank/migrations/0003_rows.py", rows)
    django.manage("test", "--noinput")


@pytest.mark.parametrize("is_atomic", [True, False])
def test_a_generated_migration_updates_the_rows_of_a_protected_table(django, is_atomic):
    django.manage("migrate")
    django.manage("loaddata", "accounts")
    django.write_model("default=5")
    django.manage("makemigrations", "--name", "required")
    django.write("bank/migrations/0003_required.py", f"class Migration(Migration):\n    atomic = {is_atomic}\n", "a")
    django.manage("migrate")
    assert django.sql("select balance from bank_account") == [(5,)]
    django.assert_protected("bank_account")


def test_a_migration_without_a_transaction_leaves_no_setting_in_its_session(django):
    migration = """
        from django.db import migrations, transaction

        def backfill(apps, editor):
            accounts = apps.get_model("bank", "Account").objects
            accounts.create(id=1, balance=1)
            for account in accounts.iterator():
                with transaction.atomic():
                    accounts.filter(id=account.id).update(balance=2)
            # A pooler would hand the session to another client now.
            assert editor.connection.connection.execute("show leasehold.maintenance").fetchone() == ("",)

        class Migration(migrations.Migration):
            atomic, dependencies = False, [("bank", "0002_fence")]
            operations = [
                migrations.RunPython(backfill),
                migrations.RunSQL("/* double */ do $$ begin update bank_account set balance = 2 * balance; end $$"),
                migrations.RunSQL("do $$ begin commit; end $$"),
                migrations.RunSQL("create index concurrently on bank_account (balance)"),
            ]
    """
    django.write("bank/migrations/0003_backfill.py", migration)
    django.manage("migrate")
    assert django.sql("select balance from bank_account") == [(4,)]


def test_the_migrate_command_of_another_app_still_runs_and_a_failure_ends_maintenance_mode(django):
    command = """
        from django.core.management.commands import migrate
        from django.db.models.signals import post_migrate
        from bank.models import Account

        def fail(**_):
            Account.objects.create(id=1)
            raise KeyError

        class Command(migrate.Command):
            def handle(self, *arguments, **options):
                post_migrate.connect(fail)
                super().handle(*arguments, **options)
    """
    django.write("bank/management/commands/migrate.py", command)
    django.shell("""
        import pytest
        from django.core.management import call_command
        with pytest.raises(KeyError):
            call_command("migrate")
        with pytest.raises(Exception, match="only after leasehold.fence"):
            Account.objects.update(balance=1)
    """)
    assert django.sql("select id from bank_account") == [(1,)]


def test_maintenance_restores_the_previous_value_and_ignores_other_databases(django):
    django.shell("""
        import pytest
        from django.core.management import call_command
        from django.db import connection, transaction
        from leasehold_client.django import maintenance
        for previous in ("on", "off"):
            with transaction.atomic(), connection.cursor() as cursor:
                cursor.execute(f"set local leasehold.maintenance = {previous}")
                with maintenance():
                    assert cursor.execute("show leasehold.maintenance").fetchone() == ("on",)
                with pytest.raises(KeyError), maintenance():
                    raise KeyError
                assert cursor.execute("show leasehold.maintenance").fetchone() == (previous,)
        call_command("flush", database="cache", interactive=False)
        with maintenance(using="cache"):
            assert not connection.in_atomic_block
    """)


@pytest.mark.parametrize("is_offline", [False, True], ids=["online", "offline"])
@pytest.mark.parametrize("per_migration", [False, True], ids=["one transaction", "per migration"])
def test_alembic_installs_the_fence_and_updates_a_protected_table(server, directory, is_offline, per_migration):
    def replace(file, old, new):
        source = (directory / file).read_text()
        assert old in source
        (directory / file).write_text(source.replace(old, new))

    project = Project(server, directory)
    project.python("-m", "alembic", "init", "alembic")
    replace("alembic.ini", "driver://user:pass@localhost/dbname", "postgresql+psycopg://")
    replace("alembic/env.py", "context.configure(", f"context.configure(transaction_per_migration={per_migration},")
    for steps in ("    ${upgrades if", "    ${downgrades if"):
        replace("alembic/script.py.mako", steps, f"    {block(GUIDE, 'set local leasehold.maintenance')}{steps}")
    accounts = """
        from alembic import op
        revision, down_revision = "accounts", None
        def upgrade():
            op.execute("create table accounts as select 7 as id, 0 as balance")
    """
    project.write("alembic/versions/accounts.py", accounts)
    project.write("alembic/versions/fence.sql", run(LEASEHOLD, "data", "install-sql"))
    project.write("alembic/versions/fence.py", block(GUIDE, "# ./versions/fence.py"))
    for name in ("first", "second"):
        project.python("-m", "alembic", "revision", "--rev-id", name, "--message", "pay")
        replace(f"alembic/versions/{name}_pay.py", "    pass\n", '    op.execute("update accounts set balance = balance + 1")\n')
    if is_offline:
        project.sql(project.python("-m", "alembic", "upgrade", "head", "--sql"))
    else:
        project.python("-m", "alembic", "upgrade", "head")
    assert project.sql("select balance from accounts") == [(2,)]
    project.assert_protected("accounts")
    project.python("-m", "alembic", "downgrade", "accounts")
    project.sql("delete from accounts")


def test_the_guides_django_migration_can_be_rolled_back(django):
    django.manage("migrate")
    django.assert_protected("bank_account")
    django.manage("migrate", "bank", "0001")
    assert django.sql("insert into bank_account values (1, 0) returning id") == [(1,)]
