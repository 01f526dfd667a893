import { randomBytes } from "node:crypto";
import type { CancelTarget } from "./cancellation.js";
import { HOUR } from "./checks.js";
import { type AcquireResponse, Claim, type Group } from "./claim.js";
import { after, format, monotonic, now } from "./clock.js";
import { BATCH_ITEMS_MAX } from "./coalescer.js";
import type { Context } from "./context.js";
import type { Deadline } from "./deadline.js";
import { HeldError, LeaseholdError, outcomeUnknown, UnavailableError } from "./errors.js";
import { type AcquireOptions, TTL_DEFAULT } from "./options.js";
import { Refusal } from "./refusal.js";
import type { Renewer } from "./renewer.js";
import { INTERVAL_MAX } from "./survey.js";
import { quoteName } from "./text.js";
import type { Outcome } from "./transport.js";
import { encodeDuration, isFault, type RenewResponse, renewalFailure, SWITCHED, toError } from "./wire.js";

// The cluster's limits for a waiting claim.
const WAITING_TTL_MAX = 30_000;
const WAIT_MAX = 24 * HOUR;
const POLL_MIN = 1000;
/** The smallest number of claims in a round, unless fewer resources remain. */
const WINDOW_MIN = 16;

/** One claim of an acquire. */
interface Bid {
  resource: string;
  requestId: string;
  waits: boolean;
  /** The cluster grants the claim only while the claim with this request id is held. */
  predecessorId?: string;
  /** Whether an earlier Cancel for the resource was pending during the Acquire call. */
  hasMetCancel?: boolean;
}

const newRequestId = () => randomBytes(16).toString("base64");

/** One acquire, of one or more resources. One deadline covers all its steps. */
export class Acquisition {
  readonly #context: Context;
  readonly #renewer: Renewer;
  readonly #options: AcquireOptions;
  readonly #timeout: number;
  readonly #waitEnds: number;
  readonly #deadline: Deadline;
  #ttl: number;

  constructor(context: Context, renewer: Renewer, options: AcquireOptions) {
    const { wait = 0, ttl = TTL_DEFAULT, signal } = options;
    this.#context = context;
    this.#renewer = renewer;
    this.#options = options;
    this.#timeout = context.settings.timeout;
    this.#waitEnds = monotonic() + wait;
    this.#deadline = context.deadline(wait + this.#timeout, signal);
    this.#ttl = ttl;
  }

  /** Acquires the resources in this order. No claim of the result has a stop notice. */
  async acquireAll(resources: string[]): Promise<Claim[]> {
    while (true) {
      const [claims, group]: [Claim[], Group] = [[], { isInterrupted: false }];
      let isUsable = false;
      try {
        await this.#acquireInOrder(resources, group, claims);
        const connecting = this.#renewer.connect();
        if (connecting) await this.#deadline.wait(connecting);
        this.#deadline.throwIfAborted();
        const time = now();
        isUsable = claims.every((claim) => claim.isUndisturbed(time));
        if (isUsable) return claims.map((claim) => claim.handOver(time));
      } finally {
        if (!isUsable) await this.#discard(claims);
      }
      // A lease got a stop notice while the client waited for another. Starting over keeps the order.
      if (this.#deadline.timeLeft <= 0) {
        throw outcomeUnknown(
          `the leases on ${resources.map(quoteName).join(", ")} could not be kept until all were granted`,
        );
      }
    }
  }

  get #waitLeft(): number {
    return Math.max(this.#waitEnds - monotonic(), 0);
  }

  /** Without a response, or after an abort, the Cancels continue in the background. */
  async #discard(claims: Claim[]): Promise<void> {
    if (claims.length === 0) return;
    const time = now();
    for (const claim of claims) claim.end("release", time);
    const deadline = this.#deadline.atMost(this.#timeout);
    await Promise.all(claims.map((claim) => claim.cancellation?.wait(deadline)));
  }

  /** Waits until the endpoints agree on their cluster. */
  async #prepareClaims(): Promise<void> {
    const { identity, survey } = this.#context.cluster;
    const failure = await identity.ready(this.#deadline, { isClaim: true, waits: !!this.#options.wait });
    this.#deadline.throwIfAborted();
    if (failure) throw toError(failure);
    survey.start(INTERVAL_MAX);
    void this.#renewer.connect(); // The handshake overlaps the Acquire.
  }

  /** Adds each lease to `claims`. It claims many resources in one round, and waits for only one at a time. */
  async #acquireInOrder(resources: string[], group: Group, claims: Claim[]): Promise<void> {
    for (let window = BATCH_ITEMS_MAX; claims.length < resources.length; ) {
      const before = claims.length;
      if (before < resources.length - 1) {
        const stop = await this.#round(resources.slice(before, before + window), group, claims);
        window = Math.min(stop ? Math.max(2 * (claims.length - before), WINDOW_MIN) : 2 * window, BATCH_ITEMS_MAX);
        if (!stop) continue;
        const error = this.#checkFailure(stop.error);
        if (error.reason === "PREDECESSOR_NOT_HELD") continue;
        // A refused try-lock says nothing about a wait. A fault ends a try-lock only at the deadline.
        if (!this.#options.wait || error instanceof UnavailableError) {
          await this.#prepareRetry(stop.bid, error);
          continue;
        }
      }
      claims.push(await this.#acquire(resources[claims.length], group));
    }
  }

  /**
   * Sends try-locks together, and adds the leases before the first failure to `claims`. Returns that failure. Each claim
   * depends on the one before it, so two callers cannot take the resources of each other, and both fail.
   */
  async #round(resources: string[], group: Group, claims: Claim[]): Promise<{ bid: Bid; error: unknown } | undefined> {
    await this.#prepareClaims();
    const ids = resources.map(newRequestId);
    const bids = resources.map((resource, at) => ({
      resource,
      requestId: ids[at],
      predecessorId: ids[at - 1],
      waits: false,
    }));
    const results = await Promise.allSettled(bids.map((bid) => this.#claim(bid, group)));
    const unused: Claim[] = [];
    let stop: { bid: Bid; error: unknown } | undefined;
    for (const [at, result] of results.entries()) {
      if (result.status === "fulfilled") (stop ? unused : claims).push(result.value);
      else stop ??= { bid: bids[at], error: result.reason };
    }
    // Faults can leave a gap. Waiting for a resource while holding a later one could deadlock.
    await this.#discard(unused);
    return stop;
  }

  /** Claims the resource until it is granted, or refused because of a claim that is in use. */
  async #acquire(resource: string, group: Group): Promise<Claim> {
    const stopWatching = this.#warnAboutOwnLease(resource);
    try {
      while (true) {
        await this.#prepareClaims();
        const waitsLonger = this.#waitLeft > WAIT_MAX;
        const bid = { resource, requestId: newRequestId(), waits: !!this.#options.wait };
        try {
          return await this.#claim(bid, group);
        } catch (thrown) {
          const error = this.#checkFailure(thrown);
          if (!waitsLonger || error.reason !== "WAIT_OVER") await this.#prepareRetry(bid, error);
        }
      }
    } finally {
      stopWatching();
    }
  }

  /** Throws unless the error of a claim is a refusal or a fault. */
  #checkFailure(error: unknown): LeaseholdError {
    this.#deadline.throwIfAborted();
    if (error instanceof LeaseholdError) return error;
    throw error;
  }

  /** Returns if a new claim can succeed after this error. Otherwise it throws the error for the application. */
  async #prepareRetry({ resource, hasMetCancel }: Bid, error: LeaseholdError): Promise<void> {
    const [deadline, { reason, metadata }] = [this.#deadline, error];
    if (error instanceof HeldError) {
      const refusal = new Refusal(
        this.#context,
        resource,
        this.#options,
        () => this.#renewer.claimsOn(resource),
        error,
      );
      await refusal.explain(deadline);
      if (!hasMetCancel || refusal.isCertain) throw refusal.toError();
      await this.#awaitCancels(resource);
    } else if (reason === "ENDED" || reason === "REQUEST_REUSED") {
      // Also after "wait over", because an outage may have kept the claim from its turn. An id counts as reused after a
      // rotation to another principal.
      if (deadline.isOver)
        throw outcomeUnknown(`the claim on ${quoteName(resource)} ended before its grant had arrived`);
      if (this.#waitLeft > 0 && (metadata.why === "expired" || reason === "REQUEST_REUSED")) {
        const news = `a waiter has lost its place in the queue, and queues again: ${error.message}`;
        this.#context.settings.logger.warn(`${news} resource=${quoteName(resource)}`);
      }
    } else if (reason === "GRACE_PERIOD" && this.#waitLeft > 0) {
      await deadline.sleep(Math.min(this.#waitLeft, 1000));
    } else if (!this.#options.ttl && Number(metadata.ttl_max_ms) < this.#ttl) {
      this.#ttl = Number(metadata.ttl_max_ms);
    } else if (reason !== "OTHER_CLUSTER" || deadline.isOver) {
      throw error;
    }
  }

  /** The holder may be an earlier claim of this client, whose Cancel an outage has delayed. */
  async #awaitCancels(resource: string): Promise<void> {
    const { leftovers } = this.#context;
    const pending = leftovers.pending(resource);
    const results = await this.#deadline.wait(Promise.all(pending.map(({ done }) => done)));
    this.#deadline.throwIfAborted();
    if (results && !this.#deadline.isOver) return;
    const cause = leftovers.pending(resource)[0]?.summary().message ?? "its Cancel was confirmed too late";
    throw outcomeUnknown(`an earlier claim of this client may block ${quoteName(resource)}: ${cause}`);
  }

  /** Tries to get a lease with one request id. After a failure, it cancels the claim. */
  async #claim(bid: Bid, group: Group): Promise<Claim> {
    const { resource, requestId, predecessorId, waits } = bid;
    const { shared, slots, note, lockDelay = 0, holdAtLeast = 0 } = this.#options;
    const { leftovers, cluster, settings } = this.#context;
    const pollLimit = Math.max(Math.min(this.#ttl, WAITING_TTL_MAX) / 3, POLL_MIN);
    const call = this.#context.call<AcquireResponse>("Acquire", {
      deadline: this.#deadline,
      // The last poll ends soon after the wait, so that there is time for another node.
      pollLimit: waits ? () => Math.min(pollLimit, this.#waitLeft + POLL_MIN) : undefined,
      batchField: waits && !this.#mayBatchWaiter(resource) ? undefined : "acquires",
      message: () => ({
        resource,
        requestId,
        predecessorId,
        slots,
        note: note || undefined,
        holder: settings.holder,
        kind: `LEASE_KIND_${shared ? "SHARED" : slots ? "SLOT" : "EXCLUSIVE"}`,
        ttl: encodeDuration(this.#ttl),
        wait: waits ? encodeDuration(Math.min(Math.max(this.#waitLeft, 1), WAIT_MAX)) : undefined,
        lockDelay: encodeDuration(lockDelay),
        holdAtLeast: encodeDuration(holdAtLeast),
      }),
    });
    const endWatch = leftovers.watch(resource);
    try {
      const answer = await call.run().finally(() => {
        bid.hasMetCancel = endWatch();
      });
      const claim = new Claim(this.#context, resource, requestId, this.#options, group, call.clusterId, answer);
      const time = await this.#refresh(claim, answer.received);
      if (claim.clusterId !== cluster.identity.id) throw toError(SWITCHED);
      this.#renewer.add(claim, time);
      leftovers.supersede(resource, claim.token);
      return claim;
    } catch (error) {
      const { failure } = await call.outcome;
      const { clusterId } = call;
      const target: CancelTarget = { resource, clusterId, ttl: this.#ttl, lockDelay: Math.max(lockDelay, holdAtLeast) };
      if (failure?.reason === "ENDED") {
        if (!["wait over", "cancelled"].includes(failure.metadata?.why ?? "")) leftovers.addBlock(target, false);
      } else if (failure?.reason === "REQUEST_REUSED") {
        leftovers.addBlock(target, true);
      } else if (call.unsettled > 0 && failure?.reason !== "WAIT_OVER") {
        const cancellation = this.#context.cancel(target, { requestId, workStopped: true });
        // So no attempt is granted after the refusal.
        if (!failure || !isFault(failure)) await cancellation.wait(this.#deadline.atMost(this.#timeout));
      }
      throw error;
    }
  }

  /**
   * A claim that a Batch has queued needs a second request. That is a waste if this client's own claims fill the resource.
   * After the wait, the claim would have ended before that request, which then could not report WAIT_OVER.
   */
  #mayBatchWaiter(resource: string): boolean {
    const ownClaims = this.#renewer.claimsOn(resource).length + this.#context.leftovers.watchers(resource);
    return this.#waitLeft > 0 && (!!this.#options.shared || ownClaims < (this.#options.slots ?? 1));
  }

  /** Renews a new lease that has less than half of its ttl left, for example after a wait. Returns the time of its last response. */
  async #refresh(claim: Claim, time: number): Promise<number> {
    const { requestId, clusterId } = claim;
    const message = () => ({ requestIds: [requestId] });
    const validate = (outcome: Outcome<RenewResponse>) =>
      outcome.failure ? undefined : renewalFailure(outcome.response, 0, outcome.endpoint.address);
    for (let least = claim.ttl / 2; !claim.isRevoked; least = claim.noticePeriod) {
      if (claim.validUntil - time > least) return time;
      if (this.#deadline.timeLeft <= 0) break;
      const call = this.#context.call("Renew", { deadline: this.#deadline, clusterId, message, validate });
      const { sent, received, response } = await call.run();
      const lease = response.results?.[0].claim?.lease;
      if (lease?.token !== `${claim.token}`) break;
      claim.extend(sent, lease);
      time = received;
    }
    throw new LeaseholdError("ENDED", "the grant was revoked or replaced");
  }

  /**
   * Warns once per lease, if one lease of this client keeps a waiter waiting for the timeout. The waiter may be a part of
   * that lease's work. Returns a function that ends the watch.
   */
  #warnAboutOwnLease(resource: string): () => void {
    if (this.#waitLeft === 0) return () => {};
    const timeout = this.#timeout;
    const check = () => {
      let delay = timeout;
      for (const claim of this.#renewer.claimsOn(resource)) {
        const areSlots = this.#options.slots && claim.options.slots;
        if (!claim.isInUse || claim.hasBlockedWaiter || areSlots || claim.remaining() === 0) continue;
        const left = claim.receivedAt + timeout - monotonic();
        if (left > 0) {
          delay = Math.min(delay, left);
          continue;
        }
        claim.hasBlockedWaiter = true;
        const problem = `an acquire has waited for ${format(timeout)} for the lease on ${claim} of the same client`;
        this.#context.settings.logger.warn(`${problem}; leases are not reentrant, so its work must not wait for it`);
      }
      cancel = after(delay, check, false);
    };
    let cancel = after(timeout, check, false);
    return () => cancel();
  }
}
