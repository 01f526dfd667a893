"""The parts that `Client.locked` and `AsyncClient.locked` have in common."""

from __future__ import annotations

import functools
import inspect
import re
import string
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import ParamSpec, TypeVar

from ._arguments import text, wrong_type
from ._errors import Held, inform

P = ParamSpec("P")
T = TypeVar("T")


def check_function(function: Callable[..., object], *, is_async: bool) -> None:
    if not inspect.isfunction(function) and not inspect.ismethod(function):
        raise wrong_type("locked", function, 'a function: write @client.locked("NAME") directly above `def`')
    name, inner = function.__qualname__, inspect.unwrap(function)
    if inspect.isgeneratorfunction(inner) or inspect.isasyncgenfunction(inner):
        raise TypeError(f"locked: {name} is a generator, so it would run after the release: call `acquire` inside it")
    if inspect.iscoroutinefunction(function) != is_async:
        kind, client = ("not async", "Client") if is_async else ("async", "AsyncClient")
        raise TypeError(f"locked: {name} is {kind}: use {client}.locked")


def reject_coroutine(result: T) -> T:
    """Refuses the result of blocking work if it is a coroutine, because that work has not run yet."""
    if inspect.iscoroutine(result):
        result.close()
        raise TypeError(f"{result.__qualname__} is async, so it has not run: use AsyncClient and AsyncStore")
    return result


def resource_namer(resource: str | Callable[..., str], function: Callable[..., object]) -> Callable[..., str]:
    """Returns a function that maps a call's arguments to its resource name."""
    if callable(resource):
        return lambda *args, **kwargs: text("resource", resource(*args, **kwargs))
    signature = inspect.signature(function)
    for _, field, _, _ in string.Formatter().parse(text("resource", resource)):
        if field is not None and re.split(r"[.\[]", field)[0] not in signature.parameters:
            raise ValueError(f"resource: got {{{field}}}, expected a parameter of {function.__name__}{signature}")

    def name(*args: object, **kwargs: object) -> str:
        call = signature.bind(*args, **kwargs)
        call.apply_defaults()
        formatted = resource.format_map(call.arguments)
        if re.search(r" at 0x[0-9a-f]+>", formatted):
            raise ValueError(f"resource: got {formatted!r}, which differs in each process: use an id, as in {{order.id}}")
        return formatted

    return name


def log_skip(function: Callable[..., object], refusal: Held) -> None:
    inform("skipped %s: %s", function.__qualname__, str(refusal))


def wrap(function: Callable[..., object], wrapper: Callable[P, T]) -> Callable[P, T]:
    functools.update_wrapper(wrapper, function)
    # Celery checks the arguments of a task with `getfullargspec`, which ignores `__wrapped__`.
    wrapper.__signature__ = inspect.signature(function)  # type: ignore[attr-defined]
    return wrapper


@contextmanager
def setting(variable: ContextVar[T], lease: T) -> Iterator[None]:
    previous = variable.set(lease)
    try:
        yield
    finally:
        # `reset` would fail if the garbage collector closes the coroutine in another context.
        if variable.get(None) is lease:
            variable.reset(previous)


def current(variable: ContextVar[T]) -> T:
    if (lease := variable.get(None)) is None:
        raise LookupError("no `locked` function is running in this thread, greenlet or task: pass the lease as an argument")
    return lease
