"""Times acquire-release pairs with a Python library, as `benchmarks/comparison/clients.py` describes: `python pairs.py LIBRARY [ADDRESS]`."""

import asyncio
import sys
from time import perf_counter_ns


def time_pairs(lock):
    for count in sys.stdin:
        times = []
        for _ in range(int(count)):
            began = perf_counter_ns()
            with lock():
                pass
            times.append(perf_counter_ns() - began)
        print(*times, flush=True)


async def time_async_pairs(lock):
    for count in sys.stdin:
        times = []
        for _ in range(int(count)):
            began = perf_counter_ns()
            async with lock():
                pass
            times.append(perf_counter_ns() - began)
        print(*times, flush=True)


match sys.argv[1:]:
    case ["blocking"]:
        from leasehold_client import Client

        client = Client()
        time_pairs(lambda: client.acquire("pairs/blocking"))
    case ["asyncio"]:
        from leasehold_client import AsyncClient

        client = AsyncClient()
        asyncio.run(time_async_pairs(lambda: client.acquire("pairs/asyncio")))
    case ["redis", address]:
        from redis import Redis

        client = Redis.from_url(f"redis://{address}")
        time_pairs(lambda: client.lock("pairs", timeout=30))
    case ["kazoo", address]:
        from kazoo.client import KazooClient

        client = KazooClient(address)
        client.start(timeout=60)
        # Reuse one Lock object, because each new object first checks that its path exists.
        lock = client.Lock("/pairs")
        time_pairs(lambda: lock)
    case other:
        sys.exit(f"got {other}, expected blocking, asyncio, redis ADDRESS or kazoo ADDRESS")
