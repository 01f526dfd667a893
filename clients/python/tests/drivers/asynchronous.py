"""The driver of `AsyncClient` for `tests/conformance`."""

import asyncio
import json
import math
import sys
from collections.abc import Coroutine
from functools import cache, partial

from leasehold_client import AsyncClient, AsyncFencedStore, AsyncLease, AsyncLeaseSet, AsyncShard, AsyncStore, Error, _native, grant_from_env

from protocol import (
    SETTINGS,
    Message,
    answering,
    describe,
    describe_stats,
    log_to_stderr,
    mutation,
    mutations,
    options,
    send,
    send_leader,
    send_notice,
    send_observer_error,
    shards_options,
    use_kit,
    working,
)

open_store = cache(partial(AsyncStore, **SETTINGS))


async def increment(lease: AsyncLease) -> int:
    data = open_store().fenced(lease)
    value = int(await data.get("counter") or 0) + 1
    await data.put("counter", str(value))
    return value


async def use_store(data: AsyncFencedStore, request: Message) -> int:
    key = request["keys"][0]
    match request["call"]:
        case "get":
            return len(await data.get(key) or b"")
        case "list":
            return len(await data.list(key))
        case "once":
            return int(await data.once(key, partial(asyncio.sleep, 0)))
    await data.write(*mutations(request))
    return 0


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
    client = AsyncClient(**SETTINGS)
    leases: dict[int, AsyncLease] = {}
    handles: dict[tuple[int, int], AsyncFencedStore] = {}
    sets: dict[int, AsyncLeaseSet] = {}
    acquires: dict[int, asyncio.Task[None]] = {}
    stops: dict[int, asyncio.Event] = {}
    tasks: set[asyncio.Task[None]] = set()

    def spawn(coroutine: Coroutine[None, None, None]) -> asyncio.Task[None]:
        tasks.add(task := asyncio.create_task(coroutine))
        task.add_done_callback(tasks.remove)
        return task

    async def watch(of: int, lease: AsyncLease) -> None:
        await lease.wait_notice()
        send_notice(of, lease)
        await lease.wait_lost()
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
                    spawn(watch(of, leases[of]))
                case "acquire_all":
                    sets[of] = await client.acquire_all(**options(request))
                    answer["tokens"] = [str(lease.token) for lease in sets[of].values()]
                case "release_all":
                    await sets.pop(of).release()
                case "get":
                    await client.get(request["resource"])
                case "store":
                    answer["size"] = await use_store(open_store().fenced(leases[of]), request)
                case "list":
                    answer["resources"] = [status.resource for status in await client.list(request["prefix"])]
                case "should_stop":
                    answer["should_stop"] = leases[of].should_stop()
                case "check":
                    leases[of].check()
                    answer |= describe(leases[of])
                case "increment":
                    answer["value"] = await increment(leases[of])
                case "read":
                    value = await open_store().get(request["resource"], request["key"])
                    answer["value"] = None if value is None else value.decode()
                case "nest":
                    async with client.acquire(**options(request)):
                        await client.acquire(request["resource"], wait=math.inf)
                case "write":
                    data = handles.setdefault((of, request["handle"]), open_store().fenced(leases[of].grant()))
                    await data.write(mutation(request))
                case "put_inherited":
                    await open_store().fenced(grant_from_env()).put(request["key"], request["value"])
                case "shards":
                    stops[of] = asyncio.Event()
                    await client.run_shards(work=partial(work, request), stop=stops[of], **shards_options(request))
                case "cancel" if of in stops:
                    stops[of].set()
                case "cancel":
                    acquires[of].cancel()
                case "forget":
                    for objects in leases, stops, acquires:
                        objects.pop(of, None)
                case "release":
                    await leases[of].release()
                case "abandon":
                    await leases[of].abandon()
                case "set_note":
                    await leases[of].set_note(request["note"])
                case "observe":
                    spawn(observe(request))
                case "stats":
                    answer |= describe_stats(client.stats())
                case "suspend":
                    _native.suspend(request["duration"])
                case "kit":
                    answer |= await asyncio.to_thread(use_kit, request)
                case "close":
                    await client.close()

    lines = asyncio.StreamReader()
    await asyncio.get_running_loop().connect_read_pipe(lambda: asyncio.StreamReaderProtocol(lines), sys.stdin)
    async for line in lines:
        request = json.loads(line)
        task = spawn(serve(request))
        if request["op"] == "acquire":
            acquires[request["id"]] = task


log_to_stderr()
asyncio.run(main())
