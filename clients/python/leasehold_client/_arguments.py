"""Checks the types of arguments, and fills in settings from the environment. The Rust library checks the limits."""

from __future__ import annotations

import os
import reprlib
from collections.abc import Iterable
from datetime import timedelta
from typing import TypeAlias

Duration: TypeAlias = float | timedelta
File: TypeAlias = str | os.PathLike[str]

_NEEDS_TLS = "needs TLS: pass ca, the CA of the servers' certificates, or set LEASEHOLD_CA"


def wrong_type(name: str, value: object, expected: str) -> TypeError:
    return TypeError(f"{name}: got {reprlib.repr(value)} ({type(value).__name__}), expected {expected}")


def text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise wrong_type(name, value, "a str")
    return value


def seconds(name: str, value: object, expected: str = "seconds or a timedelta") -> float:
    number = value.total_seconds() if isinstance(value, timedelta) else value
    # `wait=True` must not mean one second.
    if isinstance(number, bool) or not isinstance(number, (int, float)):
        raise wrong_type(name, value, expected)
    if not number >= 0:
        raise ValueError(f"{name}: got {value!r}, expected 0 or more {expected}")
    return number


def _file(name: str, value: object) -> str | None:
    if value is None:
        return os.environ.get(f"LEASEHOLD_{name.upper()}") or None
    if not isinstance(value, (str, os.PathLike)):
        # Without the value, because it may be a key.
        raise TypeError(f"{name}: got {type(value).__name__}, expected the path of a file")
    return os.fsdecode(value)


def addresses(name: str, value: str | Iterable[str] | None, variable: str) -> list[str]:
    if value is None and not (value := os.environ.get(variable)):
        raise ValueError(f'no {name} given: pass "HOST:PORT,..." or set {variable}')
    if isinstance(value, str):
        return [address.strip() for address in value.split(",")]
    if isinstance(value, bytes) or not isinstance(value, Iterable):
        raise wrong_type(name, value, '"HOST:PORT,..." or a list of "HOST:PORT"')
    return [text(f"{name}[{at}]", address) for at, address in enumerate(value)]


class Settings:
    """How to reach a cluster or a store."""

    def __init__(
        self,
        addresses: list[str],
        timeout: Duration,
        ca: File | None,
        cert: File | None,
        key: File | None,
        bearer_file: File | None,
    ) -> None:
        self.addresses = addresses
        self.timeout = seconds("timeout", timeout)
        self.ca = _file("ca", ca)
        self.cert = _file("cert", cert)
        self.key = _file("key", key)
        self.bearer_file = _file("bearer_file", bearer_file)
        if not 0.001 <= self.timeout <= 3600:
            raise ValueError(f"timeout: got {timeout!r}, expected 0.001 to 3600 seconds")
        for name in ("cert", "key", "bearer_file"):
            if self.ca is None and getattr(self, name) is not None:
                raise ValueError(f"{name} {_NEEDS_TLS}")
        for address in addresses:
            if self.ca is None and address.startswith("https://"):
                raise ValueError(f"{address} {_NEEDS_TLS}")
        if (self.cert is None) != (self.key is None):
            raise ValueError("cert and key belong together: give both, or none")


class Request:
    """The arguments of an acquire."""

    def __init__(
        self,
        resource: str,
        ttl: Duration | None,
        wait: Duration,
        shared: bool,
        slots: int | None,
        lock_delay: Duration,
        note: str,
    ) -> None:
        self.resource = text("resource", resource)
        self.ttl = None if ttl is None else seconds("ttl", ttl)
        self.wait = seconds("wait", wait, "seconds or a timedelta, or math.inf to wait for ever")
        self.shared = shared
        self.slots = slots
        self.lock_delay = seconds("lock_delay", lock_delay)
        self.note = text("note", note)
        if not isinstance(shared, bool):
            raise wrong_type("shared", shared, "True or False")
        if slots is not None:
            if isinstance(slots, bool) or not isinstance(slots, int):
                raise wrong_type("slots", slots, "an int or None")
            if not 1 <= slots <= 1_000_000:
                raise ValueError(f"slots: got {slots}, expected 1 to 1,000,000")
            if shared:
                raise ValueError("got shared and slots, expected only one: a lease is shared, or it holds a slot")
