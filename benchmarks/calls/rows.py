"""A row of the benchmark: one call, with its floor and its target."""

import dataclasses
from collections.abc import Callable

# The trips of one call to a store. The store needs another one for PostgreSQL.
ENGINES = {"embedded": 1, "PostgreSQL": 2}
KIB, MIB = 1 << 10, 1 << 20


@dataclasses.dataclass
class Row:
    """`run` takes a `Lab`, prepares one try, and makes the call inside `lab.timed()`. It fails if the call has a wrong result."""

    name: str
    run: Callable
    floor: int  # trips
    target: float
    fsyncs: int | None = None  # the target, on a node or in the store
    engine: str | None = None
    is_secure: bool = False
    is_headline: bool = False  # docs/performance.md shows it even if it meets its target
    starts_clients: bool = False  # each try starts a driver
    without: tuple = ()  # the interfaces that lack the feature


class Table(list):
    """Rows, with decorators that add one. A target is `slack` trips above its floor, unless the row names one."""

    def __init__(self, slack):
        self.slack = slack

    def row(self, name, floor, *arguments, target=None, **details):
        # The row is added here, because Python applies stacked decorators in reverse order.
        self.append(row := Row(name, None, floor, target or floor + self.slack, **details))

        def bind(function):
            row.run = lambda lab: function(lab, *arguments)
            return function

        return bind

    def store_row(self, name, *arguments, calls=1, other_trips=0, slack=None, **details):
        """Adds a row for each engine. The floor is that of `calls` calls to the store, one after the other, plus `other_trips`."""
        binds = []
        for engine, trips in ENGINES.items():
            floor = calls * trips + other_trips
            target = floor + (slack[engine] if isinstance(slack, dict) else slack or self.slack)
            binds.append(self.row(f"{name}, {engine}", floor, engine, *arguments, target=target, engine=engine, **details))
        return lambda function: [bind(function) for bind in binds][0]
