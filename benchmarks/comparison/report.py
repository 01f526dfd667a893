"""Writes the tables and the plot of docs/performance.md from the raw rows.

A ratio compares two figures of one round, because these were measured within seconds. The report has the median of the rounds.
"""

import math
import re
import statistics

from testkit import Failure

OTHERS = {"etcd": "#d55e00", "ZooKeeper": "#009e73", "Redlock": "#cc79a7", "PostgreSQL": "#0072b2"}
OPERATIONS = {"pair": "pairs", "handover": "hand-overs", "renew": "renewals", "store": "fenced writes"}
TITLES = {"local": "This machine as it is", "slow": "Syncs of 2 ms, round trips of 1 ms"}
# The lines of each environment's table: workload, clients, and Leasehold's locking method.
LINES = {
    "local": [
        ("pair", 1, "library"),
        ("pair", 64, "library"),
        ("pair", 256, "library"),
        ("handover", 64, "library"),
        ("store", 1, "library"),
        ("store", 64, "library"),
        ("pair", 256, "session"),
        ("pair", 256, "unary"),
        ("pair", 256, "http"),
        ("renew", 256, "unary"),
    ],
    "slow": [
        ("pair", 1, "library"),
        ("pair", 64, "library"),
        ("handover", 64, "library"),
        ("store", 1, "library"),
        ("store", 64, "library"),
        ("renew", 64, "unary"),
    ],
}


def rates(rows, environment, workload, clients, system, way=None):
    """The rate of each round. Without `way`, that of the system's fastest locking method."""
    found = {}
    for row in rows:
        if (row["world"], row["workload"], int(row["clients"]), row["system"]) == (environment, workload, clients, system) and way in (
            None,
            row["way"],
        ):
            found[row["round"]] = max(found.get(row["round"], 0), float(row["per_second"]))
    return found


def lines(rows, environment):
    """For each line that was measured: its name, Leasehold's rate, and the ratios of all rounds by system."""
    for workload, clients, way in LINES[environment]:
        if ours := rates(rows, environment, workload, clients, "Leasehold", way):
            theirs = {system: rates(rows, environment, workload, clients, system) for system in OTHERS}
            ratios = {system: [ours[at] / rate for at, rate in its.items() if rate and at in ours] for system, its in theirs.items()}
            name = f"{OPERATIONS[workload]}, {clients} client{'s' * (clients > 1)}{f', {way}' * (way != 'library')}"
            yield name, statistics.median(ours.values()), {system: its for system, its in ratios.items() if its}


def digits(number, count):
    return f"{float(f'{number:.{count}g}'):,g}" if number >= 10 ** (count - 1) else f"{number:#.{count}g}"


def markdown(header, rows):
    return "\n".join(f"|{'|'.join(cells)}|" for cells in [header, ["---", *["--:"] * (len(header) - 1)], *rows])


def table(rows, environment):
    return markdown(
        ["", "per second", *OTHERS],
        [
            [name, digits(rate, 3), *[digits(statistics.median(ratios[it]), 2) if it in ratios else "" for it in OTHERS]]
            for name, rate, ratios in lines(rows, environment)
        ],
    )


def plot(rows):
    """Plots each ratio as a dot on a logarithmic axis, with a line from the worst round to the best."""
    width, left, right, step = 760, 230, 730, 26
    x = lambda ratio: round(left + (right - left) * math.log(min(max(ratio, 0.2), 20) / 0.2, 100), 1)
    label = lambda x, y, text, style="": f'<text x="{x}" y="{y}" {style}>{text}</text>'
    # The systems also differ in shape, for colour-blind readers.
    shapes = dict(zip(OTHERS, ["m0 -6 6 11h-12z", "m-5 -5h10v10h-10z", "m0 -6 6 6 -6 6 -6 -6z", "m-5 0a5 5 0 1 0 0 -.01z"]))
    dot = lambda system, x, y: f'<path d="M{x} {y}{shapes[system]}" fill="{OTHERS[system]}"/>'
    parts, y = [label(16, 26, "Leasehold's operations per second, divided by those of", 'font-size="14"')], 26
    for at, system in enumerate(OTHERS):
        parts += [dot(system, 410 + [0, 58, 160, 246][at], 21), label(420 + [0, 58, 160, 246][at], 26, system)]
    for environment in TITLES:
        if not (measured := list(lines(rows, environment))):
            continue
        y += 1.5 * step
        parts.append(label(16, y, TITLES[environment], 'font-weight="bold"'))
        for tick in (0.25, 0.5, 1, 2, 4, 8, 16):
            parts += [
                label(x(tick), y, f"{tick:g}x", 'text-anchor="middle"'),
                f'<path d="M{x(tick)} {y + 6}v{step * len(measured)}" stroke="{"#333" if tick == 1 else "#ddd"}"/>',
            ]
        for name, _, ratios in measured:
            y += step
            parts.append(label(16, y - 2, name))
            for system, its in ratios.items():
                parts += [
                    f'<path d="M{x(min(its))} {y - 6}H{x(max(its))}" stroke="{OTHERS[system]}" stroke-width="3" opacity=".4"/>',
                    dot(system, x(statistics.median(its)), y - 6),
                ]
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {y + step}" font-family="sans-serif" font-size="12">\n'
        f'<rect width="100%" height="100%" fill="#fff"/>\n' + "\n".join(parts) + "\n</svg>\n"
    )


def with_sections(page, sections):
    """The text of the document, with the figures of each section between its markers."""
    text = page.read_text()
    for name, figures in sections.items():
        text, found = re.subn(f"(<!-- {name} -->\n).*?(\n<!-- end -->)", lambda it: f"{it[1]}\n{figures}\n{it[2]}", text, flags=re.S)
        if not found:
            raise Failure(f"{page} lacks the lines <!-- {name} --> and <!-- end -->")
    return text
