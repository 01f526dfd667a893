"""A row of the benchmark: one call, with its minimum and its target."""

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
    minimum: int  # the trips that the call cannot avoid
    target: float
    fsyncs: int | None = None  # the target, on a node or in the store
    engine: str | None = None
    is_secure: bool = False
    starts_clients: bool = False  # each try starts a driver
    without: tuple = ()  # the interfaces that lack the feature


class Table(list):
    """Rows, with decorators that add one. A target is `slack` trips above its minimum, unless the row names one."""

    def __init__(self, slack):
        self.slack = slack

    def row(self, name, minimum, *arguments, target=None, **details):
        # The row is added here, because Python applies stacked decorators in reverse order.
        self.append(row := Row(name, None, minimum, target or minimum + self.slack, **details))

        def bind(function):
            row.run = lambda lab: function(lab, *arguments)
            return function

        return bind

    def store_row(self, name, *arguments, calls=1, other_trips=0, slack=None, **details):
        """Adds a row for each engine. The minimum is that of `calls` calls to the store, one after the other, plus `other_trips`."""
        binds = []
        for engine, trips in ENGINES.items():
            minimum = calls * trips + other_trips
            target = minimum + (slack[engine] if isinstance(slack, dict) else slack or self.slack)
            binds.append(self.row(f"{name}, {engine}", minimum, engine, *arguments, target=target, engine=engine, **details))
        return lambda function: [bind(function) for bind in binds][0]
