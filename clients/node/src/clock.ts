import { performance } from "node:perf_hooks";
import timers from "node:timers";
import { suspendedTime } from "./suspension.js";

// Copies, because the fake timers of a test replace the functions of `node:timers`, and would stop the renewals.
const { clearImmediate, clearTimeout, setImmediate, setTimeout } = timers;

/** The clock is polled this often, because timers stop while the machine is suspended. */
export const TICK = 200;

/** The clock for timeouts. */
export const monotonic = () => performance.now();

/** The clock for leases. It also counts the time in which the machine was suspended. It is slow, because it reads a file. */
export const now = () => suspendedTime() + monotonic();

/**
 * Schedules an action, and returns a function that cancels it. The action runs after pending I/O, because a response
 * that has arrived while the event loop was blocked is no timeout. The delay must be below 24 days, because `setTimeout`
 * fires immediately otherwise.
 */
export function after(delay: number, action: () => void, keepsAlive = true): () => void {
  let immediate: NodeJS.Immediate | undefined;
  const timer = setTimeout(
    () => {
      immediate = setImmediate(action);
    },
    Math.ceil(Math.max(delay, 0)),
  );
  if (!keepsAlive) timer.unref();
  return () => {
    clearTimeout(timer);
    clearImmediate(immediate);
  };
}

/** Runs the action at the end of this turn of the event loop. */
export function soon(action: () => void): void {
  setImmediate(action);
}

/** Returns the promise's result, or `undefined` after the timeout. */
export function within<T>(timeout: number, promise: Promise<T>): Promise<T | undefined> {
  return new Promise((resolve, reject) => {
    promise.then(resolve, reject).finally(after(timeout, () => resolve(undefined)));
  });
}

export const sleep = (delay: number) => new Promise<void>((resolve) => after(delay, resolve));

/** Formats a duration for a message, such as "1.5s". */
export const format = (ms: number) => (ms < 1000 ? `${Math.round(ms)}ms` : `${(ms / 1000).toFixed(1)}s`);

/** Sums the times in which the event loop did not run. While there is a lease, the renewer reads it at each tick. */
export class Pauses {
  #lastTick = 0;
  #total = 0;

  /** Ignores the time since the last tick, because the renewer sleeps without a lease. */
  restart(time: number): void {
    this.#lastTick = time;
  }

  total(time = now()): number {
    const gap = time - this.#lastTick;
    this.#lastTick += gap;
    if (gap > 2 * TICK) this.#total += gap;
    return this.#total;
  }
}
