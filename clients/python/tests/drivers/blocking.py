"""The driver of `Client` for `tests/conformance`. It uses gevent, because a thread cannot be cancelled."""

# mypy: disable-error-code="import-untyped"
import json
import sys
from typing import Any

import gevent
import gevent.monkey
from gevent.fileobject import FileObjectPosix
from gevent.lock import Semaphore
from leasehold_client import Client, Lease, _native
from protocol import Message, answering, describe, options, send, send_leader


def main() -> None:
    client = Client()
    leases: dict[int, Lease] = {}
    acquires: dict[int, Any] = {}
    # Each blocking call has a pipe, and a process cannot have one for each of 10,000 leases.
    watchers = Semaphore(100)

    def watch(of: int) -> None:
        with watchers:
            leases[of].wait_lost()
        send({"event": "lost", "of": of})

    def observe(request: Message) -> None:
        for leader in client.observe(request["resource"]):
            send_leader(request["id"], leader)

    def serve(request: Message) -> None:
        of = request["of" if "of" in request else "id"]
        with answering(request, gevent.GreenletExit) as answer:
            match request["op"]:
                case "acquire":
                    acquires[of] = gevent.getcurrent()
                    leases[of] = client.acquire(**options(request))
                    answer |= describe(leases[of])
                    gevent.spawn(watch, of)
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
