"""The driver of `Client` for `tests/conformance`. It uses gevent, because a thread cannot be cancelled."""

# mypy: disable-error-code="import-untyped"
import json
import sys
from typing import Any

import gevent
import gevent.monkey
from gevent.fileobject import FileObjectPosix
from leasehold_client import Client, Lease, LeaseSet, Unavailable, _native
from protocol import Message, answering, describe, options, send, send_leader, send_notice


def main() -> None:
    client = Client()
    leases: dict[int, Lease] = {}
    sets: dict[int, LeaseSet] = {}
    acquires: dict[int, Any] = {}

    def watch(of: int) -> None:
        leases[of].wait_notice()
        send_notice(of, leases[of])
        leases[of].wait_lost()
        send({"event": "lost", "of": of})

    def observe(request: Message) -> None:
        leaders = client.observe(request["resource"])
        while True:
            try:
                send_leader(request["id"], next(leaders))
            except Unavailable:
                send({"event": "unavailable", "of": request["id"]})

    def serve(request: Message) -> None:
        of = request["of" if "of" in request else "id"]
        with answering(request, gevent.GreenletExit) as answer:
            match request["op"]:
                case "acquire":
                    acquires[of] = gevent.getcurrent()
                    leases[of] = client.acquire(**options(request))
                    answer |= describe(leases[of])
                    gevent.spawn(watch, of)
                case "acquire_all":
                    sets[of] = client.acquire_all(**options(request))
                    answer["tokens"] = [str(lease.token) for lease in sets[of].values()]
                case "list":
                    answer["resources"] = [status.resource for status in client.list(request["prefix"])]
                case "should_stop":
                    answer["should_stop"] = leases[of].should_stop()
                case "check":
                    leases[of].check()
                    answer |= describe(leases[of])
                case "cancel":
                    acquires[of].kill(block=False)
                case "release":
                    leases[of].release()
                case "abandon":
                    leases[of].abandon()
                case "set_note":
                    leases[of].set_note(request["note"])
                case "observe":
                    gevent.spawn(observe, request)
                case "suspend":
                    _native.suspend(request["duration"])
                case "close":
                    client.close()

    for line in FileObjectPosix(sys.stdin.fileno(), "rb", close=False):
        request = json.loads(line)
        if request["op"] == "close":
            return serve(request)
        gevent.spawn(serve, request)


gevent.monkey.patch_select()
main()
