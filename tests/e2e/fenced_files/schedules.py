"""Runs calls of a recipe on several hosts in a chosen order of steps, and checks what they returned."""

import itertools
import json
import math
import os
import random
import select
import subprocess
import sys
import uuid
from pathlib import Path

from testkit import TIMEOUT, Failure, Process, expect

# As text or as signed numbers, these have another order.
FIRST, EARLY, NEXT, LAST = 8, 9, 10, 2**64 - 1
READER = None


class Violation(Failure):
    """A recipe has broken a promise of the document."""


def promise(condition, what):
    if not condition:
        raise Violation(what)


class Host(Process):
    """Runs host.py, with a clock that is wrong by some minutes."""

    def __init__(self, folder, minutes, prefix=(), env=os.environ):
        super().__init__(folder, f"host{minutes:+}", [*prefix, sys.executable, Path(__file__).with_name("host.py")], bufsize=0,
                         stdin=subprocess.PIPE, stdout=subprocess.PIPE, env=env | {"CLOCK_MINUTES": str(minutes)})
        _, self.program, self.token = self.receive().split()
        self.call = None

    def send(self, line=""):
        self.stdin.write(f"{line}\n".encode())

    def receive(self):
        line = select.select([self.stdout], [], [], TIMEOUT)[0] and self.stdout.readline()
        expect(line, f"{self.name} does not answer:{self.last_lines()}")
        return line.decode().rstrip()


class Call:
    """A read or an update. `steps` ends with the step before which the call is held."""

    def __init__(self, story, host, token, held, **options):
        self.story, self.host, self.token, self.name = story, host, token, f"call-{len(story.calls)}"
        self.line, self.steps, self.outcome, self.content = f"{token} {self.name}", [], None, None
        self.start, self.changed, self.end = next(story.clock), math.inf, math.inf
        host.call = self
        order = {"recipe": str(story.recipe), "place": story.place, "token": token, "name": self.name, "held": held}
        host.send(json.dumps(order | options))

    def wait(self):
        kind, _, text = self.host.receive().partition(" ")
        if kind == "step":
            self.steps.append(text)
            expect(len(self.steps) < 1000, f"a call does not end: {self.steps[-20:]}")
            if text == "change":
                self.changed = min(self.changed, next(self.story.clock))
        else:
            vars(self).update(json.loads(text), end=next(self.story.clock))
            self.host.call = None
        return self

    def go(self, steps=math.inf, until=None):
        while steps > 0 and not self.outcome and not (until and self.steps[-1].startswith(until)):
            self.host.send()
            self.wait()
            steps -= 1
        return self

    def __repr__(self):
        return f"\n  {self.line} from {self.start} to {self.end}, {len(self.steps)} steps: {self.outcome} {self.content or ''!r}"


class Story:
    """The calls on one new directory or object. At the end of its block, it finishes them and checks all promises."""

    def __init__(self, hosts, recipe, **options):
        self.hosts, self.recipe, self.options, self.calls, self.clock = hosts, recipe, options, [], itertools.count()
        self.is_file, self.place = recipe.suffix != ".py", uuid.uuid4().hex
        if self.is_file:
            self.place = str(recipe.with_name(self.place))
            os.mkdir(self.place)

    def start(self, token, held, host=None, **options):
        host = host or next(host for host in self.hosts if not host.call)
        self.calls.append(Call(self, host, token, held, **options))
        return self.calls[-1]

    def hold(self, token, host=None):
        """Starts a call, and holds it before its first step."""
        return self.start(token, True, host, **self.options).wait()

    def run(self, token, host=None):
        return self.start(token, False, host).wait()

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if not failure:
            for call in self.calls:
                call.go()
            self.run(READER)
            self.check()

    def check(self):
        updates = [call for call in self.calls if call.token]
        for call in self.calls:
            promise(call.outcome in (["done", "refused", "unknown"] if call.token else ["done"]), f"a call failed: {self.calls}")
        for read in (call for call in self.calls if not call.token):
            lines = read.content.splitlines()
            promise(set(lines) <= {update.line for update in updates}, f"a read got a part of a draft: {self.calls}")
            promise(len(set(lines)) == len(lines), f"a change took effect twice: {self.calls}")
            tokens = [int(line.split()[0]) for line in lines]
            promise(tokens == sorted(tokens), f"a late write won: {self.calls}")
            for update in updates:
                promise(update.outcome != "refused" or update.line not in lines, f"a refused write is visible: {self.calls}")
                promise(update.outcome != "done" or update.end > read.start or update.line in lines, f"a write is lost: {self.calls}")
        for update in updates:
            rivals = [other for other in updates if other is not update and other.start < update.end
                      and (other.token > update.token or other.token == update.token and other.end > update.start)]
            promise(rivals or update.outcome == "done", f"the holder could not write: {self.calls}")
            promise(self.is_file or update.outcome != "unknown" or len(rivals) >= 20, f"an outcome is unknown: {self.calls}")
            promise(self.is_file or rivals or update.steps.count("change") <= 1, f"an earlier holder disturbed a change: {self.calls}")
            if any(other.token > update.token and other.changed < update.start for other in updates):
                promise(update.outcome == "refused", f"a late holder was not refused: {self.calls}")


def overtaken(new_story, only=""):
    """Holds a call before each of its steps in turn, while two whole updates run. `only` selects steps by their beginning."""
    for token, later, earlier in [(EARLY, (NEXT, LAST), [FIRST]), (EARLY, (NEXT, LAST), []), (EARLY, (EARLY, EARLY), [FIRST]),
                                  (NEXT, (EARLY, EARLY), [FIRST]), (READER, (NEXT, LAST), [FIRST])]:
        for index in indexes(new_story, token, earlier, only):
            with new_story() as story:
                for other in earlier:
                    story.run(other)
                call = story.hold(token).go(index)
                expect(not call.outcome, f"the call was not held: {call}")
                story.run(READER)
                for other in later:
                    story.run(other)
                if story.is_file and later[-1] == LAST:
                    promise(len(names := os.listdir(story.place)) == 2, f"cleaning left more than a file and the stamp: {names}")
            yield story


def interleaved(new_story, only="", stride=1):
    """Holds a writer before each of its steps, and a second writer before each of its own. The first one goes on first."""
    second_indexes = indexes(new_story, NEXT, [FIRST])
    for token in NEXT, EARLY:
        for index in indexes(new_story, EARLY, [FIRST], only):
            for second_index in second_indexes[index % stride::stride]:
                with new_story() as story:
                    story.run(FIRST)
                    call = story.hold(EARLY).go(index)
                    expect(not call.outcome, f"the call was not held: {call}")
                    story.hold(token).go(second_index)
                    call.go()
                    story.run(READER)
                yield story


def shuffled(new_story, seeds):
    """Three writers and a reader take their steps in a random order. Then they run at the same time, without being held."""
    for seed in seeds:
        chance = random.Random(seed)
        tokens = [READER, *chance.choices([EARLY, NEXT, LAST], k=3)]
        with new_story() as story:
            story.run(FIRST)
            calls = [story.hold(token) for token in tokens]
            while calls := [call for call in calls if not call.outcome]:
                chance.choice(calls).go(chance.choice([1, 2, 4, 16]))
        yield story
        with new_story() as story:
            for call in [story.start(token, held=False) for token in tokens]:
                call.wait()
        yield story


def indexes(new_story, token, earlier, only=""):
    """The positions of the steps that an undisturbed call takes."""
    with new_story() as story:
        for other in earlier:
            story.run(other)
        call = story.hold(token)
    return [index for index, step in enumerate(call.steps) if step.startswith(only)]
