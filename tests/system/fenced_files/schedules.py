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

# These tokens sort differently as text or as signed integers.
FIRST, EARLY, NEXT, LAST = 8, 9, 10, 2**64 - 1
READER = None


class Violation(Failure):
    """A recipe has broken a promise of the document."""


def require(condition, what):
    if not condition:
        raise Violation(what)


class Host(Process):
    """Runs host.py, with a clock that is wrong by some minutes."""

    def __init__(self, directory, minutes, prefix=(), env=os.environ):
        super().__init__(
            directory,
            f"host{minutes:+}",
            [*prefix, sys.executable, Path(__file__).with_name("host.py")],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env=env | {"CLOCK_MINUTES": str(minutes)},
        )
        _, self.program, self.token = self.receive().split()
        self.call = None

    def send(self, line=""):
        self.stdin.write(f"{line}\n".encode())

    def receive(self):
        line = select.select([self.stdout], [], [], TIMEOUT)[0] and self.stdout.readline()
        expect(line, f"{self.name} does not answer:{self.last_lines()}")
        return line.decode().rstrip()


class Call:
    """A read or an update. `steps` ends with the step before which the call is paused."""

    def __init__(self, schedule, host, token, paused, **options):
        self.schedule, self.host, self.token, self.name = schedule, host, token, f"call-{len(schedule.calls)}"
        self.line, self.steps, self.outcome, self.content = f"{token} {self.name}", [], None, None
        self.start, self.changed, self.end = next(schedule.clock), math.inf, math.inf
        host.call = self
        request = {"recipe": str(schedule.recipe), "location": schedule.location, "token": token, "name": self.name, "paused": paused}
        host.send(json.dumps(request | options))

    def wait(self):
        kind, _, text = self.host.receive().partition(" ")
        if kind == "step":
            self.steps.append(text)
            expect(len(self.steps) < 1000, f"a call does not end: {self.steps[-20:]}")
            if text == "change":
                self.changed = min(self.changed, next(self.schedule.clock))
        else:
            vars(self).update(json.loads(text), end=next(self.schedule.clock))
            self.host.call = None
        return self

    def resume(self, steps=math.inf, until=None):
        while steps > 0 and not self.outcome and not (until and self.steps[-1].startswith(until)):
            self.host.send()
            self.wait()
            steps -= 1
        return self

    def __repr__(self):
        return f"\n  {self.line} from {self.start} to {self.end}, {len(self.steps)} steps: {self.outcome} {self.content or ''!r}"


class Schedule:
    """The calls on one new directory or object. At the end of its block, it finishes them and checks all promises."""

    def __init__(self, hosts, recipe, **options):
        self.hosts, self.recipe, self.options, self.calls, self.clock = hosts, recipe, options, [], itertools.count()
        self.is_file, self.location = recipe.suffix != ".py", uuid.uuid4().hex
        if self.is_file:
            self.location = str(recipe.with_name(self.location))
            os.mkdir(self.location)

    def start(self, token, paused, host=None, **options):
        host = host or next(host for host in self.hosts if not host.call)
        self.calls.append(Call(self, host, token, paused, **options))
        return self.calls[-1]

    def start_paused(self, token, host=None):
        """Starts a call, and pauses it before its first step."""
        return self.start(token, True, host, **self.options).wait()

    def run(self, token, host=None):
        return self.start(token, False, host).wait()

    def __enter__(self):
        return self

    def __exit__(self, failure, *_):
        if not failure:
            for call in self.calls:
                call.resume()
            self.run(READER)
            self.check()

    def check(self):
        updates = [call for call in self.calls if call.token]
        for call in self.calls:
            require(call.outcome in (["done", "refused", "unknown"] if call.token else ["done"]), f"a call failed: {self.calls}")
        for read in (call for call in self.calls if not call.token):
            lines = read.content.splitlines()
            require(set(lines) <= {update.line for update in updates}, f"a read got a part of a draft: {self.calls}")
            require(len(set(lines)) == len(lines), f"a change took effect twice: {self.calls}")
            tokens = [int(line.split()[0]) for line in lines]
            require(tokens == sorted(tokens), f"a late write won: {self.calls}")
            for update in updates:
                require(update.outcome != "refused" or update.line not in lines, f"a refused write is visible: {self.calls}")
                require(update.outcome != "done" or update.end > read.start or update.line in lines, f"a write is lost: {self.calls}")
        for update in updates:
            rivals = [
                other
                for other in updates
                if other is not update
                and other.start < update.end
                and (other.token > update.token or other.token == update.token and other.end > update.start)
            ]
            require(rivals or update.outcome == "done", f"the holder could not write: {self.calls}")
            require(self.is_file or update.outcome != "unknown" or len(rivals) >= 20, f"an outcome is unknown: {self.calls}")
            require(self.is_file or rivals or update.steps.count("change") <= 1, f"an earlier holder disturbed a change: {self.calls}")
            if any(other.token > update.token and other.changed < update.start for other in updates):
                require(update.outcome == "refused", f"a late holder was not refused: {self.calls}")


def overtaken(new_schedule, only=""):
    """Pauses a call before each of its steps in turn, while two whole updates run. `only` selects steps by their beginning."""
    for token, later, earlier in [
        (EARLY, (NEXT, LAST), [FIRST]),
        (EARLY, (NEXT, LAST), []),
        (EARLY, (EARLY, EARLY), [FIRST]),
        (NEXT, (EARLY, EARLY), [FIRST]),
        (READER, (NEXT, LAST), [FIRST]),
    ]:
        for index in indexes(new_schedule, token, earlier, only):
            with new_schedule() as schedule:
                for other in earlier:
                    schedule.run(other)
                call = schedule.start_paused(token).resume(index)
                expect(not call.outcome, f"the call was not paused: {call}")
                schedule.run(READER)
                for other in later:
                    schedule.run(other)
                if schedule.is_file and later[-1] == LAST:
                    require(len(names := os.listdir(schedule.location)) == 2, f"cleaning left more than a file and the stamp: {names}")
            yield schedule


def interleaved(new_schedule, only="", stride=1):
    """Pauses a writer before each of its steps, and a second writer before each of its own. The first writer resumes first."""
    second_indexes = indexes(new_schedule, NEXT, [FIRST])
    for token in NEXT, EARLY:
        for index in indexes(new_schedule, EARLY, [FIRST], only):
            for second_index in second_indexes[index % stride :: stride]:
                with new_schedule() as schedule:
                    schedule.run(FIRST)
                    call = schedule.start_paused(EARLY).resume(index)
                    expect(not call.outcome, f"the call was not paused: {call}")
                    schedule.start_paused(token).resume(second_index)
                    call.resume()
                    schedule.run(READER)
                yield schedule


def shuffled(new_schedule, seeds):
    """Three writers and a reader take their steps in a random order. Then they run at the same time, without being paused."""
    for seed in seeds:
        rng = random.Random(seed)
        tokens = [READER, *rng.choices([EARLY, NEXT, LAST], k=3)]
        with new_schedule() as schedule:
            schedule.run(FIRST)
            calls = [schedule.start_paused(token) for token in tokens]
            while calls := [call for call in calls if not call.outcome]:
                rng.choice(calls).resume(rng.choice([1, 2, 4, 16]))
        yield schedule
        with new_schedule() as schedule:
            for call in [schedule.start(token, paused=False) for token in tokens]:
                call.wait()
        yield schedule


def indexes(new_schedule, token, earlier, only=""):
    """The positions of the steps that an undisturbed call takes."""
    with new_schedule() as schedule:
        for other in earlier:
            schedule.run(other)
        call = schedule.start_paused(token)
    return [index for index, step in enumerate(call.steps) if step.startswith(only)]
