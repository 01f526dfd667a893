"""Checks that apply to both recipes."""

import collections
import contextlib
import functools
import os
import signal
from pathlib import Path

import pytest

from schedules import FIRST, READER, Host, Schedule, Violation, require
from testkit import LEASEHOLD


def save(path, text):
    path.write_text(text)
    path.chmod(0o755)
    return path


def run_all(schedules, *outcomes):
    """Runs the schedules. Each of these outcomes must occur, because the pauses would otherwise have had no effect."""
    schedules = list(schedules)
    seen = collections.Counter(call.outcome for schedule in schedules for call in schedule.calls if call.token)
    assert schedules and all(seen[outcome] for outcome in outcomes), f"the outcomes are only {seen}"
    return schedules


def process_tree(pid):
    children = [child for task in Path(f"/proc/{pid}/task").glob("*/children") for child in task.read_text().split()]
    return [int(pid), *(descendant for child in children for descendant in process_tree(child))]


def one_pause(token, step, other):
    """A test that pauses one call before this step, while another call runs."""

    def test(new_schedule):
        with new_schedule() as schedule:
            schedule.run(FIRST)
            call = schedule.start_paused(token).resume(until=step)
            assert not call.outcome, f"the call has no step {step!r}: {call}"
            schedule.run(other)

    return test


def check_paused_holder(directory, cluster, new_schedule, last_step, outcome):
    def holder(minutes, *options):
        return Host(directory, minutes, [LEASEHOLD, "lock", "data", *options, "--"], cluster.environment())

    with new_schedule() as schedule:
        paused = holder(5, "--ttl", "5s")
        late = schedule.start_paused(int(paused.token), paused).resume(until="change").resume(until=last_step)
        # Pause the watchdog too. Otherwise it would kill the program before the lease expires.
        stopped = process_tree(paused.pid)
        try:
            for pid in stopped:
                os.kill(pid, signal.SIGSTOP)
            successor = holder(-5, "--wait", "5m")
            update = schedule.run(int(successor.token), successor)
            assert not late.outcome and update.token > late.token, f"the holder was not overtaken: {schedule.calls}"
            for pid in process_tree(paused.program):
                os.kill(pid, signal.SIGCONT)
            require(late.resume().outcome == outcome and schedule.run(READER).content == update.line + "\n", f"a late write won: {schedule.calls}")
        finally:
            for pid in stopped:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGCONT)


def check_bug_is_detected(hosts, recipe, old, new, test, violation):
    """Plants a bug in the text of the recipe. The test must then report this violation."""
    assert old in recipe.read_text(), f"cannot plant the bug, because the recipe has no {old!r}"
    mutant = save(recipe.with_stem("mutant"), recipe.read_text().replace(old, new))
    with pytest.raises(Violation, match=f"^{violation}"):
        list(test(functools.partial(Schedule, hosts, mutant)) or [])
