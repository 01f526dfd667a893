"""Writes the tables and the plot of docs/performance.md from the raw rows.

A ratio compares two figures of one round, because these were measured within seconds. The page has the median of the rounds.
"""

import math
import re
import statistics

from testkit import Failure

OTHERS = {"etcd": "#d55e00", "ZooKeeper": "#009e73", "Redlock": "#cc79a7", "PostgreSQL": "#0072b2"}
OPERATIONS = {"pair": "pairs", "handover": "hand-overs", "renew": "renewals", "store": "fenced writes"}
TITLES = {"local": "This machine as it is", "slow": "Syncs of 2 ms, round trips of 1 ms"}
# The lines of each world's table: workload, clients, Leasehold's way, and the goals.
LINES = {
    "local": [
        ("pair", 1, "library", {"ZooKeeper": 1.5, "Redlock": 0.8}),
        ("pair", 64, "library", {"Redlock": 1.1}),
        ("pair", 256, "library", {"Redlock": 1.5}),
        ("handover", 64, "library", {"ZooKeeper": 2.5}),
        ("store", 1, "library", {"PostgreSQL": 0.8}),
        ("store", 64, "library", {"PostgreSQL": 3}),
        ("pair", 256, "session", {}),
        ("pair", 256, "unary", {"etcd": 6}),
        ("renew", 256, "unary", {"etcd": 1.3}),
    ],
    "slow": [
        ("pair", 1, "library", {}),
        ("pair", 64, "library", {}),
        ("handover", 64, "library", {}),
        ("store", 1, "library", {}),
        ("store", 64, "library", {}),
        ("renew", 64, "unary", {}),
    ],
}


def rates(rows, world, workload, clients, system, way=None):
    """The rate of each round. Without `way`, that of the system's best way."""
    found = {}
    for row in rows:
        if (row["world"], row["workload"], row["clients"], row["system"]) == (world, workload, clients, system) and way in (None, row["way"]):
            found[row["round"]] = max(found.get(row["round"], 0), row["per_second"])
    return found


def lines(rows, world):
    """For each line that was measured: its name, Leasehold's rate, the ratios of all rounds by system, and the goals."""
    for workload, clients, way, goals in LINES[world]:
        if ours := rates(rows, world, workload, clients, "Leasehold", way):
            theirs = {system: rates(rows, world, workload, clients, system) for system in OTHERS}
            ratios = {system: [ours[at] / rate for at, rate in its.items() if rate and at in ours] for system, its in theirs.items()}
            name = f"{OPERATIONS[workload]}, {clients} client{'s' * (clients > 1)}{f', {way}' * (way != 'library')}"
            yield name, statistics.median(ours.values()), {system: its for system, its in ratios.items() if its}, goals


def digits(number, count):
    return f"{float(f'{number:.{count}g}'):,g}" if number >= 10 ** (count - 1) else f"{number:#.{count}g}"


def table(rows, world):
    measured = list(lines(rows, world))
    has_goals = any(goals for *_, goals in measured)
    text = [["", "per second", *OTHERS, *["goal"] * has_goals], ["---", *["--:"] * (1 + len(OTHERS)), *["---"] * has_goals]]
    for name, rate, ratios, goals in measured:
        middle = {system: statistics.median(its) for system, its in ratios.items()}
        verdicts = [f"{goal:g}x {system}: {'met' if middle[system] >= goal else '**missed**'}" for system, goal in goals.items() if system in middle]
        text.append([name, digits(rate, 3), *[digits(middle[it], 2) if it in middle else "" for it in OTHERS], *["; ".join(verdicts)] * has_goals])
    return "\n".join(f"|{'|'.join(cells)}|" for cells in text)


def plot(rows):
    """A dot for each ratio, on a logarithmic axis. Its line goes from the worst round to the best."""
    width, left, right, step = 760, 230, 730, 26
    x = lambda ratio: round(left + (right - left) * math.log(min(max(ratio, 0.2), 20) / 0.2, 100), 1)
    label = lambda x, y, text, style="": f'<text x="{x}" y="{y}" {style}>{text}</text>'
    # The systems also differ in shape, for colour-blind readers.
    shapes = dict(zip(OTHERS, ["m0 -6 6 11h-12z", "m-5 -5h10v10h-10z", "m0 -6 6 6 -6 6 -6 -6z", "m-5 0a5 5 0 1 0 0 -.01z"]))
    dot = lambda system, x, y: f'<path d="M{x} {y}{shapes[system]}" fill="{OTHERS[system]}"/>'
    parts, y = [label(16, 26, "Leasehold's operations per second, divided by those of", 'font-size="14"')], 26
    for at, system in enumerate(OTHERS):
        parts += [dot(system, 410 + [0, 58, 160, 246][at], 21), label(420 + [0, 58, 160, 246][at], 26, system)]
    for world in TITLES:
        if not (measured := list(lines(rows, world))):
            continue
        y += 1.5 * step
        parts.append(label(16, y, TITLES[world], 'font-weight="bold"'))
        for tick in (0.25, 0.5, 1, 2, 4, 8, 16):
            parts += [label(x(tick), y, f"{tick:g}x", 'text-anchor="middle"'),
                      f'<path d="M{x(tick)} {y + 6}v{step * len(measured)}" stroke="{"#333" if tick == 1 else "#ddd"}"/>']
        for name, _, ratios, _ in measured:
            y += step
            parts.append(label(16, y - 2, name))
            for system, its in ratios.items():
                parts += [f'<path d="M{x(min(its))} {y - 6}H{x(max(its))}" stroke="{OTHERS[system]}" stroke-width="3" opacity=".4"/>',
                          dot(system, x(statistics.median(its)), y - 6)]
    return (f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {width} {y + step}" font-family="sans-serif" font-size="12">\n'
            f'<rect width="100%" height="100%" fill="#fff"/>\n' + "\n".join(parts) + "\n</svg>\n")


def write(page, rows, conditions):
    """Replaces the marked parts of the page, and the plot beside it. `conditions` has a sentence for each world that was measured."""
    text = page.read_text()
    for world, sentence in conditions.items():
        failed = sum(row["failed"] for row in rows if row["world"] == world)
        figures = f"{table(rows, world)}\n\n{sentence} {f'{failed:,} operations' if failed else 'No operation'} failed."
        text, found = re.subn(f"(<!-- {world} -->\n).*?(\n<!-- end -->)", lambda it: f"{it[1]}\n{figures}\n{it[2]}", text, flags=re.S)
        if not found:
            raise Failure(f"{page} lacks the lines <!-- {world} --> and <!-- end -->")
    page.write_text(text)
    page.with_suffix(".svg").write_text(plot(rows))
