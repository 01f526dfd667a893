"""Runs turns of acquire-release pairs with a Python library, as `benchmarks/comparison/clients.py` describes: `python pairs.py LIBRARY [ADDRESS]`."""

import asyncio
import math
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import asynccontextmanager
from time import perf_counter


def parse(line):
    """The seconds of a turn, and the name of each task's lock."""
    seconds, prefix, tasks, locks = line.split()
    return float(seconds), [f"{prefix}-{task % int(locks)}" for task in range(int(tasks))]


def run_threads(new_lock):
    """`new_lock` takes a name. It returns a function that gives the context manager of one pair."""

    def repeat(lock):
        count = 0
        while perf_counter() < began + seconds:
            with lock():
                count += 1
        return count

    for seconds, names in map(parse, sys.stdin):  # noqa: B007
        with ThreadPoolExecutor(len(names)) as threads:
            began = perf_counter()
            print(sum(threads.map(repeat, map(new_lock, names))), perf_counter() - began, flush=True)


async def run_tasks(lock):
    async def repeat(name):
        count = 0
        while perf_counter() < began + seconds:
            async with lock(name):
                count += 1
        return count

    while line := await asyncio.to_thread(sys.stdin.readline):
        (seconds, names), began = parse(line), perf_counter()
        print(sum(await asyncio.gather(*map(repeat, names))), perf_counter() - began, flush=True)


async def run_aetcd(address):
    from aetcd import Client

    # `async with` on the lock itself would go on without it after 10 s.
    @asynccontextmanager
    async def locked(name):
        await (lock := client.lock(name.encode())).acquire(timeout=None)
        yield
        if not await lock.release():
            sys.exit(f"the lock {name} was lost")

    host, port = address.split(":")
    async with Client(host, int(port)) as client:
        await run_tasks(locked)


match sys.argv[1:]:
    case ["blocking"]:
        from leasehold_client import Client

        client = Client()
        run_threads(lambda name: lambda: client.acquire(name, wait=math.inf))
    case ["asyncio"]:
        from leasehold_client import AsyncClient

        client = AsyncClient()
        asyncio.run(run_tasks(lambda name: client.acquire(name, wait=math.inf)))
    case ["aetcd", address]:
        asyncio.run(run_aetcd(address))
    case ["redis", address]:
        from redis import Redis

        client = Redis.from_url(f"redis://{address}")
        run_threads(lambda name: lambda: client.lock(name, timeout=30))
    case ["kazoo", address]:
        from kazoo.client import KazooClient

        client = KazooClient(address)
        client.start(timeout=60)

        # A task reuses its Lock object, because each new object first checks that its path exists.
        def new_lock(name):
            lock = client.Lock(f"/{name}")
            return lambda: lock

        run_threads(new_lock)
    case other:
        sys.exit(f"got {other}, expected blocking, asyncio, or one of aetcd, redis and kazoo with an address")
