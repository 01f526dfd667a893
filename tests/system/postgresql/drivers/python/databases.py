"""The connections and transactions of each variant. A variant imports only its own driver."""

import inspect
import os
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager, suppress
from typing import Any, NamedTuple

IS_POOLED = os.environ.get("POOLED") == "1"
PSYCOPG_OPTIONS: dict[str, Any] = {"prepare_threshold": None} if IS_POOLED else {}


async def done(result: Any) -> Any:
    return await result if inspect.isawaitable(result) else result


class Address(NamedTuple):
    host: str
    port: int
    user: str


class RollbackRequest(Exception):
    """Makes the block of a transaction roll back."""


class Database:
    """A connection in autocommit mode, on which a `with` block begins a transaction."""

    is_async = False

    def __init__(self, address: Address) -> None:
        self.address = address
        self.open: Any = None
        self.block: AsyncExitStack | None = None

    def connect(self) -> Any:
        raise NotImplementedError

    def is_broken(self) -> bool:
        return bool(self.open.closed)

    async def transaction(self) -> Any:
        return self.open.transaction()

    async def reconnect(self) -> None:
        if self.open is None or self.is_broken():
            self.open = await done(self.connect())

    async def connection(self) -> Any:
        """The argument for `fence`."""
        if self.block is None:
            await self.reconnect()
        return self.open

    async def begin(self) -> None:
        await self.reconnect()
        block = AsyncExitStack()
        await done((block.enter_async_context if self.is_async else block.enter_context)(await self.transaction()))
        self.block = block

    async def end(self, *, commit: bool) -> None:
        block, self.block = self.block or AsyncExitStack(), None
        with suppress(RollbackRequest):
            async with block:
                if not commit:
                    raise RollbackRequest

    async def sql(self, text: str) -> object:
        cursor = (await self.connection()).cursor()
        await done(cursor.execute(text))
        row = cursor.description and await done(cursor.fetchone())
        return row[0] if row else None

    async def close(self) -> None:
        await self.end(commit=False)
        if self.open is not None:
            await done(self.open.close())


class Psycopg(Database):
    def connect(self) -> Any:
        import psycopg

        kind = psycopg.AsyncConnection if self.is_async else psycopg.Connection
        return kind.connect(dbname="postgres", autocommit=True, **self.address._asdict(), **PSYCOPG_OPTIONS)


class AsyncPsycopg(Psycopg):
    is_async = True


class Psycopg2(Database):
    def connect(self) -> Any:
        import psycopg2

        connection = psycopg2.connect(dbname="postgres", **self.address._asdict())
        connection.autocommit = True
        return connection

    async def transaction(self) -> Any:
        return self.open


class Asyncpg(Database):
    is_async = True

    def connect(self) -> Any:
        import asyncpg

        return asyncpg.connect(database="postgres", **self.address._asdict(), **({"statement_cache_size": 0} if IS_POOLED else {}))

    def is_broken(self) -> bool:
        return bool(self.open.is_closed())

    async def sql(self, text: str) -> object:
        return await (await self.connection()).fetchval(text)


class SqlAlchemy(Database):
    """A session on psycopg. Outside of `begin`, its isolation level is AUTOCOMMIT."""

    def connect(self) -> Any:
        from sqlalchemy import create_engine
        from sqlalchemy.orm import Session

        return Session(create_engine(self.url("psycopg"), connect_args=PSYCOPG_OPTIONS))

    def url(self, driver: str) -> str:
        return "postgresql+{}://{user}@{host}:{port}/postgres".format(driver, **self.address._asdict())

    def is_broken(self) -> bool:
        """The engine's pool replaces a broken connection."""
        return False

    async def transaction(self) -> Any:
        await done(self.open.close())
        return self.open.begin()

    async def connection(self) -> Any:
        session = await super().connection()
        if not session.in_transaction():
            await done(session.connection(execution_options={"isolation_level": "AUTOCOMMIT"}))
        return session

    async def sql(self, text: str) -> object:
        connection = await done((await self.connection()).connection())
        result = await done(connection.exec_driver_sql(text, execution_options={"no_parameters": True}))
        return result.scalar() if result.returns_rows else None


class SqlAlchemyPg8000(SqlAlchemy):
    def connect(self) -> Any:
        from sqlalchemy import create_engine
        from sqlalchemy.orm import Session

        return Session(create_engine(self.url("pg8000")))


class AsyncSqlAlchemy(SqlAlchemy):
    """An async session on asyncpg."""

    is_async = True

    def connect(self) -> Any:
        from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine

        unnamed = {"statement_cache_size": 0, "prepared_statement_cache_size": 0, "prepared_statement_name_func": lambda: ""}
        return AsyncSession(create_async_engine(self.url("asyncpg"), connect_args=unnamed if IS_POOLED else {}))


class Django(Database):
    def __init__(self, address: Address) -> None:
        import django
        from django.conf import settings

        super().__init__(address)
        # Django refuses blocking calls in the thread of an event loop.
        os.environ["DJANGO_ALLOW_ASYNC_UNSAFE"] = "1"
        place = {name.upper(): value for name, value in address._asdict().items()}
        settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.postgresql", "NAME": "postgres", **place}})
        django.setup()

    def connect(self) -> Any:
        from django.db import connection

        connection.close()
        return connection

    def is_broken(self) -> bool:
        return self.open.connection is not None and bool(self.open.connection.closed)

    async def transaction(self) -> Any:
        from django.db import transaction

        return transaction.atomic()


class Function(Database):
    """Plain pg8000, for which the library has no adapter."""

    def connect(self) -> Any:
        import pg8000.dbapi

        connection = pg8000.dbapi.connect(database="postgres", **self.address._asdict())
        connection.autocommit = True
        return connection

    def is_broken(self) -> bool:
        """pg8000 notices a closed connection only when it uses it."""
        from pg8000.exceptions import Error

        try:
            self.run("select 1")
        except (Error, OSError):
            return True
        return False

    def run(self, statement: str, *arguments: str) -> object:
        cursor = self.open.cursor()
        cursor.execute(statement, arguments)
        row = cursor.description and cursor.fetchone()
        return row[0] if row else None

    @contextmanager
    def begin_and_end(self) -> Iterator[None]:
        self.run("begin")
        try:
            yield
        except RollbackRequest:
            self.run("rollback")
            raise
        self.run("commit")

    async def transaction(self) -> Any:
        return self.begin_and_end()

    async def connection(self) -> Any:
        await super().connection()
        return self.run

    async def sql(self, text: str) -> object:
        return (await self.connection())(text)


VARIANTS: dict[str, type[Database]] = {
    "psycopg": Psycopg,
    "psycopg2": Psycopg2,
    "psycopg-async": AsyncPsycopg,
    "asyncpg": Asyncpg,
    "sqlalchemy": SqlAlchemy,
    "sqlalchemy-async": AsyncSqlAlchemy,
    "sqlalchemy-pg8000": SqlAlchemyPg8000,
    "django": Django,
    "python-function": Function,
}
