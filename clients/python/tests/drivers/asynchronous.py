"""The driver of `AsyncClient` for `tests/conformance`."""

import asyncio
import json
import sys
from functools import cache, partial

from leasehold_client import AsyncClient, AsyncLease, AsyncLeaseSet, AsyncShard, AsyncStore, Error, _native

from protocol import (
    Message,
    answering,
    describe,
    describe_stats,
    log_to_stderr,
    options,
    send,
    send_leader,
    send_notice,
    send_observer_error,
    shards_options,
    working,
)

open_store = cache(AsyncStore)


async def increment(lease: AsyncLease) -> int:
    data = open_store().fenced(lease)
    value = int(await data.get("counter") or 0) + 1
    await data.put("counter", str(value))
    return value


async def work(request: Message, shard: AsyncShard) -> None:
    with working(request, shard) as report:
        match request["work"]:
            case "hold":
                await shard.wait_notice()
            case "hang":
                await shard.wait_notice()
                report("stopping")
                await shard.lease.wait_lost()
            case "fail":
                raise RuntimeError("the work fails on purpose")
            case "count":
                last = False
                while not last:
                    last = shard.should_stop()
                    report("counted", value=await increment(shard.lease), last=last)
                    await shard.wait_notice(0.5)


async def main() -> None:
    client = AsyncClient()
    leases: dict[int, AsyncLease] = {}
    sets: dict[int, AsyncLeaseSet] = {}
    tasks: dict[int, asyncio.Task[None]] = {}
    stops: dict[int, asyncio.Event] = {}
    watchers: list[asyncio.Task[None]] = []

    async def watch(of: int) -> None:
        await leases[of].wait_notice()
        send_notice(of, leases[of])
        await leases[of].wait_lost()
        send({"event": "lost", "of": of})

    async def observe(request: Message) -> None:
        leaders = client.observe(request["resource"])
        while True:
            try:
                send_leader(request["id"], await anext(leaders))
            except Error as error:
                if not send_observer_error(request["id"], error):
                    return

    async def serve(request: Message) -> None:
        of = request["of" if "of" in request else "id"]
        with answering(request, asyncio.CancelledError) as answer:
            match request["op"]:
                case "acquire":
                    leases[of] = await client.acquire(**options(request))
                    answer |= describe(leases[of])
                    watchers.append(asyncio.create_task(watch(of)))
                case "acquire_all":
                    sets[of] = await client.acquire_all(**options(request))
                    answer["tokens"] = [str(lease.token) for lease in sets[of].values()]
                case "list":
                    answer["resources"] = [status.resource for status in await client.list(request["prefix"])]
                case "should_stop":
                    answer["should_stop"] = leases[of].should_stop()
                case "check":
                    leases[of].check()
                    answer |= describe(leases[of])
                case "increment":
                    answer["value"] = await increment(leases[of])
                case "shards":
                    stops[of] = asyncio.Event()
                    await client.run_shards(work=partial(work, request), stop=stops[of], **shards_options(request))
                case "cancel" if of in stops:
                    stops[of].set()
                case "cancel":
                    tasks[of].cancel()
                case "release":
                    await leases[of].release()
                case "abandon":
                    await leases[of].abandon()
                case "set_note":
                    await leases[of].set_note(request["note"])
                case "observe":
                    watchers.append(asyncio.create_task(observe(request)))
                case "stats":
                    answer |= describe_stats(client.stats())
                case "suspend":
                    _native.suspend(request["duration"])
                case "close":
                    await client.close()

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        request = json.loads(line)
        if request["op"] == "close":
            return await serve(request)
        tasks[request["id"]] = asyncio.create_task(serve(request))


log_to_stderr()
asyncio.run(main())
