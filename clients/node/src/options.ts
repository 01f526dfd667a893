import { check, checkDuration, checkKeys, checkSignal, checkText, HOUR } from "./checks.js";

export const TTL_DEFAULT = 30_000;

/** The options of a lease. By default, it is exclusive, and the call does not wait. Durations are in milliseconds. */
export interface AcquireOptions {
  /**
   * How long the lease lasts without a renewal: 1 ms to 24 h. It does not limit the work, because the client renews the
   * lease after each third. The cluster raises it to its `ttl_min`, and refuses more than its `ttl_max`. Default: 30,000.
   */
  ttl?: number | undefined;
  /**
   * How long to wait in the resource's FIFO queue, also during an outage: 0 to `Infinity`. After each 24 h, the call
   * moves to the end of the queue. Default: 0.
   */
  wait?: number | undefined;
  /**
   * The time that the work gets to stop: up to a third of the ttl. If renewals fail, the lease's signal aborts this long
   * before the lease ends. Default: a tenth of the ttl.
   */
  notice?: number | undefined;
  /**
   * A timeout for hung work. After it, the lease's signal aborts, and the renewals stop. The lease stays valid for the
   * rest of its ttl. Default: no limit.
   */
  maxHold?: number | undefined;
  /**
   * Keeps the resource blocked until this long after the grant, even after a release. So if several hosts start the same
   * short job, only one runs it. It has the range of `lockDelay`, and cannot be combined with `wait` or `shared`.
   */
  holdAtLeast?: number | undefined;
  /**
   * Keeps the resource blocked for this long after the lease ends, unless it is released. This gives late writes time to
   * arrive at storage that cannot check tokens. The limit is the cluster's `lock_delay_max`, by default 1 h.
   */
  lockDelay?: number | undefined;
  /** Requests a read lock. Any number can be held together, but not with an exclusive lease. */
  shared?: boolean | undefined;
  /** Makes the resource a semaphore with this many holders: 1 to 1,000,000. The lease gets the lowest free slot. */
  slots?: number | undefined;
  /** A text for other clients, such as the holder's address: one line of at most 1,024 bytes. */
  note?: string | undefined;
  /** Cancels the acquire, which then rejects with the signal's reason. It never ends a lease. */
  signal?: AbortSignal | undefined;
}

const KEYS = ["ttl", "wait", "notice", "maxHold", "holdAtLeast", "lockDelay", "shared", "slots", "note", "signal"];

/** Returns a copy, so that the application can reuse its object. */
export function checkOptions(options: AcquireOptions): AcquireOptions {
  checkKeys("the options", options, KEYS);
  const { ttl, wait, notice, maxHold, holdAtLeast, lockDelay, shared, slots, note = "", signal } = options;
  checkDuration("ttl", ttl, 1, 24 * HOUR);
  checkDuration("wait", wait, 0, Number.POSITIVE_INFINITY);
  checkDuration("notice (at most a third of the ttl)", notice, 1, (ttl ?? TTL_DEFAULT) / 3);
  checkDuration("maxHold", maxHold, 1, Number.POSITIVE_INFINITY);
  checkDuration("holdAtLeast", holdAtLeast, 0, 24 * HOUR);
  checkDuration("lockDelay", lockDelay, 0, 24 * HOUR);
  checkText("note", note, 0, 1024);
  checkSignal(signal);
  check(shared === undefined || typeof shared === "boolean", "shared", shared, "true or false");
  check(
    slots === undefined || (Number.isInteger(slots) && slots > 0 && slots <= 1e6),
    "slots",
    slots,
    "1 to 1,000,000",
  );
  check(!(slots && shared), "slots", slots, "slots or shared, but not both");
  const allowed = "0 with wait or shared, because each host would run the job";
  check(!(holdAtLeast && (wait || shared)), "holdAtLeast", holdAtLeast, allowed);
  return { ttl, wait, notice, maxHold, holdAtLeast, lockDelay, shared, slots, note, signal };
}
