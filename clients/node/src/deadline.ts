import { onAbort } from "./abort.js";
import { HOUR } from "./checks.js";
import { after, monotonic } from "./clock.js";

/** A timer that is later than this shows a blocked event loop. */
const LATE = 1000;

/** Limits all steps of one call, by a time and by signals. */
export class Deadline {
  readonly #signals: readonly (AbortSignal | undefined)[];
  #at: number;
  #isExtended = false;

  /** @param keepsAlive whether the waits keep the process alive */
  constructor(
    timeout: number,
    signals: readonly (AbortSignal | undefined)[] = [],
    readonly keepsAlive = true,
  ) {
    this.#at = monotonic() + timeout;
    this.#signals = signals;
  }

  get timeLeft(): number {
    return this.#at - monotonic();
  }

  get isAborted(): boolean {
    return this.#signals.some((signal) => signal?.aborted);
  }

  get isOver(): boolean {
    return this.timeLeft <= 0 || this.isAborted;
  }

  /** Returns the deadline for a step that may take only a part of the time. */
  atMost(timeout: number): Deadline {
    return this.restarted(Math.min(timeout, this.timeLeft));
  }

  /** Returns a new deadline with the same signals. */
  restarted(timeout: number): Deadline {
    return new Deadline(timeout, this.#signals, this.keepsAlive);
  }

  throwIfAborted(): void {
    for (const signal of this.#signals) signal?.throwIfAborted();
  }

  /** Calls the action when one of the signals aborts, and returns a function that cancels this. */
  onAbort(action: () => void, ...otherSignals: AbortSignal[]): () => void {
    const cancels = [...this.#signals, ...otherSignals].map((signal) => onAbort(signal, action));
    return () => {
      for (const cancel of cancels) cancel();
    };
  }

  /**
   * Like `after` of the clock, but the action runs at the deadline at the latest. A blocked event loop must not look like
   * an outage, so the first long one moves the deadline.
   */
  after(delay: number, action: () => void): () => void {
    const limited = Math.max(Math.min(delay, this.timeLeft, HOUR), 0);
    let dueAt = monotonic() + limited;
    const end = () => {
      const late = monotonic() - dueAt;
      if (late > LATE && !this.#isExtended) [this.#at, this.#isExtended] = [this.#at + late, true];
      dueAt = Number.POSITIVE_INFINITY;
      cancel();
    };
    const onTimer = () => {
      end();
      action();
    };
    const cancel = after(limited, onTimer, this.keepsAlive);
    return end;
  }

  /** Returns the promise's result, or `undefined` after the delay, at the deadline, or after an abort. */
  async wait<T>(promise: Promise<T>, delay = Number.POSITIVE_INFINITY): Promise<T | undefined> {
    if (this.isAborted) return undefined;
    let cancels: (() => void)[] = [];
    try {
      return await new Promise<T | undefined>((resolve, reject) => {
        const giveUp = () => resolve(undefined);
        cancels = [this.after(delay, giveUp), this.onAbort(giveUp)];
        promise.then(resolve, reject);
      });
    } finally {
      for (const cancel of cancels) cancel();
    }
  }

  async sleep(delay: number): Promise<void> {
    await this.wait(new Promise(() => {}), delay);
  }
}

/** A deadline for background work, which lets the process exit. */
export const backgroundDeadline = (timeout: number, signal?: AbortSignal) => new Deadline(timeout, [signal], false);
