"""The results as Markdown tables. A figure that misses its target is bold."""

import dataclasses
import math

from report import digits, markdown

# Only a busy machine, or a wrong minimum, gives less than this fraction of a minimum.
NOISE = 0.7


@dataclasses.dataclass
class Result:
    trips: float
    fsyncs: int
    seconds: float  # without delayed packets

    def misses(self, row):
        """Whether the trips miss their target, and whether the fsyncs do. Trips far below the minimum prove nothing, so they miss it too."""
        return not NOISE * row.minimum <= round(self.trips, 1) <= row.target, row.fsyncs is not None and self.fsyncs > row.fsyncs


FAILED = Result(math.inf, 0, math.inf)


@dataclasses.dataclass
class Comparison:
    name: str
    value: float
    unit: str
    target: float
    peer: str = ""
    peer_value: float | None = None


def marked(text, misses):
    return f"**{text}**" if misses else text


def counts(trips, fsyncs):
    return trips if fsyncs is None else f"{trips} / {fsyncs}"


def cell(row, result):
    if result is None:
        return ""
    if result == FAILED:
        return marked("failed", True)
    many_trips, many_fsyncs = result.misses(row)
    text = counts(marked(f"{result.trips:.1f}", many_trips), None if row.fsyncs is None else marked(str(result.fsyncs), many_fsyncs))
    return f"{text}, {digits(result.seconds * 1e3, 2)} ms"


def is_missed(row, results):
    return any(any(its[row.name].misses(row)) for its in results.values() if row.name in its)


def trips_table(rows, results):
    """`results` has a column for each interface. Rows without a result are left out."""
    lines = [
        [row.name, str(row.minimum), counts(f"{row.target:g}", row.fsyncs), *[cell(row, its.get(row.name)) for its in results.values()]]
        for row in rows
        if any(row.name in its for its in results.values())
    ]
    return lines and markdown(["trips / fsyncs", "minimum", "target", *results], lines)


def comparisons_table(comparisons):
    def line(it):
        amount = lambda value: f"{digits(value, 3 if value >= 100 else 2)} {it.unit}"
        peer = f"{amount(it.peer_value)} for {it.peer}" if it.peer else ""
        return [it.name, marked(amount(it.value), it.value > it.target), amount(it.target), peer]

    return comparisons and markdown(["", "Leasehold", "target", "peer"], map(line, comparisons))


def describe(groups, comparisons):
    """`groups` are pairs of rows and their results. The last paragraph counts the rows that meet their targets."""
    measured = [(row, results) for rows, results in groups for row in rows if any(row.name in its for its in results.values())]
    total = len(measured) + len(comparisons)
    missed = sum(is_missed(*it) for it in measured) + sum(it.value > it.target for it in comparisons)
    parts = [*[trips_table(*group) for group in groups], comparisons_table(comparisons), f"{total - missed} of {total} rows meet their targets."]
    return "\n\n".join(filter(None, parts))
