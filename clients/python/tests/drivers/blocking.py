"""The driver of `Client` for `tests/conformance`. It uses gevent, because a thread cannot be cancelled."""

# mypy: disable-error-code="import-untyped"
import json
import math
import sys
import threading
from functools import cache, partial
from typing import Any

import gevent
import gevent.monkey
from gevent.fileobject import FileObjectPosix
from leasehold_client import Client, Error, FencedStore, Lease, LeaseSet, Shard, Store, _native, grant_from_env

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

open_store = cache(partial(Store, **SETTINGS))


def increment(lease: Lease) -> int:
    data = open_store().fenced(lease)
    value = int(data.get("counter") or 0) + 1
    data.put("counter", str(value))
    return value


def use_store(data: FencedStore, request: Message) -> int:
    key = request["keys"][0]
    match request["call"]:
        case "get":
            return len(data.get(key) or b"")
        case "list":
            return len(data.list(key))
        case "once":
            return int(data.once(key, lambda: None))
    data.write(*mutations(request))
    return 0


def work(request: Message, shard: Shard) -> None:
    with working(request, shard) as report:
        match request["work"]:
            case "hold":
                shard.wait_notice()
            case "hang":
                shard.wait_notice()
                report("stopping")
                shard.lease.wait_lost()
            case "fail":
                raise RuntimeError("the work fails on purpose")
            case "count":
                last = False
                while not last:
                    last = shard.should_stop()
                    report("counted", value=increment(shard.lease), last=last)
                    shard.wait_notice(0.5)


def main() -> None:
    client = Client(**SETTINGS)
    leases: dict[int, Lease] = {}
    handles: dict[tuple[int, int], FencedStore] = {}
    sets: dict[int, LeaseSet] = {}
    stops: dict[int, threading.Event] = {}
    acquires: dict[int, Any] = {}

    def watch(of: int, lease: Lease) -> None:
        lease.wait_notice()
        send_notice(of, lease)
        lease.wait_lost()
        send({"event": "lost", "of": of})

    def observe(request: Message) -> None:
        leaders = client.observe(request["resource"])
        while True:
            try:
                send_leader(request["id"], next(leaders))
            except Error as error:
                if not send_observer_error(request["id"], error):
                    return

    def serve(request: Message) -> None:
        of = request["of" if "of" in request else "id"]
        with answering(request, gevent.GreenletExit) as answer:
            match request["op"]:
                case "acquire":
                    acquires[of] = gevent.getcurrent()
                    leases[of] = client.acquire(**options(request))
                    answer |= describe(leases[of])
                    gevent.spawn(watch, of, leases[of])
                case "acquire_all":
                    sets[of] = client.acquire_all(**options(request))
                    answer["tokens"] = [str(lease.token) for lease in sets[of].values()]
                case "release_all":
                    sets.pop(of).release()
                case "get":
                    client.get(request["resource"])
                case "store":
                    answer["size"] = use_store(open_store().fenced(leases[of]), request)
                case "list":
                    answer["resources"] = [status.resource for status in client.list(request["prefix"])]
                case "should_stop":
                    answer["should_stop"] = leases[of].should_stop()
                case "check":
                    leases[of].check()
                    answer |= describe(leases[of])
                case "increment":
                    answer["value"] = increment(leases[of])
                case "read":
                    value = open_store().get(request["resource"], request["key"])
                    answer["value"] = None if value is None else value.decode()
                case "nest":
                    with client.acquire(**options(request)):
                        client.acquire(request["resource"], wait=math.inf)
                case "write":
                    data = handles.setdefault((of, request["handle"]), open_store().fenced(leases[of].grant()))
                    data.write(mutation(request))
                case "put_inherited":
                    open_store().fenced(grant_from_env()).put(request["key"], request["value"])
                case "shards":
                    stops[of] = threading.Event()
                    client.run_shards(work=partial(work, request), stop=stops[of], **shards_options(request))
                case "cancel" if of in stops:
                    stops[of].set()
                case "cancel":
                    acquires[of].kill(block=False)
                case "forget":
                    for objects in leases, stops, acquires:
                        objects.pop(of, None)
                case "release":
                    leases[of].release()
                case "abandon":
                    leases[of].abandon()
                case "set_note":
                    leases[of].set_note(request["note"])
                case "observe":
                    gevent.spawn(observe, request)
                case "stats":
                    answer |= describe_stats(client.stats())
                case "suspend":
                    _native.suspend(request["duration"])
                case "kit":
                    answer |= use_kit(request)
                case "close":
                    client.close()

    for line in FileObjectPosix(sys.stdin.fileno(), "rb", close=False):
        request = json.loads(line)
        gevent.spawn(serve, request)


gevent.monkey.patch_queue()
gevent.monkey.patch_select()
gevent.monkey.patch_thread()
log_to_stderr()
main()
