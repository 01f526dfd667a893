#!/usr/bin/env python3
"""Draws the picture of the README from a run of the demo.

    leasehold --output json demo | docs/draw_demo.py > docs/late-write.svg

Tokens, values and times are those of the run. The picture's description quotes the run, and `tests/e2e/demo.rs` compares
it with a new one.
"""

import json
import re
import sys
from html import escape

GREEN, RED, GREY, INK, FAINT = "#1a7f37", "#cf222e", "#8c959f", "#1f2328", "#59636e"
A, STORE, B = 230, 480, 730
WIDTH, HEIGHT = 860, 420

events = [event for event in map(json.loads, sys.stdin) if "who" in event]
# The second part of the demo begins when A holds its second lease.
second = [at for at, event in enumerate(events) if event["who"] == "a" and event["what"].startswith("holds")][1]
events = events[second:]
quoted = []


def find(who, pattern):
    """The next event of that kind: its time since A got the lease, and what the pattern finds in it."""
    while events:
        event = events.pop(0)
        found = re.search(pattern, event["what"])
        if event["who"] == who and found:
            quoted.append(f"{who}: {event['what']}")
            return event["elapsed_ms"], found.groups()
    sys.exit(f"the demo did not say {pattern!r} of {who}")


start, (old,) = find("a", r"token (\d+)")
_, (first,) = find("a", r'writes "(.*)" under')
find("trouble", r"SIGSTOP")
granted, (new,) = find("b", r"token (\d+)")
_, (kept,) = find("b", r'writes "(.*)" under')
find("trouble", r"SIGCONT")
late, (lost,) = find("a", r'writes "(.*)" under')
find("store", r"STALE_TOKEN")

shapes = []


def text(x, y, words, colour=INK, anchor="middle", weight=400, size=14):
    shapes.append(f'<text x="{x}" y="{y}" fill="{colour}" text-anchor="{anchor}" font-weight="{weight}" font-size="{size}">{escape(words)}</text>')


def box(x, top, bottom, colour, dashed=False):
    dashes = ' stroke-dasharray="5 4"' if dashed else ""
    shapes.append(
        f'<rect x="{x - 7}" y="{top}" width="14" height="{bottom - top}" rx="3" stroke="{colour}" fill="{"#ffffff" if dashed else colour}"{dashes}/>'
    )


def arrow(x, y, words, colour):
    tip = STORE - 12 if x < STORE else STORE + 12
    back = tip - 9 if x < STORE else tip + 9
    begin = x + 10 if x < STORE else x - 10
    shapes.append(f'<path d="M{begin} {y}H{tip}M{back} {y - 5}L{tip} {y}L{back} {y + 5}" stroke="{colour}" stroke-width="2" fill="none"/>')
    text((begin + tip) / 2, y - 9, words, colour)


def moment(y, at):
    text(16, y + 5, f"{(at - start) / 1000:.1f} s", FAINT, "start")


for x, name in ((A, "Client A"), (STORE, "Store"), (B, "Client B")):
    text(x, 38, name, weight=600, size=16)
    shapes.append(f'<path d="M{x} 52V{HEIGHT - 18}" stroke="#d1d9e0" stroke-width="2"/>')

box(A, 62, 122, GREEN)
text(A - 16, 78, f"lease, token {old}", GREEN, "end")
moment(104, start)
arrow(A, 104, f'write "{first}", token {old}', GREEN)
text(STORE + 16, 109, "accepted", GREEN, "start")
box(A, 122, 318, GREY, dashed=True)
text(A - 16, 152, "paused", FAINT, "end")
text(A - 16, 196, "lease ends", FAINT, "end")
box(B, 212, HEIGHT - 18, GREEN)
moment(220, granted)
text(B + 16, 226, "lease,", GREEN, "start")
text(B + 16, 244, f"token {new}", GREEN, "start")
arrow(B, 262, f'write "{kept}", token {new}', GREEN)
text(STORE - 16, 267, "accepted", GREEN, "end")
text(A - 16, 322, "wakes up", RED, "end")
box(A, 318, HEIGHT - 18, RED)
moment(350, late)
arrow(A, 350, f'write "{lost}", token {old}', RED)
text(STORE + 16, 346, "refused:", RED, "start", 600)
text(STORE + 16, 364, f"{old} is smaller than {new}", RED, "start")

print(
    f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}" role="img" '
    'font-family="system-ui, -apple-system, Segoe UI, Helvetica, Arial, sans-serif">'
)
print("<desc>", *map(escape, quoted), "</desc>", sep="\n")
print(f'<rect width="{WIDTH}" height="{HEIGHT}" rx="8" fill="#ffffff" stroke="#d1d9e0"/>')
print(*shapes, "</svg>", sep="\n")
