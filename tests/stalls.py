#!/usr/bin/env python3
"""Measures how long the machine has kept this process from running.

Some tests need a lease to stay held in real time, and no library can pass them while the machine stands still. A runner
uses this module to tell such a failure from a real one. It never repeats a test that has failed without a stall.

    tests/stalls.py cargo test --workspace      runs a command by this rule
"""

import subprocess
import sys
import threading
import time
from collections.abc import Callable

# Seconds. The tests in real time tolerate about twice this stall.
TOLERATED = 1.0
# A test that stalls in this many runs counts as failed, so that the runner ends on a machine that always stalls.
RUNS_MAX = 5
TICK = 0.05


class StallMeter:
    """A context manager. After its block, `longest` is the longest stall during the block, in seconds."""

    def __init__(self) -> None:
        self.longest = 0.0
        self._is_over = threading.Event()
        self._thread = threading.Thread(target=self._tick, args=(time.monotonic(),), daemon=True)

    def __enter__(self) -> "StallMeter":
        self._thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._is_over.set()
        self._thread.join()

    @property
    def has_stalled(self) -> bool:
        return self.longest > TOLERATED

    def _tick(self, previous: float) -> None:
        is_over = False
        while not is_over:
            is_over = self._is_over.wait(TICK)
            now = time.monotonic()
            self.longest = max(self.longest, now - previous - TICK)
            previous = now


def run_until_valid(name: str, passes: Callable[[], bool]) -> bool:
    """Runs a test, and runs it again as long as it fails with a stall. Returns whether it has passed."""
    for number in range(1, RUNS_MAX + 1):
        with StallMeter() as meter:
            has_passed = passes()
        if has_passed or not meter.has_stalled:
            return has_passed
        print(f"{name}: run {number} of at most {RUNS_MAX} is void, because the machine has stalled for {meter.longest:.1f} s", flush=True)
    return False


if __name__ == "__main__":
    if len(sys.argv) < 2:
        sys.exit(__doc__)
    sys.exit(0 if run_until_valid(" ".join(sys.argv[1:]), lambda: subprocess.call(sys.argv[1:]) == 0) else 1)
