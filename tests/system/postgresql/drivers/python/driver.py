"""Runs the commands of test_libraries.py with the Python package. One event loop serves the blocking variants too."""

import asyncio
import logging
import sys
from contextlib import suppress
from typing import Any

from databases import VARIANTS, Address, Database, done
from leasehold_client import AsyncClient, Client, Error, LeaseLost

KINDS: dict[str, dict[str, Any]] = {"exclusive": {}, "shared": {"shared": True}, "slot": {"slots": 2}}


class Driver:
    def __init__(self, database: Database) -> None:
        self.database = database
        self.client = AsyncClient() if database.is_async else Client()
        self.lease: Any = None

    async def acquire(self, ttl_ms: str, kind: str, *names: str) -> int:
        if self.lease is not None:
            with suppress(Error):
                await done(self.lease.abandon())
        options = KINDS[kind] | {"ttl": int(ttl_ms) / 1000, "wait": 60}
        if len(names) == 1:
            self.lease = await done(self.client.acquire(names[0], **options))
            return self.lease.token
        self.lease = await done(self.client.acquire_all(names, **options))
        return self.lease[names[0]].token

    async def begin(self) -> None:
        await self.database.begin()

    async def fence(self) -> None:
        await done(self.lease.fence(await self.database.connection()))

    async def sql(self, *text: str) -> object:
        value = await self.database.sql("\t".join(text))
        # As PostgreSQL casts a boolean to text.
        return "" if value is None else str(value).lower() if isinstance(value, bool) else value

    async def commit(self) -> None:
        await self.database.end(commit=True)

    async def rollback(self) -> None:
        await self.database.end(commit=False)

    async def check(self) -> None:
        self.lease.check()

    async def release(self) -> None:
        await done(self.lease.release())


def failure(error: Exception) -> str:
    if isinstance(error, LeaseLost):
        return f"lost\t{error}"
    sources = [source for source in (error, error.__cause__) if source is not None]
    codes = [getattr(source, name, None) for source in sources for name in ("sqlstate", "pgcode")]
    # pg8000 passes on the fields of the server's message.
    codes += [fields.get("C") for source in sources for fields in source.args if isinstance(fields, dict)]
    return f"error\t{next(filter(None, codes), '-')}\t{error}"


async def main(variant: str, host: str, port: str, user: str) -> None:
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")
    driver = Driver(VARIANTS[variant](Address(host, int(port), user)))
    # The event loop keeps running between two commands, as it does in a service.
    while line := await asyncio.to_thread(sys.stdin.readline):
        command, *arguments = line.removesuffix("\n").split("\t")
        try:
            value = await getattr(driver, command)(*arguments)
            answer = "ok" if value is None else f"ok\t{value}"
        except Exception as error:
            answer = failure(error)
        print(" ".join(answer.splitlines()), flush=True)
    await driver.database.close()


asyncio.run(main(*sys.argv[1:]))
