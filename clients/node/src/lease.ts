/// <reference lib="esnext.disposable" preserve="true" />

import { check, checkText } from "./checks.js";
import type { Claim, Ending } from "./claim.js";
import { now } from "./clock.js";
import { Deadline } from "./deadline.js";
import { LeaseLostError } from "./errors.js";
import { fence, type PostgresClient, type StatementRunner } from "./fence.js";
import type { Grant } from "./grant.js";
import { toError } from "./wire.js";

/** Makes each query of a signal read the clock, because no timer fires while the event loop is blocked. */
function readingClock(signal: AbortSignal, readClock: () => void): AbortSignal {
  const getter = (name: string) => ({
    get() {
      readClock();
      return Reflect.get(Object.getPrototypeOf(signal), name, signal);
    },
  });
  const value = () => {
    if (signal.aborted) throw signal.reason;
  };
  return Object.defineProperties(signal, {
    aborted: getter("aborted"),
    reason: getter("reason"),
    throwIfAborted: { value },
  });
}

/** Ends the leases together. Rejects with the first loss, or else with the first unconfirmed end. */
async function end(claims: readonly Claim[], how: Ending, giveUpAt = Number.POSITIVE_INFINITY): Promise<void> {
  const time = now();
  const deadline = new Deadline(Math.min(claims[0].context.settings.timeout, giveUpAt - time));
  for (const claim of claims) claim.update(time); // A stop notice of any lease counts for all.
  for (const claim of claims) claim.end(how, time);
  const errors = await Promise.all(
    claims.map(async (claim) => {
      const result = claim.isEndedByApplication && (await claim.cancellation?.wait(deadline));
      if (!result || claim.isRefusedByStorage) return claim.loss;
      return result.hadEnded ? claim.loseAtRelease() : result.failure && toError(result.failure);
    }),
  );
  const error = errors.find((it) => it instanceof LeaseLostError) ?? errors.find(Boolean);
  if (error) throw error;
}

/** Like {@link end}, but only logs an unconfirmed end. A response is of no use once the leases have expired. */
export async function endAfterWork(claims: readonly Claim[], how: Ending): Promise<LeaseLostError | undefined> {
  const validUntil = claims.reduce((latest, claim) => Math.max(latest, claim.validUntil), Number.NEGATIVE_INFINITY);
  const { logger } = claims[0].context.settings;
  try {
    await end(claims, how, validUntil);
  } catch (error) {
    if (error instanceof LeaseLostError) return error;
    logger.warn(`the release of ${claims.join(", ")} is not confirmed: ${(error as Error).message}`);
  }
  return undefined;
}

async function dispose(claims: readonly Claim[]): Promise<void> {
  const open = claims.filter((claim) => !claim.isEndedByApplication);
  const loss = open.length > 0 && (await endAfterWork(open, "abandon"));
  if (loss) throw loss;
}

/**
 * The right to use a resource, until it is lost or released. Until then, the client renews it and keeps the process
 * alive, even if the application forgets it. See `Client.close` for the exception.
 */
export class Lease implements AsyncDisposable {
  /** The name that was given to the acquire. */
  readonly resource: string;
  /**
   * The fencing token, which is larger than the tokens of all earlier leases that conflict with this one. Send it with
   * every write. Shared leases that are held together have one token.
   */
  readonly token: number;
  /** The name under which storage must compare tokens: "jobs/pool#3" for slot 3 of "jobs/pool", or else the resource. */
  readonly fencedAs: string;
  /** The number of the slot, from 0, if the lease was acquired with `slots`. */
  readonly slot?: number;

  readonly #claim: Claim;
  #signal?: AbortSignal;
  #noteSequence = 0;

  /** @internal */
  constructor(claim: Claim) {
    this.#claim = claim;
    this.resource = claim.resource;
    this.token = claim.token;
    this.fencedAs = claim.fencedAs;
    this.slot = claim.slot;
  }

  /**
   * Aborts when the work must stop: at a stop notice, a loss or a release. Its reason is a {@link LeaseLostError}.
   * `aborted` and `throwIfAborted` read the clock, so they are correct even after a blocked event loop. That does not
   * apply to a signal that is derived from this one.
   */
  get signal(): AbortSignal {
    this.#signal ??= readingClock(this.#claim.signal, () => this.#claim.update());
    return this.#signal;
  }

  /** Resolves when the lease is lost or released. Another client may then hold the resource, so stop at the signal. */
  get lost(): Promise<LeaseLostError> {
    return this.#claim.lost;
  }

  /** @internal Not a property, so that logging a lease does not show its request id. */
  static claimOf(lease: Lease): Claim {
    return lease.#claim;
  }

  /**
   * Returns if the lease is valid now, even after a stop notice. It reads the clock and sends nothing. The process can
   * still pause after this call, so only storage that checks the token stops a late write.
   *
   * @throws LeaseLostError if the lease is over
   */
  check(): void {
    this.#claim.check();
  }

  /**
   * Fences a PostgreSQL transaction, in one round trip. Call it after "begin", before the transaction reads or writes
   * the resource's data. It waits for the open transaction of an earlier holder. `database` is a client of node-pg, or a
   * function that runs one statement with any other driver. With Prisma:
   *
   * ```js
   * await lease.fence((sql, argument) => tx.$queryRawUnsafe(sql, argument));
   * ```
   *
   * If the fence fails for any reason, it aborts the transaction, so that a program that catches the error cannot
   * commit. If a client of node-pg does not confirm the abort within 5 s, the fence closes it.
   *
   * After the fence, PostgreSQL ends the session if it is idle in this transaction for the lease's ttl. The next query
   * then fails. The library logs the "error" event of a node-pg client, so that the event does not end the process.
   *
   * @throws LeaseLostError if the lease is over, ends while the fence waits, or the database rejects its token
   * @throws LeaseholdError with the reason `FENCE_NOT_INSTALLED`, or `BAD_FIELD` for a `Pool` and for a function that does
   * not return the statement's result
   * @throws the other errors of the driver, such as a serialization failure, or the SQLSTATE `LH005` without a transaction
   */
  fence(database: PostgresClient | StatementRunner): Promise<void> {
    return fence([this.#claim], database);
  }

  /** Returns for how many milliseconds the lease stays valid without a further renewal, or 0 if it is over. */
  remaining(): number {
    return this.#claim.remaining();
  }

  /** Returns the data that another process needs to write under this lease. */
  grant(): Grant {
    return this.#claim.grant();
  }

  /**
   * Replaces the note. An empty note removes it.
   *
   * @throws LeaseLostError if the lease is over
   */
  async setNote(note: string): Promise<void> {
    const { context, requestId, clusterId } = this.#claim;
    const request = { requestId, note: checkText("the note", note, 0, 1024), sequence: ++this.#noteSequence };
    this.check();
    const deadline = new Deadline(context.settings.timeout);
    const { failure } = await context.call("SetNote", { deadline, clusterId, message: () => request }).start();
    if (failure?.reason === "ENDED") this.#claim.loseToCluster(failure.metadata?.why);
    if (failure) throw this.#claim.loss ?? toError(failure);
  }

  /**
   * Ends the lease, and asserts that the work under it has stopped. So the lock-delay does not apply, unless
   * `holdAtLeast` is set. From this call on, {@link check} fails. Only the first release or abandon has an effect.
   *
   * @throws LeaseLostError if the lease was lost before this call; a stop notice is no loss
   * @throws UnavailableError without a response; the release continues in the background
   */
  release(): Promise<void> {
    return end([this.#claim], "release");
  }

  /**
   * Like {@link release}, but the lock-delay applies, and the history says "abandoned". Use it if the work has failed,
   * or if a write to the storage may still be in flight.
   */
  abandon(): Promise<void> {
    return end([this.#claim], "abandon");
  }

  /** Abandons the lease, unless it was released, because disposal cannot know whether the work has failed. */
  [Symbol.asyncDispose](): Promise<void> {
    return dispose([this.#claim]);
  }

  /** Returns the resource and the token. */
  toString(): string {
    return `${this.#claim}`;
  }
}

/** The leases of `Client.acquireAll`. */
export class LeaseSet implements AsyncDisposable {
  /** In byte order of their resources. */
  readonly leases: readonly Lease[];
  readonly #claims: readonly Claim[];
  #signal?: AbortSignal;

  /** @internal */
  constructor(claims: readonly Claim[]) {
    this.#claims = claims;
    this.leases = claims.map((claim) => new Lease(claim));
  }

  /** Aborts as soon as the {@link Lease.signal} of one lease does. It reads the clock in the same way. */
  get signal(): AbortSignal {
    if (this.#signal) return this.#signal;
    const stop = new AbortController();
    this.#signal = readingClock(stop.signal, () => {
      const time = now();
      for (const claim of this.#claims) claim.update(time);
    });
    for (const { signal } of this.#claims) {
      signal.addEventListener("abort", () => stop.abort(signal.reason));
      if (signal.aborted) stop.abort(signal.reason);
    }
    return this.#signal;
  }

  /** Returns the lease on one of the resources. */
  get(resource: string): Lease {
    const lease = this.leases.find((it) => it.resource === resource);
    check(lease !== undefined, "the resource", resource, "one of the set's resources");
    return lease;
  }

  /** Calls {@link Lease.check} for each lease. */
  check(): void {
    for (const lease of this.leases) lease.check();
  }

  /** Like {@link Lease.fence}, for all leases in one statement. */
  fence(database: PostgresClient | StatementRunner): Promise<void> {
    return fence(this.#claims, database);
  }

  /** Releases all leases. If one has had a stop notice or was lost, the history says "abandoned" for all. */
  release(): Promise<void> {
    return end(this.#claims, "release");
  }

  /** Abandons all leases. */
  abandon(): Promise<void> {
    return end(this.#claims, "abandon");
  }

  /** Abandons the leases that were not released. */
  [Symbol.asyncDispose](): Promise<void> {
    return dispose(this.#claims);
  }
}
