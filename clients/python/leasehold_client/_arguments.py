"""Checks the types of arguments, and fills in settings from the environment. The Rust library checks the limits."""

from __future__ import annotations

import math
import os
import reprlib
from collections.abc import Iterable
from datetime import timedelta
from typing import TypeAlias, TypedDict

from . import _native

Duration: TypeAlias = float | timedelta
File: TypeAlias = str | os.PathLike[str]

_NEEDS_TLS = "needs TLS: pass ca, the CA of the servers' certificates, or set LEASEHOLD_CA"


def wrong_type(name: str, value: object, expected: str) -> TypeError:
    return TypeError(f"{name}: got {reprlib.repr(value)} ({type(value).__name__}), expected {expected}")


def text(name: str, value: object) -> str:
    if not isinstance(value, str):
        raise wrong_type(name, value, "a str")
    try:
        value.encode()
    except UnicodeEncodeError:
        # Omit the value, because it may be a URL with a password.
        raise UnicodeError(f"{name}: got a surrogate, as from bytes that are not UTF-8, expected Unicode text") from None
    return value


def seconds(name: str, value: object, expected: str = "seconds or a timedelta") -> float:
    number = value.total_seconds() if isinstance(value, timedelta) else value
    # `wait=True` must not mean one second.
    if isinstance(number, bool) or not isinstance(number, (int, float)):
        raise wrong_type(name, value, expected)
    if not number >= 0:
        raise ValueError(f"{name}: got {value!r}, expected 0 or more {expected}")
    return number


def texts(name: str, value: object, expected: str) -> list[str]:
    if isinstance(value, (str, bytes)) or not isinstance(value, Iterable):
        raise wrong_type(name, value, expected)
    return [text(f"{name}[{at}]", item) for at, item in enumerate(value)]


def time_limit(timeout: Duration | None) -> float:
    return math.inf if timeout is None else seconds("timeout", timeout)


def integer(name: str, value: object, least: int, most: int = 2**64 - 1) -> int:
    if isinstance(value, bool) or not isinstance(value, int):
        raise wrong_type(name, value, "an int")
    if not least <= value <= most:
        raise ValueError(f"{name}: got {value}, expected {least} to {most:,}")
    return value


def flag(name: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise wrong_type(name, value, "True or False")
    return value


def known_keys(name: str, given: Iterable[str], allowed: Iterable[str]) -> None:
    for key in given:
        if key not in allowed:
            raise TypeError(f"{name}: got {key!r}, expected one of {', '.join(allowed)}")


def _file(name: str, value: object) -> str | None:
    if value is None:
        variable = f"LEASEHOLD_{name.upper()}"
        return _native.file_setting(variable, os.environ[variable]) if variable in os.environ else None
    if not isinstance(value, (str, os.PathLike)):
        # Omit the value, because it may be a private key.
        raise TypeError(f"{name}: got {type(value).__name__}, expected the path of a file")
    return _native.file_setting(name, os.fsdecode(value))


def addresses(name: str, value: str | Iterable[str] | None, variable: str) -> list[str]:
    if value is None and not (value := os.environ.get(variable)):
        raise ValueError(f'no {name} given: pass "HOST:PORT,..." or set {variable}')
    items = list(value) if isinstance(value, Iterable) and not isinstance(value, (str, bytes)) else [value]
    for item in items:
        if not isinstance(item, str):
            # Omit the value, because it may be a URL with a password.
            raise TypeError(f'{name}: got {type(item).__name__}, expected "HOST:PORT,..." or a list of "HOST:PORT"')
    return _native.split_endpoints([text(name, item) for item in items])


class Settings:
    """How to reach a cluster or a store."""

    def __init__(
        self,
        addresses: list[str],
        timeout: Duration,
        ca: File | None = None,
        cert: File | None = None,
        key: File | None = None,
        bearer_file: File | None = None,
        cluster_id: str = "",
    ) -> None:
        self.addresses = addresses
        self.cluster_id = text("cluster_id", cluster_id)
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
        if self.ca is None and any(address.startswith("https://") for address in addresses):
            # Omit the address, because it may contain a password.
            raise ValueError(f"an address with https:// {_NEEDS_TLS}")
        if (self.cert is None) != (self.key is None):
            raise ValueError("cert and key must be set together")


class Options(TypedDict, total=False):
    """The keyword arguments of `acquire`, `acquire_all` and `locked`. `Client.acquire` describes them."""

    ttl: Duration | None
    wait: Duration
    shared: bool
    slots: int | None
    lock_delay: Duration
    hold_at_least: Duration
    notice: Duration | None
    max_hold: Duration | None
    note: str


class Request:
    """Validated `Options`, with defaults applied."""

    def __init__(self, options: Options) -> None:
        def optional_seconds(name: str) -> float | None:
            return None if options.get(name) is None else seconds(name, options.get(name))

        known_keys("option", options, Options.__annotations__)
        self.ttl = optional_seconds("ttl")
        self.wait = seconds("wait", options.get("wait", 0), "seconds or a timedelta, or math.inf to wait forever")
        self.shared = flag("shared", options.get("shared", False))
        self.slots = None if options.get("slots") is None else integer("slots", options["slots"], 1, 1_000_000)
        self.lock_delay = seconds("lock_delay", options.get("lock_delay", 0))
        self.hold_at_least = seconds("hold_at_least", options.get("hold_at_least", 0))
        self.notice = optional_seconds("notice")
        self.max_hold = optional_seconds("max_hold")
        self.note = text("note", options.get("note", ""))
        if self.shared and self.slots:
            raise ValueError("shared and slots cannot be used together")


class ShardsRequest(Request):
    """The validated arguments of `run_shards`."""

    def __init__(
        self, group: str, count: int, worker: str, at_most: int | None, stop_timeout: object, options: Options
    ) -> None:
        super().__init__(options)
        no_limit = "seconds or a timedelta, or math.inf for no limit"
        self.stop_timeout = seconds("stop_timeout", stop_timeout, no_limit)
        self.group = text("group", group)
        self.count = integer("count", count, 1, 1_000_000)
        self.worker = text("worker", worker)
        self.at_most = None if at_most is None else integer("at_most", at_most, 1, 1_000_000)
