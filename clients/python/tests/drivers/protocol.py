"""The messages of `tests/conformance`, for both drivers."""

import json
import logging
import math
import os
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import asdict
from typing import Any

from leasehold_client import AsyncLease, AsyncShard, Error, Holder, Lease, LeaseLost, Mutation, Shard, Stats, Unavailable
from leasehold_client.testing import Cluster

Message = dict[str, Any]
SETTINGS: Message = {"timeout": int(os.environ["DRIVER_TIMEOUT"]) / 1000} if "DRIVER_TIMEOUT" in os.environ else {}
KIT = Cluster()


def log_to_stderr() -> None:
    logging.basicConfig(level=logging.INFO, format="%(levelname)s %(message)s")


def send(message: Message) -> None:
    print(json.dumps(message), flush=True)


def options(request: Message) -> Message:
    names = ("ttl", "wait", "lock_delay", "notice", "max_hold", "hold_at_least")
    durations = {name: request[name] / 1000 for name in names if name in request}
    others = {name: request[name] for name in ("resource", "resources", "shared", "slots", "note") if name in request}
    return durations | others | ({"wait": math.inf} if request.get("wait") == -1 else {})


def shards_options(request: Message) -> Message:
    given = options(request) | {"worker": request["worker"], "at_most": request.get("at_most")}
    if "stop_timeout" in request:
        given["stop_timeout"] = request["stop_timeout"] / 1000
    return {"group": given.pop("resource"), "count": given.pop("slots")} | given


def mutation(request: Message) -> Mutation:
    if request["mutation"] == "delete":
        return Mutation.delete(request["key"])
    return (Mutation.put if request["mutation"] == "put" else Mutation.append)(request["key"], request["value"])


def mutations(request: Message) -> list[Mutation]:
    return [mutation({"mutation": request["call"], "key": key, "value": b"x" * request["size"]}) for key in request["keys"]]


@contextmanager
def working(request: Message, shard: Shard | AsyncShard) -> Iterator[Callable[..., None]]:
    """Reports the start and the end of the block. Yields a function that sends other events of the shard."""

    def report(event: str, **values: object) -> None:
        send({"event": event, "of": request["id"], "shard": shard.number, "token": str(shard.lease.token)} | values)

    report("started")
    try:
        yield report
    finally:
        report("stopped")


def describe(lease: Lease | AsyncLease) -> Message:
    remaining = int(lease.remaining * 1000)
    return {"token": str(lease.token), "fenced_as": lease.fenced_as, "slot": lease.slot, "remaining": remaining}


def describe_stats(stats: Stats) -> Message:
    min_remaining = None if stats.min_remaining is None else int(stats.min_remaining * 1000)
    return asdict(stats) | {"wait_time": int(stats.wait_time * 1000), "min_remaining": min_remaining}


def use_kit(request: Message) -> Message:
    match request["call"]:
        case "start":
            KIT.__enter__()
        case "cut_off":
            KIT.cut_off()
        case "reconnect":
            KIT.reconnect()
        case "revoke":
            KIT.revoke(request["resource"])
        case "take_over":
            return describe(KIT.take_over(request["resource"]))
    return {"endpoints": KIT.endpoints, "store": KIT.store_address}


def send_notice(of: int, lease: Lease | AsyncLease) -> None:
    send({"event": "notice", "of": of, "remaining": int(lease.remaining * 1000)})


def send_leader(of: int, leader: Holder | None) -> None:
    send({"event": "leader", "of": of, "token": leader and str(leader.token), "note": leader and leader.note})


def send_observer_error(of: int, error: Error) -> bool:
    """Returns whether the observer continues."""
    if isinstance(error, Unavailable):
        send({"event": "unavailable", "of": of})
        return True
    send({"event": "failed", "of": of, "error": error.reason, "message": str(error)})
    return False


@contextmanager
def answering(request: Message, cancellation: type[BaseException]) -> Iterator[Message]:
    """Sends the answer that the block has filled in, or its error."""
    answer = {"id": request["id"]}
    try:
        yield answer
    except Error as error:
        is_outage = error.reason in ("OUTCOME_UNKNOWN", "UNREACHABLE", "NO_LEADER")
        name = "LOST" if isinstance(error, LeaseLost) else "UNAVAILABLE" if is_outage else error.reason
        answer |= {"error": name, "message": str(error)}
    except ValueError as error:
        answer |= {"error": "BAD_FIELD", "message": str(error)}
    except cancellation:
        answer["error"] = "CANCELLED"
    except Exception:
        traceback.print_exc()
        os._exit(1)
    send(answer)
