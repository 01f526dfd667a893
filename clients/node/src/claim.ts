import { inBackground } from "./background.js";
import type { Cancellation } from "./cancellation.js";
import { Causes } from "./causes.js";
import { format, monotonic, now } from "./clock.js";
import type { Context } from "./context.js";
import type { Endpoint } from "./endpoint.js";
import { LeaseLostError } from "./errors.js";
import type { Grant } from "./grant.js";
import { addHeld } from "./held.js";
import type { AcquireOptions } from "./options.js";
import { RESOLUTION } from "./suspension.js";
import { quoteName } from "./text.js";
import type { Answer } from "./transport.js";
import { decodeDuration, decodeInteger, type Failure, type WireLease } from "./wire.js";

/** A time service can slow all clocks of Node, chrony by up to a twelfth. So only this part of a validity counts. */
const TRUSTED_PART = 0.9;
/** For how long a closed client renews a lease without `maxHold`. */
const HOLD_AFTER_CLOSE = 120_000;

export type Ending = "loss" | "abandon" | "release";
export type AcquireResponse = { lease: WireLease };

/** What the leases of one acquire share. */
export interface Group {
  /** Whether a lease has had a stop notice, or was lost. */
  isInterrupted: boolean;
}

/**
 * The state machine of a granted claim: valid, then perhaps with a stop notice, then lost or ended. No transition is
 * undone. Each query reads the clock, so it is correct even after a blocked event loop.
 *
 * Listeners and the logger can use the lease, so each transition calls them only after it has changed the state.
 *
 * The signal, the promise and the error are created at their first use, because they are expensive, and often not needed.
 */
export class Claim {
  readonly fencedAs: string;
  readonly token: number;
  readonly slot?: number;
  readonly ttl: number;
  readonly noticePeriod: number;
  /** When the grant has arrived, by the monotonic clock. */
  readonly receivedAt = monotonic();

  validUntil = Number.NEGATIVE_INFINITY;
  /** When a third of the ttl has passed since the last renewal. */
  renewalDueAt = Number.NEGATIVE_INFINITY;
  renewUntil = Number.POSITIVE_INFINITY;
  /** In base64. */
  proof = "";
  isRevoked = false;
  /** Whether the application has received the lease. */
  isInUse = false;
  isEndedByApplication = false;
  isRefusedByStorage = false;
  /** Whether the log says that a waiter of the same client waits for this lease. */
  hasBlockedWaiter = false;
  cancellation?: Cancellation;
  onFinish = () => {};

  #notice?: string;
  /** Why the lease is lost or ended. */
  #loss?: string | LeaseLostError;
  #stop?: AbortController;
  #lost?: Promise<LeaseLostError>;
  #resolveLost?: (loss: LeaseLostError) => void;
  #hasCloseLimit = false;
  /** The time from the grant to the last confirmed renewal, which no longer counts for `holdAtLeast`. */
  #heldFor = 0;
  #unregister = () => {};
  #isLossRecorded = false;
  // The causes of a loss: what has happened since the last confirmed renewal was sent.
  readonly #failures = new Causes();
  #pausedBefore = 0;
  #causesAtEnd = "";

  constructor(
    readonly context: Context,
    readonly resource: string,
    readonly requestId: string,
    readonly options: AcquireOptions,
    readonly group: Group,
    readonly clusterId: string,
    { sent, response: { lease } }: Answer<AcquireResponse>,
  ) {
    this.fencedAs = lease.fencedAs ?? resource;
    this.token = decodeInteger("the token", lease.token);
    this.slot = lease.slot;
    this.ttl = decodeDuration(lease.ttl);
    this.noticePeriod = Math.min(options.notice ?? this.ttl / 10, this.ttl / 3);
    this.extend(sent, lease);
  }

  /** The error of a lease that is lost or ended. */
  get loss(): LeaseLostError | undefined {
    if (typeof this.#loss === "string") this.#loss = this.#lostBecause(this.#loss);
    return this.#loss;
  }

  /** Aborts when the work must stop. */
  get signal(): AbortSignal {
    if (!this.#stop) {
      this.#stop = new AbortController();
      const reason = this.#notice ? this.#noticeError() : this.loss;
      if (reason) this.#stop.abort(reason);
    }
    return this.#stop.signal;
  }

  /** Resolves when the lease is lost or ended. */
  get lost(): Promise<LeaseLostError> {
    this.#lost ??= new Promise((resolve) => {
      if (this.loss) resolve(this.loss);
      else this.#resolveLost = resolve;
    });
    return this.#lost;
  }

  /**
   * Applies a response, and returns whether it extends the lease.
   *
   * The cluster applied the request after it was sent, so the lease lasts `validFor` from then. The cluster's rounding
   * can add 2 ms.
   */
  extend(sent: number, lease: WireLease): boolean {
    if (lease.isRevoked) [this.isRevoked, this.renewUntil] = [true, Number.NEGATIVE_INFINITY];
    const validFor = decodeDuration(lease.validFor);
    const until = sent + validFor * TRUSTED_PART - 2 - RESOLUTION;
    if (!(until > this.validUntil)) return false;
    this.validUntil = until;
    this.renewalDueAt = sent + validFor - (this.ttl * 2) / 3;
    this.proof = lease.proof ?? this.proof;
    return true;
  }

  /** Applies the lease in a renewal's result, unless the lease is lost. See {@link extend}. */
  confirm(sent: number, pausedBeforeSending: number, lease: WireLease | undefined, time: number): boolean {
    if (this.remaining(time) === 0) return false;
    if (lease?.token !== `${this.token}`) {
      // The cluster had forgotten the request id, and a late Acquire has made a new claim with it.
      this.#finish("another claim has replaced it", "loss");
      return false;
    }
    const isExtended = this.extend(sent, lease);
    if (isExtended) {
      this.startCauses(pausedBeforeSending);
      this.#heldFor = monotonic() - this.receivedAt - (time - sent);
    }
    // The acquire still waits for another resource. It starts over when it finds this loss.
    if (this.isRevoked && !this.isInUse) this.#finish("it was revoked", "loss");
    this.update(time);
    return isExtended;
  }

  startCauses(pausedSoFar: number): void {
    this.#failures.clear();
    this.#pausedBefore = pausedSoFar;
  }

  recordFailedRenewal(endpoint: Endpoint, failure: Failure): void {
    if (this.loss) return;
    if (this.isInUse) this.context.counters.failedRenewals++;
    if (failure.reason === "ENDED") this.loseToCluster(failure.metadata?.why);
    else this.#failures.add(endpoint.address, failure);
  }

  /** Returns whether the lease is valid, and has no stop notice. */
  isUndisturbed(time: number): boolean {
    return this.update(time) && !this.#notice && !this.loss;
  }

  /** Gives the lease to the application, and starts `maxHold`. */
  handOver(time: number): this {
    this.isInUse = true;
    this.renewUntil = time + (this.options.maxHold ?? Number.POSITIVE_INFINITY) - RESOLUTION;
    this.#unregister = addHeld(this.fencedAs, () => (this.remaining() > 0 ? this.grant() : undefined));
    return this;
  }

  grant(): Grant {
    const proof = Buffer.from(this.proof, "base64").toString("hex");
    const { fencedAs, token, clusterId, options } = this;
    return { fenced_as: fencedAs, token, cluster_id: clusterId, proof, shared: !!options.shared };
  }

  /** Ends the lease for the application, unless it has ended in another way. */
  end(how: Ending, time = now()): void {
    if (!this.update(time)) return;
    this.isEndedByApplication = true;
    this.#causesAtEnd = this.#causes(time);
    this.#finish("this process has ended it", how);
  }

  /** Asks the work to stop. The lease stays valid and renewed, because the work may still run. */
  close(): void {
    const time = now();
    if (!this.isInUse || this.remaining(time) === 0) return;
    this.#hasCloseLimit = this.renewUntil === Number.POSITIVE_INFINITY;
    if (this.#hasCloseLimit) this.renewUntil = time + HOLD_AFTER_CLOSE - RESOLUTION;
    if (!this.#notice) this.#sendNotice("the client was closed");
  }

  loseToCluster(why = "unknown"): void {
    if (this.update()) this.#finish(`the cluster has ended it (${why})${this.#causes()}`, "loss");
  }

  /** The claim stays until it is ended or runs out, because other tasks may still work. */
  loseToStorage(storage: string, refusal: LeaseLostError): void {
    this.update();
    if (this.loss) return;
    this.isRefusedByStorage = true;
    this.#invalidate(refusal, "loss");
    this.#announce(`${storage} has refused its token: ${refusal.message}`, "loss");
  }

  /** Records and returns the loss that the response to a release has shown. */
  loseAtRelease(): LeaseLostError {
    const why = `the cluster had ended it before the release${this.#causesAtEnd}`;
    this.#recordLoss(why);
    return this.#lostBecause(why);
  }

  /** Records and returns a loss if a stop notice has interrupted the work. */
  noticeAsLoss(): LeaseLostError | undefined {
    if (!this.#notice) return undefined;
    this.#recordLoss(this.#notice);
    return this.#lostBecause(this.#notice);
  }

  check(): void {
    this.update();
    if (this.loss) throw this.loss;
  }

  remaining(time = now()): number {
    return this.update(time) && !this.loss ? this.validUntil - time : 0;
  }

  /** Returns the instant of the next stop notice or expiry. */
  nextTransition(): number {
    return this.#notice || this.loss ? this.validUntil : Math.min(this.validUntil - this.noticePeriod, this.renewUntil);
  }

  /** Triggers the stop notice or the expiry, if it is due. Returns whether the client still keeps the claim. */
  update(time = now()): boolean {
    if (this.cancellation) return false;
    if (time >= this.validUntil) {
      this.#finish(this.#whyNotRenewed(time), "loss");
    } else if (time >= this.nextTransition()) {
      this.#sendNotice(this.#whyNotRenewed(time));
    }
    return !this.cancellation;
  }

  /** Hides the request id, because any client that knows it can end the lease. */
  toString(): string {
    return `${quoteName(this.fencedAs)} with token ${this.token}`;
  }

  get #attributes(): string {
    return `resource=${quoteName(this.fencedAs)} token=${this.token}`;
  }

  #sendNotice(why: string): void {
    this.#notice = why;
    this.group.isInterrupted = true;
    // Any task that reads the clock can get here, and its context means nothing to the logger and the listeners.
    inBackground(() => {
      if (this.isInUse) this.context.settings.logger.warn(`stop notice: ${why} ${this.#attributes}`);
      this.#stop?.abort(this.#noticeError());
    });
  }

  #noticeError(): LeaseLostError {
    return new LeaseLostError("STOP_NOTICE", `the work on ${this} must stop: ${this.#notice}`);
  }

  /** Invalidates the lease, and only then tells the cluster. The first cause wins. */
  #finish(why: string, how: Ending): void {
    const wasValid = !this.#loss;
    if (wasValid) this.#invalidate(why, how);
    const workStopped = !this.isInUse || (how === "release" && !this.options.holdAtLeast);
    const isAbandoned = this.isInUse && (how !== "release" || this.group.isInterrupted);
    const { resource, clusterId, ttl, token, requestId, options } = this;
    const lockDelay = Math.max(options.lockDelay ?? 0, (options.holdAtLeast ?? 0) - this.#heldFor);
    const isVoluntary = this.isInUse && wasValid && how !== "loss";
    const target = { resource, clusterId, ttl, token, lockDelay, isVoluntary };
    this.cancellation = this.context.cancel(target, { requestId, workStopped, isAbandoned });
    this.onFinish();
    if (wasValid) this.#announce(why, how);
  }

  #invalidate(cause: string | LeaseLostError, how: Ending): void {
    this.#loss = cause;
    this.#unregister();
    this.renewUntil = Number.NEGATIVE_INFINITY;
    this.group.isInterrupted ||= how === "loss";
  }

  #announce(why: string, how: Ending): void {
    inBackground(() => {
      if (how === "loss") this.#recordLoss(why);
      this.#stop?.abort(this.loss);
      this.#resolveLost?.(this.loss as LeaseLostError);
    });
  }

  #recordLoss(why: string): void {
    if (!this.isInUse || this.#isLossRecorded) return;
    this.#isLossRecorded = true;
    this.context.counters.losses++;
    this.context.settings.logger.error(`lease lost: ${why} ${this.#attributes}`);
  }

  #whyNotRenewed(time: number): string {
    if (this.isRevoked) return `it was revoked${this.#causes()}`;
    if (time >= this.renewUntil && this.#hasCloseLimit)
      return `the client was closed, and the lease was not ended within ${format(HOLD_AFTER_CLOSE)}${this.#causes()}`;
    if (time >= this.renewUntil)
      return `its maxHold of ${format(this.options.maxHold ?? 0)} has passed${this.#causes()}`;
    return `no renewal was confirmed in time${this.#causes()}`;
  }

  #causes(time = now()): string {
    const paused = this.context.pauses.total(time) - this.#pausedBefore;
    // A pause that is short in relation to the ttl would only distract from the real cause.
    if (paused < this.ttl / 10) return `${this.#failures}`;
    return `; this process was paused, or its event loop was blocked, for ${format(paused)}${this.#failures}`;
  }

  #lostBecause(why: string): LeaseLostError {
    return new LeaseLostError("LEASE_LOST", `the lease on ${this} is over: ${why}`);
  }
}
