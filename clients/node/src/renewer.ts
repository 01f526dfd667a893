import { inBackground } from "./background.js";
import { ATTEMPT_MAX, backoff, HEDGE_MAX } from "./call.js";
import type { Claim } from "./claim.js";
import { after, now, TICK } from "./clock.js";
import type { Context } from "./context.js";
import { backgroundDeadline } from "./deadline.js";
import type { Endpoint } from "./endpoint.js";
import { silence } from "./transport.js";
import { encodeDuration, LEASE_SERVICE, type RenewResponse, renewalFailure } from "./wire.js";

const BATCH_MAX = 1000;
const COMMIT_DELAY_MAX = 250;

/** One attempt to renew some leases. */
interface Batch {
  claims: Claim[];
  endpoint: Endpoint;
  isRetry: boolean;
  commitDelay: number;
  /** The total of all pauses when it was sent. */
  paused: number;
}

/** When a lease is renewed next. A response that extends the lease resets it. */
interface Schedule {
  sendAt: number;
  faults: number;
  /** The latest attempt; none before the first. */
  batch?: Batch;
  hasFailed?: boolean;
}

const commitDelay = (claim: Claim) => Math.min(claim.ttl / 100, COMMIT_DELAY_MAX);
/** The first attempt is sent early, because the node may delay it until it is due. */
const newSchedule = (claim: Claim): Schedule => ({ sendAt: claim.renewalDueAt - commitDelay(claim), faults: 0 });

/**
 * Renews all leases of a client in batches, and triggers their stop notices and expiries. Its timer keeps the process
 * alive while there is a lease, because an idle leader would otherwise exit. That ends when the client is closed.
 */
export class Renewer {
  readonly schedules = new Map<Claim, Schedule>();
  readonly #context: Context;
  readonly #byResource = new Map<string, Set<Claim>>();
  #onLastLease = () => {};
  #visitAt = Number.POSITIVE_INFINITY;
  #cancelTimer = () => {};
  #connecting?: Promise<void>;

  constructor(context: Context) {
    this.#context = context;
    context.cluster.identity.hasValidLease = () => [...this.schedules.keys()].some((claim) => claim.remaining() > 0);
  }

  /** Returns the granted claims on a resource that have no Cancel yet. */
  claimsOn(resource: string): Claim[] {
    return [...(this.#byResource.get(resource) ?? [])];
  }

  /** Gives each lease a stop notice. The promise resolves when the last one has ended. */
  close(): Promise<void> {
    for (const claim of this.schedules.keys()) claim.close();
    this.#visitAt = Number.POSITIVE_INFINITY;
    this.#visitBy(now()); // The new timer lets the process exit.
    return new Promise((resolve) => {
      this.#onLastLease = resolve;
      if (this.schedules.size === 0) resolve();
    });
  }

  /**
   * Opens the connection for renewals, if there is none. The work should wait for the returned promise, because a node
   * closes a connection whose handshake is slow, as it is between long synchronous steps.
   */
  connect(): Promise<void> | undefined {
    const { cluster, settings } = this.#context;
    const isConnected = (endpoint: Endpoint) => cluster.transport.isConnected("renewal", endpoint);
    const endpoint = cluster.after();
    if (isConnected(endpoint)) return this.#connecting;
    const hasFallback = cluster.endpoints.some(isConnected);
    inBackground(() => {
      const sent = new Promise<void>((onSent) => {
        const request = { ...cluster.service.status, lane: "renewal", isBackground: true, onSent } as const;
        void cluster.transport.post(endpoint, request, settings.timeout).outcome.then(() => onSent());
      });
      if (hasFallback) return;
      this.#connecting = backgroundDeadline(TICK)
        .wait(sent)
        .then(() => (this.#connecting = undefined));
    });
    return this.#connecting;
  }

  add(claim: Claim, time: number): void {
    const siblings = this.#byResource.get(claim.resource) ?? new Set();
    this.#byResource.set(claim.resource, siblings.add(claim));
    if (this.schedules.size === 0) this.#context.pauses.restart(time);
    claim.startCauses(this.#context.pauses.total(time));
    claim.onFinish = () => {
      this.schedules.delete(claim);
      if (siblings.delete(claim) && siblings.size === 0) this.#byResource.delete(claim.resource);
      if (this.schedules.size > 0) return;
      this.#onLastLease();
      this.#cancelTimer();
      this.#visitAt = Number.POSITIVE_INFINITY;
    };
    const schedule = newSchedule(claim);
    this.schedules.set(claim, schedule);
    this.#visitBy(schedule.sendAt, time);
  }

  #visitBy(instant: number, time = now()): void {
    if (this.schedules.size === 0 || Math.min(instant, time + TICK) >= this.#visitAt) return;
    this.#cancelTimer();
    this.#visitAt = Math.min(instant, time + TICK);
    this.#cancelTimer = inBackground(() => after(this.#visitAt - time, () => this.#visit(), !this.#context.isClosed));
  }

  #visit(): void {
    const paused = this.#context.pauses.total();
    const time = now();
    let [next, isAnyDue] = [Number.POSITIVE_INFINITY, false];
    this.#visitAt = Number.POSITIVE_INFINITY;
    this.#visitBy(next); // The next tick comes even if this one throws.
    for (const [claim, { sendAt }] of this.schedules) {
      isAnyDue = (claim.update(time) && sendAt <= time && time < claim.renewUntil) || isAnyDue;
    }
    for (const batch of isAnyDue ? this.#batch(time, paused) : []) void this.#renew(batch);
    for (const [claim, { sendAt }] of this.schedules) {
      next = Math.min(next, claim.nextTransition(), time < claim.renewUntil ? sendAt : next);
    }
    this.#visitBy(next);
  }

  /** Batches the renewals that are due, with those that are due within a twelfth of their ttl. */
  #batch(time: number, paused: number): Batch[] {
    const batches: Batch[] = [];
    const byPreviousEndpoint = new Map<Endpoint | undefined, Batch>();
    for (const [claim, schedule] of this.schedules) {
      const previous = schedule.batch?.endpoint;
      if (schedule.sendAt > time + (previous ? 0 : claim.ttl / 12) || time >= claim.renewUntil) continue;
      const timeout = Math.min(claim.ttl / 6, HEDGE_MAX);
      const delay = previous ? 0 : Math.max(Math.min(commitDelay(claim), claim.renewalDueAt - time), 0);
      if (previous && !schedule.hasFailed) {
        claim.recordFailedRenewal(previous, silence(previous, timeout));
        // Not while the event loop is blocked, because a new connection may then fail.
        if (schedule.batch?.paused === paused) this.#context.cluster.transport.discardIdle("renewal");
      }
      let batch = byPreviousEndpoint.get(previous);
      if (!batch || batch.claims.length === BATCH_MAX) {
        batch = {
          claims: [],
          endpoint: this.#context.cluster.after(previous),
          isRetry: !!previous,
          commitDelay: delay,
          paused,
        };
        byPreviousEndpoint.set(previous, batch);
        batches.push(batch);
      }
      batch.claims.push(claim);
      batch.commitDelay = Math.min(batch.commitDelay, delay);
      Object.assign(schedule, { batch, hasFailed: false, sendAt: time + delay + timeout });
    }
    return batches;
  }

  /** Applies the response even if later attempts have begun. */
  async #renew(batch: Batch): Promise<void> {
    const { claims, endpoint } = batch;
    const { cluster } = this.#context;
    const message = () => ({
      requestIds: claims.map((claim) => claim.requestId),
      maxCommitDelay: encodeDuration(batch.commitDelay),
    });
    const { clusterId } = claims[0];
    const request = { path: `${LEASE_SERVICE}Renew`, lane: "renewal", clusterId, message, isBackground: true } as const;
    const limit = Math.min(Math.max(...claims.map((claim) => claim.ttl)), ATTEMPT_MAX);
    const outcome = await cluster.post<RenewResponse>(endpoint, request, limit).outcome;
    const time = now();
    let next = Number.POSITIVE_INFINITY;
    let delay: number | undefined;
    for (const [at, claim] of claims.entries()) {
      const schedule = this.schedules.get(claim);
      if (!schedule) continue;
      const failure = outcome.failure ?? renewalFailure(outcome.response, at, endpoint.address);
      if (failure && (schedule.batch === batch || failure.reason === "ENDED")) {
        claim.recordFailedRenewal(endpoint, failure);
        // All leases of the batch get the same backoff, so that they are retried together.
        delay ??= backoff(schedule.faults + 1, failure);
        const sendAt = time + Math.min(delay, claim.ttl / 12);
        Object.assign(schedule, { faults: schedule.faults + 1, hasFailed: true, sendAt });
      } else if (!failure && !outcome.failure) {
        if (claim.confirm(outcome.sent, batch.paused, outcome.response.results?.[at].claim?.lease, time)) {
          Object.assign(schedule, newSchedule(claim), { batch: undefined });
          if (batch.isRetry) cluster.preferred = endpoint;
        }
      }
      if (time < claim.renewUntil) next = Math.min(next, schedule.sendAt);
    }
    this.#visitBy(next);
  }
}
