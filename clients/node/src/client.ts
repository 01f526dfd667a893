/// <reference lib="esnext.disposable" preserve="true" />

import { Acquisition } from "./acquire.js";
import { inBackground } from "./background.js";
import { check, checkKeys, checkResource, checkSignal, checkText } from "./checks.js";
import type { Claim } from "./claim.js";
import { monotonic, now } from "./clock.js";
import { type ClientConfig, withDefaults } from "./config.js";
import { Context } from "./context.js";
import { backgroundDeadline, Deadline } from "./deadline.js";
import { LeaseLostError, outcomeUnknown } from "./errors.js";
import { grantOfLock } from "./grant.js";
import { endAfterWork, Lease, LeaseSet } from "./lease.js";
import { list, type ResourceStatus } from "./list.js";
import { type Holder, observe, toHolder } from "./observe.js";
import { type AcquireOptions, checkOptions } from "./options.js";
import { Renewer } from "./renewer.js";
import { quoteName } from "./text.js";
import { type Failure, type GetResponse, SWITCHED } from "./wire.js";

const UTF8 = new TextEncoder();

/** A snapshot of the leases of one client. Later versions can add fields. */
export interface Stats {
  /** The leases that are valid now. */
  readonly held: number;
  /** The acquires in progress. */
  readonly waiting: number;
  /** The leases that acquires have returned. */
  readonly grants: number;
  /** Those of them that were lost, or whose `run` has had a stop notice. */
  readonly losses: number;
  /** The renewals with an error or without a response in time, per lease and attempt. */
  readonly failedRenewals: number;
  /** The total milliseconds of the acquires that have ended, with any result. */
  readonly waitTime: number;
  /** The smallest remaining validity of the held leases, in milliseconds. There is none without a lease. */
  readonly minRemaining?: number;
}

/**
 * Acquires leases from one cluster, and renews them on the event loop. Use one client for the whole process.
 *
 * @example
 * const client = new Client();
 * await client.run("jobs/report", { wait: 600_000 }, (lease) => save(lease.token, lease.signal));
 */
export class Client implements AsyncDisposable {
  readonly #context: Context;
  readonly #renewer: Renewer;
  readonly #acquires = new Set<Promise<unknown>>();
  #closing?: Promise<void>;

  /**
   * Checks the settings, and reads the files that they name. The client connects at its first use.
   *
   * @throws LeaseholdError with the reason `BAD_FIELD`
   */
  constructor(config: ClientConfig = {}) {
    this.#context = new Context(withDefaults(config));
    this.#renewer = new Renewer(this.#context);
  }

  /**
   * Acquires a lease, awaits the work, releases the lease, and returns the work's result. If the work throws, the lease
   * is abandoned. If the release gets no response, it is only logged. The work must stop when `lease.signal` aborts.
   *
   * @throws LeaseLostError after a stop notice or a loss, even if the work has returned, because it may be incomplete.
   *   An error of the work becomes its `cause`.
   * @throws the errors of {@link acquire} and of the work
   */
  run<T>(resource: string, options: AcquireOptions, work: (lease: Lease) => T | PromiseLike<T>): Promise<T>;
  /** The same with the leases of {@link acquireAll}. */
  run<T>(
    resources: readonly string[],
    options: AcquireOptions,
    work: (set: LeaseSet) => T | PromiseLike<T>,
  ): Promise<T>;
  async run<T>(
    names: string | readonly string[],
    options: AcquireOptions,
    work: (leases: never) => T | PromiseLike<T>,
  ) {
    check(typeof work === "function", "the work", work, "a function, as in run(resource, {}, work)");
    const claims = await this.#acquire(typeof names === "string" ? [names] : names, options);
    const leases = typeof names === "string" ? new Lease(claims[0]) : new LeaseSet(claims);
    const [result] = await Promise.allSettled([(async () => work(leases as never))()]);
    const hasFailed = result.status === "rejected";
    const loss = await endAfterWork(claims, hasFailed ? "abandon" : "release");
    const error = [loss, ...claims.map((claim) => claim.noticeAsLoss())].find(Boolean);
    if (error) {
      const cause = hasFailed && result.reason !== error ? result.reason : error.cause;
      throw new LeaseLostError(error.reason, error.message, error.metadata, cause === undefined ? {} : { cause });
    }
    if (hasFailed) throw result.reason;
    return result.value;
  }

  /**
   * Acquires a lease on a resource, whose name has 1 to 256 bytes, such as "jobs/report". After an error, the client
   * withdraws its claim. Leases are not reentrant: a second acquire waits for the first lease.
   *
   * @throws HeldError if the resource was not free within the wait
   * @throws UnavailableError without a definite response within the wait plus the timeout
   * @throws LeaseholdError for other refusals, such as `BAD_FIELD` and `NOT_ALLOWED`
   */
  async acquire(resource: string, options: AcquireOptions = {}): Promise<Lease> {
    const [claim] = await this.#acquire([resource], options);
    return new Lease(claim);
  }

  /**
   * Like {@link acquire}, for all resources or none. The wait applies to all of them together, and a repeated name counts
   * once. Two calls never deadlock, because all clients acquire in byte order of the names. Up to 1,000 free resources
   * take one request.
   */
  async acquireAll(resources: readonly string[], options: AcquireOptions = {}): Promise<LeaseSet> {
    return new LeaseSet(await this.#acquire(resources, options));
  }

  /**
   * Returns the holders of a resource, oldest first, and at most 101. For a slot, such as "orders#7", it returns only
   * that holder. The read is linearizable, and needs the permission `inspect`.
   */
  async get(resource: string): Promise<Holder[]> {
    const { state } = (await this.#context.read<GetResponse>("Get", { resource: checkResource(resource) })).response;
    return state?.lease ? [state.lease, ...(state.otherLeases ?? [])].map(toHolder) : [];
  }

  /**
   * Returns the resources in use whose names start with the prefix, in byte order. It reads up to 10,000 or 3 MiB
   * at a time, so a longer list is not a snapshot. It needs the permission `inspect`.
   */
  async list(prefix = ""): Promise<ResourceStatus[]> {
    return list(this.#context, checkText("the prefix", prefix, 0, 256));
  }

  /**
   * Follows the exclusive holder of a resource or of a slot, such as the leader of an election. It yields the current
   * holder, and then each change: another holder, another note, or `undefined` for no holder. Holders come in the order
   * of their tokens, but a broken connection can skip some. It needs the permission `inspect`.
   *
   * @throws UnavailableError if there was no working watch for the client's timeout. Call `observe` again to resume.
   */
  observe(resource: string, options: Pick<AcquireOptions, "signal"> = {}): AsyncGenerator<Holder | undefined, void> {
    checkKeys("the options", options, ["signal"]);
    checkSignal(options.signal);
    return observe(this.#context, checkResource(resource), options.signal);
  }

  /** Returns the client's statistics. It sends nothing, and also works after {@link close}. */
  stats(): Stats {
    const time = now();
    const claims = [...this.#renewer.schedules.keys()].filter((claim) => claim.isInUse);
    const held = claims.map((claim) => claim.remaining(time)).filter((left) => left > 0);
    const minRemaining = held.length > 0 ? held.reduce((least, left) => Math.min(least, left)) : undefined;
    return { held: held.length, waiting: this.#acquires.size, ...this.#context.counters, minRemaining };
  }

  /**
   * Gives each lease a stop notice, and makes acquires, reads and observers fail with the reason `CLOSED`. It waits until
   * the cluster has removed the waiters and the ended leases. It does not wait for your work, so the work can call it.
   *
   * A lease stays valid and renewed until you end it, because its work may still run. Its renewals stop at its `maxHold`,
   * or else two minutes after this call. They do not keep the process alive. An idle client needs no `close`.
   *
   * @throws UnavailableError without a confirmation; the claims then expire after their ttl
   */
  close(): Promise<void> {
    // A listener of a stop notice can call this method again, before `#close` has returned.
    if (!this.#context.isClosed) this.#closing = this.#close();
    return this.#closing ?? Promise.resolve().then(() => this.#closing);
  }

  /** @internal For the test kit, whose cluster ends with the client. */
  static abandonLeases(client: Client): void {
    for (const claim of client.#renewer.schedules.keys()) claim.end("abandon");
  }

  /** Calls {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  async #close(): Promise<void> {
    const { timeout, logger } = this.#context.settings;
    const deadline = new Deadline(timeout);
    this.#context.close();
    const lastLease = this.#renewer.close();
    await deadline.wait(Promise.allSettled(this.#acquires));
    const hasLeases = this.#renewer.schedules.size > 0;
    const failure = await this.#awaitCancels(deadline);
    if (!hasLeases) {
      this.#disconnect();
    } else {
      void inBackground(async () => {
        await lastLease;
        const failure = await this.#awaitCancels(backgroundDeadline(timeout));
        if (failure) logger.warn(`some claims remain until they expire: ${failure.message}`);
        this.#disconnect();
      });
    }
    if (failure) throw outcomeUnknown(`some claims remain until they expire: ${failure.message}`);
  }

  /** Returns why a pending Cancel is not confirmed. */
  async #awaitCancels(deadline: Deadline): Promise<Failure | undefined> {
    const results = await Promise.all(this.#context.leftovers.pending().map((it) => it.wait(deadline)));
    return results.find(({ failure }) => failure && failure !== SWITCHED)?.failure;
  }

  #disconnect(): void {
    this.#context.leftovers.stop();
    this.#context.cluster.close();
  }

  async #acquire(resources: readonly string[], options: AcquireOptions): Promise<Claim[]> {
    check(Array.isArray(resources) && resources.length > 0, "resources", resources, "an array of at least one name");
    // The order of all libraries. Without a comparator, `sort` differs for some characters.
    const encoded = [...new Set(resources.map(checkResource))].map((name) => ({ name, bytes: UTF8.encode(name) }));
    const sorted = encoded.sort((a, b) => Buffer.compare(a.bytes, b.bytes)).map(({ name }) => name);
    const [began, { counters }] = [monotonic(), this.#context];
    const acquire = new Acquisition(this.#context, this.#renewer, checkOptions(options)).acquireAll(sorted);
    for (const name of options.wait ? sorted.filter(grantOfLock) : []) {
      const problem = "leases are not reentrant, so its acquire waits until that lease ends";
      this.#context.settings.logger.warn(
        `this process runs under \`leasehold lock\` for ${quoteName(name)}; ${problem}`,
      );
    }
    this.#acquires.add(acquire);
    try {
      const claims = await acquire;
      counters.grants += claims.length;
      return claims;
    } finally {
      counters.waitTime += monotonic() - began;
      this.#acquires.delete(acquire);
    }
  }
}
