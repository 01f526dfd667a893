// On Linux, the monotonic clock omits the time in which the machine was suspended. Two other clocks count it.

import { readFileSync } from "node:fs";
import os from "node:os";
import { performance } from "node:perf_hooks";

/** How much of a suspension can be missed, which is one step of `os.uptime()`. */
export const RESOLUTION = 10;
/** Without /proc/uptime, `os.uptime()` has only whole seconds. */
const RESOLUTION_WITHOUT_FILE = 1000;
/** A clock that falls back by more than this has a new origin. Less can be the rounding of a coarse clock. */
const SETBACK_MIN = 2000;

/** Compares a clock with the monotonic clock. */
class Lead {
  #lead?: number;

  constructor(readonly read: () => number) {}

  /** Returns how far the clock has jumped ahead since the last call, or `undefined` after an error or a new origin. */
  jump(): number | undefined {
    const before = performance.now();
    let reading: number;
    try {
      reading = this.read();
    } catch {
      return undefined;
    }
    if (!Number.isFinite(reading)) return undefined;
    // With two bounds, a pause between the readings is neither a jump nor a setback.
    const [least, most] = [reading - performance.now(), reading - before];
    if (this.#lead === undefined || most < this.#lead - SETBACK_MIN) {
      this.#lead = most;
      return undefined;
    }
    const jump = Math.max(least - this.#lead, 0);
    this.#lead += jump;
    return jump;
  }
}

const [bootClock, wallClock] = [new Lead(() => os.uptime() * 1000), new Lead(() => Date.now())];
let isFuse: boolean | undefined;
let isUptimeReadable: boolean | undefined;
let total = 0;

/** Returns "" after an error. */
function read(path: string): string {
  try {
    return readFileSync(path, "latin1");
  } catch {
    return "";
  }
}

/** `os.uptime()` asks the kernel while /proc/uptime fails. In a container, these two can have different origins. */
function hasUptimeChangedSource(): boolean {
  const before = isUptimeReadable;
  isUptimeReadable = /^\d/.test(read("/proc/uptime"));
  return isUptimeReadable !== before;
}

/**
 * Returns the total of all suspensions since the first call. It never throws and never decreases. In doubt it counts too
 * much, because that only ends a lease early.
 */
export function suspendedTime(): number {
  if (process.platform !== "linux") return 0;
  const wallJump = wallClock.jump() ?? 0;
  // A suspension moves both clocks, so a file that can block is read only after the wall clock has jumped.
  if (isFuse && wallJump < RESOLUTION) return total;
  // In some containers, a daemon (lxcfs) serves the file. A read then blocks while that daemon hangs.
  isFuse ??= / \/proc\/uptime .* - fuse/.test(read("/proc/self/mountinfo"));
  const bootJump = bootClock.jump();
  const isSuspect = bootJump === undefined || bootJump > wallJump + 2 * RESOLUTION;
  const hasNewOrigin = isSuspect && (isFuse || hasUptimeChangedSource());
  // The wall clock says how long the suspension was, within the error of the boot clock.
  const error = isUptimeReadable === false ? RESOLUTION_WITHOUT_FILE : 0;
  total +=
    hasNewOrigin || bootJump === undefined
      ? wallJump
      : Math.min(Math.max(wallJump, bootJump - error), bootJump + error);
  return total;
}
