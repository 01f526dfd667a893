"""`fence` with each kind of connection, and the guide's examples. tests/system/postgresql has the rules that all libraries share."""

import asyncio
import inspect
import textwrap
from contextlib import AsyncExitStack, closing
from functools import partial

import asyncpg
import pg8000
import psycopg
import psycopg2.extras
import pytest
from leasehold_client import AsyncClient, Client, LeaseLost, StaleToken
from psycopg.rows import dict_row
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, Mapped, Session, mapped_column, scoped_session, sessionmaker

from testkit import blocks, wait_for


class Base(DeclarativeBase):
    pass


class Account(Base):
    __tablename__ = "accounts"
    id: Mapped[int] = mapped_column(primary_key=True)
    balance: Mapped[int]


def balance(database):
    return database.sql("select balance from accounts where id = 7")[0][0]


def copy_example(directory, file):
    [example] = [block for block in blocks("../clients/python/README.md", "python") if block.startswith(f"# {file}")]
    (directory / file).write_text(example)


async def done(result):
    return await result if inspect.isawaitable(result) else result


def connect_pg8000(database):
    return pg8000.connect("app", database="postgres", unix_sock=f"{database.directory}/.s.PGSQL.{database.port}")


def run_on(connection, statement, argument):
    cursor = connection.cursor()
    cursor.execute(statement, [argument])
    return cursor.fetchone()[0]


def wait_for_an_aborted_transaction(database):
    aborted = "select 1 from pg_stat_activity where usename = 'app' and state = 'idle in transaction (aborted)'"
    wait_for(lambda: database.sql(aborted), "an aborted transaction")


class Connections:
    """Each public method opens a transaction, and returns an argument for `fence`."""

    def __init__(self, database, stack):
        self._database, self._stack = database, stack

    def _closing(self, opened):
        self._stack.push_async_callback(lambda: done(opened.close()))
        return opened

    def _engine(self, driver, create=create_engine, **options):
        engine = create("postgresql+{}://app@/postgres?host={host}&port={port}".format(driver, **self._database.settings), **options)
        self._stack.push_async_callback(lambda: done(engine.dispose()))
        return engine

    def _async_engine(self, driver, **options):
        return self._engine(driver, create_async_engine, **options)

    def psycopg_with_dict_rows(self):
        return self._closing(self._database.connect("app", row_factory=dict_row))

    def psycopg_with_raw_cursors(self):
        return self._closing(self._database.connect("app", cursor_factory=psycopg.RawCursor))

    def psycopg_with_client_cursors_and_bytes(self):
        return self._closing(self._database.connect("app", cursor_factory=psycopg.ClientCursor, client_encoding="sql_ascii"))

    def psycopg_in_pipeline_mode(self):
        connection = self.psycopg_with_dict_rows()
        self._stack.enter_context(connection.pipeline())
        return connection

    def psycopg_binary_cursor(self):
        return self.psycopg_with_dict_rows().cursor(binary=True)

    def psycopg2_cursor_with_dict_rows(self):
        return self._closing(psycopg2.connect(**self._database.settings, cursor_factory=psycopg2.extras.RealDictCursor)).cursor()

    def psycopg2_with_block_in_autocommit_mode(self):
        connection = self._closing(psycopg2.connect(**self._database.settings))
        connection.autocommit = True
        return self._stack.enter_context(connection)

    def sqlalchemy_streaming_connection_on_psycopg(self):
        return self._closing(self._engine("psycopg").connect().execution_options(yield_per=10))

    def sqlalchemy_session_on_psycopg2(self):
        return self._closing(Session(self._engine("psycopg2")))

    def sqlalchemy_scoped_session(self):
        return self._closing(scoped_session(sessionmaker(self._engine("psycopg"))))

    def sqlalchemy_session_on_pg8000(self):
        return self._closing(Session(self._engine("pg8000", creator=lambda: connect_pg8000(self._database))))

    def function_on_pg8000(self):
        return partial(run_on, self._closing(connect_pg8000(self._database)))

    async def async_function_on_asyncpg(self):
        connection = await self.asyncpg_pool_connection()

        async def run(statement, argument):
            return await connection.fetchval(statement % "$1", argument)

        return run

    async def async_psycopg_cursor(self):
        return self._closing(await psycopg.AsyncConnection.connect(self._database.url("app"), row_factory=dict_row)).cursor()

    async def asyncpg_pool_connection(self):
        pool = self._closing(await asyncpg.create_pool(**self._database.settings, min_size=1))
        connection = await self._stack.enter_async_context(pool.acquire())
        await self._stack.enter_async_context(connection.transaction())
        return connection

    async def async_sqlalchemy_connection_on_asyncpg(self):
        return self._closing(await self._async_engine("asyncpg").connect())

    async def async_sqlalchemy_session_on_psycopg(self):
        return self._closing(AsyncSession(self._async_engine("psycopg")))

    async def async_sqlalchemy_scoped_session(self):
        return self._closing(async_scoped_session(async_sessionmaker(self._async_engine("asyncpg")), asyncio.current_task))


def with_connections(database, work):
    async def main():
        async with AsyncExitStack() as stack:
            await work(Connections(database, stack))

    asyncio.run(main())


each_kind = pytest.mark.parametrize("kind", [name for name in vars(Connections) if not name.startswith("_")])


@each_kind
def test_a_connection_fences_and_prunes_in_its_open_transaction(database, resource, kind):
    async def work(connections):
        connection = await done(getattr(connections, kind)())
        lease = await done((AsyncClient() if kind.startswith("async") else Client()).acquire(f"{resource}/%s:p1'$1"))
        database.sql("select setval('leasehold.new_marks', 1008)")
        assert await done(lease.fence(connection)) is None
        last_statements = lambda: database.sql(
            "select query like '%prune_at_commit%' from pg_stat_activity where usename = 'app' and backend_xid is not null"
        )
        wait_for(lambda: last_statements() == [(True,)], "one open transaction, with a prune")
        await done(lease.release())

    with_connections(database, work)


@each_kind
def test_a_refusal_raises_stale_token_with_the_error_of_the_driver(database, resource, kind):
    async def work(connections):
        connection = await done(getattr(connections, kind)())
        lease = await done((AsyncClient() if kind.startswith("async") else Client()).acquire(resource))
        database.sql("begin", f"select leasehold.fence('{resource}', {lease.token + 1})", "commit")
        with pytest.raises(StaleToken, match="the database refused") as refusal:
            await done(lease.fence(connection))
        assert (refusal.value.reason, lease.state) == ("STALE_TOKEN", "lost") and "LH001" in str(refusal.value.__cause__)
        assert refusal.value.metadata.items() >= {"resource": resource, "token": str(lease.token), "mark_token": str(lease.token + 1)}.items()
        with pytest.raises(LeaseLost, check=lambda error: error.__cause__ is None):
            await done(lease.fence(connection))

    with_connections(database, work)


@each_kind
def test_a_lease_that_is_known_to_be_over_aborts_the_transaction(database, resource, kind):
    async def work(connections):
        connection = await done(getattr(connections, kind)())
        lease = await done((AsyncClient() if kind.startswith("async") else Client()).acquire(resource))
        await done(lease.release())
        with pytest.raises(LeaseLost):
            await done(lease.fence(connection))
        if "pipeline" in kind:
            # The server reports its state only after a sync, which a nested pipeline sends.
            with connection.pipeline():
                pass
        wait_for_an_aborted_transaction(database)

    with_connections(database, work)


@pytest.mark.parametrize("kind", ["function_on_pg8000", "async_function_on_asyncpg"])
def test_a_lease_that_ends_during_the_fence_aborts_the_transaction(database, resource, kind):
    async def work(connections):
        run = await done(getattr(connections, kind)())
        lease = await done((AsyncClient() if kind.startswith("async") else Client()).acquire(resource))

        def release_and_run(*arguments):
            lease.release()
            return run(*arguments)

        async def async_release_and_run(*arguments):
            await lease.release()
            return await run(*arguments)

        with pytest.raises(LeaseLost):
            await done(lease.fence(async_release_and_run if kind.startswith("async") else release_and_run))
        wait_for_an_aborted_transaction(database)

    with_connections(database, work)


def test_a_fence_that_is_cancelled_again_and_again_aborts_the_transaction(database, resource):
    async def work(connections):
        run = await connections.async_function_on_asyncpg()

        async def cancel_and_run(*arguments):
            fence.cancel()
            await asyncio.sleep(0)
            return await run(*arguments)

        async with AsyncClient().acquire(resource) as lease:
            fence = asyncio.create_task(lease.fence(cancel_and_run))
            with pytest.raises(asyncio.CancelledError):
                await fence
            wait_for_an_aborted_transaction(database)

    with_connections(database, work)


@pytest.mark.parametrize("spoil", [lambda _: None, lambda value: (value,), lambda _: [], lambda _: "ok"], ids=["none", "row", "list", "text"])
def test_a_function_that_does_not_return_the_result_aborts_the_transaction(database, client, resource, spoil):
    with client.acquire(resource) as lease, closing(connect_pg8000(database)) as connection:
        with pytest.raises(ValueError, match="return the only value"):
            lease.fence(lambda *arguments: spoil(run_on(connection, *arguments)))
        wait_for_an_aborted_transaction(database)


def test_a_function_that_does_not_await_its_statement_is_named(client, resource):
    with client.acquire(resource) as lease, pytest.raises(ValueError, match="await the statement"):
        lease.fence(lambda *_: asyncio.sleep(0))


def test_a_rejection_is_found_in_the_causes_of_a_wrapped_error(database, client, resource):
    def run(*arguments):
        try:
            return run_on(connection, *arguments)
        except pg8000.Error as error:
            raise RuntimeError("the query failed") from error

    lease = client.acquire(resource)
    database.fence(resource, lease.token + 1)
    with closing(connect_pg8000(database)) as connection, pytest.raises(StaleToken):
        lease.fence(run)


# A plain function may return an awaitable, so it suits both kinds of lease.
@pytest.mark.parametrize("kind", [name for name in each_kind.args[1] if not name.startswith("function")])
def test_the_wrong_kind_of_lease_is_refused_even_without_await(database, resource, kind):
    async def work(connections):
        connection = await done(getattr(connections, kind)())
        client, remedy = (Client(), "a lease of an AsyncClient") if kind.startswith("async") else (AsyncClient(), "a lease of a Client")
        lease = await done(client.acquire(resource))
        with pytest.raises(TypeError, match=remedy):
            lease.fence(connection)
        await done(lease.release())

    with_connections(database, work)


def test_a_forgotten_await_warns_and_a_protected_table_refuses_the_write(database, resource):
    async def work(connections):
        connection = await connections.async_sqlalchemy_connection_on_asyncpg()
        async with AsyncClient().acquire(resource) as lease:
            with pytest.warns(RuntimeWarning, match="'AsyncLease.fence' was never awaited"):
                lease.fence(connection)
            with pytest.raises(Exception, match="fence"):
                await connection.execute(text("update accounts set balance = 1"))

    with_connections(database, work)


def test_what_has_no_transaction_is_refused_with_a_remedy(database, client, resource):
    async def work(connections):
        engine, url = connections._engine("psycopg"), "postgresql://app:secret@db/orders"
        with client.acquire(resource) as lease:
            for wrong in (engine, engine.pool, sessionmaker(engine), url, None):
                with pytest.raises(TypeError, match="begin a transaction", check=lambda error: "secret" not in str(error)):
                    lease.fence(wrong)
            with create_engine("sqlite://").connect() as connection, pytest.raises(ValueError, match="got one to sqlite"):
                lease.fence(connection)
            for automatic in (engine.execution_options(isolation_level="AUTOCOMMIT"), connections._engine("psycopg2", isolation_level="AUTOCOMMIT")):
                with Session(automatic) as session, session.begin(), pytest.raises(ValueError, match="AUTOCOMMIT"):
                    lease.fence(session)
        async with AsyncClient().acquire(resource) as lease:
            async with asyncpg.create_pool(**database.settings, min_size=0) as pool:
                with pytest.raises(TypeError, match="got asyncpg.pool.Pool"):
                    await lease.fence(pool)
            async with connections._async_engine("asyncpg", isolation_level="AUTOCOMMIT").begin() as connection:
                with pytest.raises(ValueError, match="AUTOCOMMIT"):
                    await lease.fence(connection)

    with_connections(database, work)


def test_a_pipeline_under_autocommit_is_no_transaction(database, client, resource):
    with client.acquire(resource) as lease, database.connect("app", autocommit=True) as connection, connection.pipeline():
        connection.execute("select 1")
        with pytest.raises(ValueError, match="autocommit"):
            lease.fence(connection)
        with connection.transaction():
            connection.execute("select 1")
            lease.fence(connection)
            connection.execute("update accounts set balance = 1")
    assert balance(database) == 1


def test_a_session_writes_its_pending_changes_after_the_fence_of_a_set(database, client, resource):
    async def work(connections):
        session, statements = connections.sqlalchemy_session_on_psycopg2(), []
        event.listen(session.bind, "before_cursor_execute", lambda _, __, statement, *rest: statements.append(statement.split()[0]))
        session.add(Account(id=8, balance=0))
        with client.acquire_all([resource, f"{resource}/b"]) as leases:
            leases.fence(session)
            session.commit()
        assert statements == ["select", "INSERT"]

    # No prune is due.
    database.sql("select setval('leasehold.new_marks', 1)")
    with_connections(database, work)


def test_the_package_imports_no_driver(start):
    start("""
        with Client().acquire(resource) as lease:
            raises(TypeError, lambda: lease.fence(object()))
        assert not {"asyncpg", "django", "pg8000", "psycopg", "psycopg2", "sqlalchemy"} & set(sys.modules)
    """).finish()


def test_the_examples_for_asyncpg_sqlalchemy_and_pg8000_lose_no_update(database, directory, monkeypatch):
    copy_example(directory, "asyncpg_payments.py")
    copy_example(directory, "sqlalchemy_payments.py")
    copy_example(directory, "pg8000_payments.py")
    (directory / "models.py").write_text(f"from {__name__} import Account")
    monkeypatch.syspath_prepend(directory)
    import asyncpg_payments
    import pg8000_payments
    import sqlalchemy_payments

    async def work(connections):
        engine = connections._engine("psycopg")
        async with asyncpg.create_pool(**database.settings, min_size=1) as pool:
            payments = [asyncpg_payments.pay(pool, 7, 1) for _ in range(3)]
            payments += [asyncio.to_thread(pg8000_payments.pay, connections._closing(connect_pg8000(database)), 7, 100) for _ in range(3)]
            await asyncio.gather(*payments, *(asyncio.to_thread(sqlalchemy_payments.pay, engine, 7, 10) for _ in range(3)))

    with_connections(database, work)
    assert balance(database) == 333


@pytest.fixture
def start_django(database, directory, start):
    """Starts a program in a Django project with the guide's example. Each request is atomic, and pays 1."""
    copy_example(directory, "payments.py")
    (directory / "bank").mkdir()
    models = """
        from django.db import models
        class Account(models.Model):
            balance = models.IntegerField()
            class Meta:
                db_table = "accounts"
    """
    (directory / "bank/models.py").write_text(textwrap.dedent(models))
    project = f"""
        import django, django.http, django.test, django.urls
        from django.conf import settings
        from django.db import DatabaseError, connection, connections, transaction
        database = dict(NAME="postgres", USER="app", HOST="{database.directory}", PORT={database.port}, ATOMIC_REQUESTS=True)
        database["ENGINE"] = "django.db.backends.postgresql"
        settings.configure(INSTALLED_APPS=["bank"], DATABASES=dict(default=database), ROOT_URLCONF="__main__", ALLOWED_HOSTS=["*"])
        django.setup()
        from payments import Account, client, pay
        def request(after_the_release):
            def view(_):
                pay(7, 1)
                after_the_release()
                return django.http.HttpResponse()
            globals()["urlpatterns"] = [django.urls.path("", view)]
            assert django.test.Client().post("/").status_code == 200
    """
    return lambda source, name="program": start(project + source, name)


def test_atomic_requests_lose_no_update_although_they_commit_after_the_release(database, client, start_django):
    first = start_django("    request(lambda: (print('released'), input()))", "first")
    first.expect("released")
    assert not client.get("account/7") and balance(database) == 0
    second = start_django("    request(list)", "second")
    wait_for(
        lambda: database.sql("select 1 from pg_stat_activity where usename = 'app' and state = 'active' and wait_event is not null"), "a wait", second
    )
    first.resume()
    first.finish()
    second.finish()
    assert balance(database) == 2


def test_the_django_example_does_not_read_from_a_replica(database, start_django):
    start_django("""
        class Router:
            def db_for_read(self, model, **hints):
                return "a replica that does not exist"
        django.db.router.routers = [Router()]
        pay(7, 1)
    """).finish()
    assert balance(database) == 1


def test_django_rolls_back_a_stale_holder_that_catches_the_error(database, start_django):
    start_django("""
        visit = lambda: connection.cursor().execute("insert into visits values (1)")
        with client.acquire(resource) as lease:
            assert "transaction.atomic" in str(raises(ValueError, lambda: lease.fence(connection)))
            raises(TypeError, lambda: lease.fence(transaction.atomic()))
            with transaction.atomic():
                lease.fence(connections["default"])
                lease.fence(connection.cursor())
        lease = client.acquire(resource)
        with transaction.atomic():
            connection.cursor().execute("select leasehold.fence(%s, %s)", [resource, lease.token + 1])
        # The database refuses the first fence, and the client refuses the second.
        for error in (StaleToken, LeaseLost):
            with transaction.atomic():
                visit()
                transaction.on_commit(lambda: sys.exit("committed"))
                assert type(raises(LeaseLost, lambda: lease.fence(connection))) is error
                raises(transaction.TransactionManagementError, visit)
        pay(7, 1)
        raises(DatabaseError, lambda: Account.objects.update(balance=100))
    """).finish()
    assert database.sql("select balance, (select count(*) from visits) from accounts") == [(1, 0)]
