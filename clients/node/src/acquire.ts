import { randomBytes } from "node:crypto";
import { HOUR } from "./checks.js";
import { type AcquireResponse, Claim, type Group } from "./claim.js";
import { format, monotonic, now, sleep } from "./clock.js";
import type { Context } from "./context.js";
import { HeldError, LeaseholdError, outcomeUnknown, UnavailableError } from "./errors.js";
import { type AcquireOptions, TTL_DEFAULT } from "./options.js";
import type { Renewer } from "./renewer.js";
import {
  decodeDuration,
  encodeDuration,
  type GetResponse,
  isFault,
  type RenewResponse,
  renewalFailure,
  toError,
} from "./wire.js";

// The cluster's limits for a waiting claim.
const WAITING_TTL_MAX = 30_000;
const WAIT_MAX = 24 * HOUR;
/** After these refusals, the request id has no claim of this client. */
const NO_CLAIM = ["ENDED", "WAIT_OVER", "REQUEST_REUSED"];

/** One acquire, of one or more resources. */
export class Acquisition {
  readonly #context: Context;
  readonly #renewer: Renewer;
  readonly #options: AcquireOptions;
  readonly #timeout: number;
  readonly #waitEnds: number;
  #ttl: number;

  constructor(context: Context, renewer: Renewer, options: AcquireOptions) {
    this.#context = context;
    this.#renewer = renewer;
    this.#options = options;
    this.#timeout = context.settings.timeout;
    this.#waitEnds = monotonic() + (options.wait ?? 0);
    this.#ttl = options.ttl ?? TTL_DEFAULT;
  }

  /** Acquires the resources in this order. No claim of the result has a stop notice. */
  async acquireAll(resources: string[]): Promise<Claim[]> {
    while (true) {
      const [claims, group]: [Claim[], Group] = [[], { isInterrupted: false }];
      let isHandedOver = false;
      try {
        for (const resource of resources) claims.push(await this.#acquire(resource, group));
        await this.#context.survey();
        this.#options.signal?.throwIfAborted();
        isHandedOver = claims.every((claim) => claim.handOver());
        if (isHandedOver) return claims;
      } finally {
        if (!isHandedOver) await this.#discard(claims);
      }
      // A lease got a stop notice while the client waited for another. Starting over keeps the order.
      if (monotonic() - this.#waitEnds >= this.#timeout) {
        throw outcomeUnknown(`the leases on ${resources.join(", ")} could not be kept until all were granted`);
      }
    }
  }

  /** Without a response, or after an abort, the Cancels continue in the background. */
  async #discard(claims: Claim[]): Promise<void> {
    for (const claim of claims) claim.isInUse = false;
    for (const claim of claims) claim.end("release");
    if (!this.#options.signal?.aborted) await Promise.all(claims.map((claim) => claim.cancellation?.(this.#timeout)));
  }

  /** Claims the resource until it is granted, or refused because of another claim. */
  async #acquire(resource: string, group: Group): Promise<Claim> {
    const waitEnds = Math.max(this.#waitEnds, monotonic());
    const ownClaims = [...(this.#context.cancellations.get(resource) ?? [])];
    const missedGrant = `the claim on ${resource} ended before its grant had arrived`;
    let hasMissedGrant = false;
    while (true) {
      const left = Math.max(waitEnds - monotonic(), 0);
      try {
        return await this.#claim(resource, group, monotonic() + Math.min(left, WAIT_MAX));
      } catch (error) {
        if (!(error instanceof LeaseholdError) || this.#options.signal?.aborted) throw error;
        const [overdue, ttlMax] = [monotonic() - waitEnds, Number(error.metadata.ttl_max_ms)];
        if (left > WAIT_MAX && (error instanceof UnavailableError || error.reason === "WAIT_OVER")) continue;
        if (error.reason === "ENDED" || error.reason === "REQUEST_REUSED") {
          // Also after "wait over", because an outage may have kept the claim from its turn. An id counts as reused
          // after a rotation to another principal.
          hasMissedGrant = true;
          if (overdue >= this.#timeout) throw outcomeUnknown(missedGrant);
        } else if (error.reason === "GRACE_PERIOD" && overdue < 0) {
          await sleep(Math.min(-overdue, 1000));
        } else if (!this.#options.ttl && ttlMax < this.#ttl) {
          this.#ttl = ttlMax;
        } else if (!(error instanceof HeldError)) {
          throw error;
        } else if (ownClaims.length > 0) {
          // The holder may be an earlier claim of this client, whose Cancel an outage has delayed.
          for (const { failure } of await Promise.all(ownClaims.splice(0).map((it) => it(this.#timeout)))) {
            if (failure && isFault(failure)) throw toError(failure);
          }
        } else if (hasMissedGrant && error.reason === "IN_LOCK_DELAY") {
          throw outcomeUnknown(`${missedGrant}; ${error.message}`);
        } else {
          throw await this.#explain(resource, error);
        }
      }
    }
  }

  /** Tries to get a lease with one request id. After a failure, it cancels the claim. */
  async #claim(resource: string, group: Group, waitEnds: number): Promise<Claim> {
    const { wait, shared, slots, note, lockDelay, holdAtLeast, signal } = this.#options;
    const requestId = randomBytes(16).toString("base64");
    await this.#context.findCluster(waitEnds + this.#timeout, signal);
    const call = this.#context.call<AcquireResponse>("Acquire", {
      deadline: Math.max(waitEnds, monotonic()) + this.#timeout,
      pollInterval: wait && Math.max(Math.min(this.#ttl, WAITING_TTL_MAX) / 6, 500),
      message: () => ({
        ...{ resource, requestId, slots, note, holder: this.#context.settings.holder },
        kind: `LEASE_KIND_${shared ? "SHARED" : slots ? "SLOT" : "EXCLUSIVE"}`,
        ttl: encodeDuration(this.#ttl),
        wait: encodeDuration(wait && Math.max(waitEnds - monotonic(), 1)),
        lockDelay: encodeDuration(lockDelay),
        holdAtLeast: encodeDuration(holdAtLeast),
      }),
    });
    try {
      const claim = new Claim(this.#context, resource, requestId, this.#options, group, await call.run(signal));
      await this.#refresh(claim);
      this.#renewer.add(claim);
      return claim;
    } catch (error) {
      const { failure } = await call.outcome;
      if (call.unsettled > 0 && !NO_CLAIM.includes(failure?.reason ?? "")) {
        const cancellation = this.#context.cancel(resource, { requestId, workStopped: true });
        // So no attempt is granted after the refusal.
        if (!(error instanceof UnavailableError) && !signal?.aborted && !this.#context.isClosed)
          await cancellation(this.#timeout);
      }
      throw error;
    }
  }

  /** Renews a new lease that has less than half of its ttl left, for example after a wait. */
  async #refresh(claim: Claim): Promise<void> {
    const deadline = monotonic() + this.#timeout;
    const message = () => ({ requestIds: [claim.requestId] });
    for (let least = claim.ttl / 2; !claim.isRevoked; least = claim.noticePeriod) {
      if (claim.validUntil - now() > least) return;
      const call = this.#context.call<RenewResponse>("Renew", { deadline, message });
      const { endpoint, sent, response } = await call.run(this.#options.signal);
      const failure = renewalFailure(response, 0, endpoint.address);
      if (failure) throw toError(failure);
      const lease = response.results?.[0].claim?.lease;
      if (lease?.token !== `${claim.token}` || monotonic() >= deadline) break;
      claim.extend(sent, lease);
    }
    throw new LeaseholdError("ENDED", "the grant was revoked or replaced");
  }

  /** Adds the holder to a refusal, if it can be read quickly. */
  async #explain(resource: string, refusal: HeldError): Promise<HeldError> {
    let { message, metadata } = refusal;
    if (refusal.reason === "WAIT_OVER") {
      message = `${resource} was not acquired within ${format(this.#options.wait ?? 0)}`;
      const deadline = monotonic() + Math.min(this.#timeout, 1000);
      const read = await this.#context.call<GetResponse>("Get", { deadline, message: () => ({ resource }) }).start();
      const { lease, lockDelayEndsIn } = (!read.failure && read.response.state) || {};
      if (lease) {
        metadata = { holder: lease.holder ?? "", token: lease.token ?? "" };
        message += `: it is held by ${metadata.holder} with token ${metadata.token}`;
      } else if (lockDelayEndsIn) {
        message += `: its lock-delay lasts ${format(decodeDuration(lockDelayEndsIn))}`;
      }
    }
    if ([...this.#renewer.schedules.keys()].some((claim) => claim.resource === resource)) {
      metadata = { ...metadata, same_client: "true" };
      message += "; this client already holds it, and leases are not reentrant";
    }
    return new HeldError(refusal.reason, message, metadata);
  }
}
