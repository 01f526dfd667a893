import { Call } from "./call.js";
import { HOUR } from "./checks.js";
import { monotonic } from "./clock.js";
import type { Cluster } from "./cluster.js";
import { backgroundDeadline, type Deadline } from "./deadline.js";
import type { Limiter } from "./limiter.js";
import { CLOSED, type Failure, LEASE_SERVICE, type RenewResponse } from "./wire.js";

/** A Cancel outlasts an outage, because lease time stands still without a leader, and so the claim does not expire. */
const RETRY_MAX = 24 * HOUR;
const REJECTION_BACKOFF = 1000;
/** After this time, the cluster may have forgotten how a claim has ended. It is half of its default retention. */
const MEMORY = 30_000;

export interface CancelRequest {
  requestId: string;
  workStopped: boolean;
  isAbandoned?: boolean;
}

/** The claim that a Cancel ends. */
export interface CancelTarget {
  resource: string;
  clusterId: string;
  ttl: number;
  /** For how long the resource can stay blocked after the end of the claim. */
  lockDelay: number;
  /** Unknown for a claim whose grant has not arrived. */
  token?: number;
  /** Whether the application has ended a valid lease. */
  isVoluntary?: boolean;
}

export interface CancelResult {
  failure?: Failure;
  /** The claim had definitely ended before. */
  hadEnded?: boolean;
  /** The lock-delay of the claim definitely does not apply. */
  hasSkippedDelay?: boolean;
}

/** A Cancel that is retried in the background, until it is confirmed or the client has left the claim's cluster. */
export class Cancellation {
  /** It never rejects. */
  readonly done: Promise<CancelResult>;
  /** The client has got the resource since, so this claim cannot block it any more. */
  isSuperseded = false;

  readonly #cluster: Cluster;
  readonly #request: CancelRequest;
  readonly #deadline: Deadline;
  #call: Call<{ wasLive?: boolean }>;
  /** Like `done`, but it also resolves when all nodes have rejected the client. */
  #answered: Promise<CancelResult>;

  constructor(
    cluster: Cluster,
    readonly target: CancelTarget,
    request: CancelRequest,
    limiter: Limiter,
    stop: AbortSignal,
  ) {
    this.#cluster = cluster;
    this.#request = request;
    this.#deadline = backgroundDeadline(RETRY_MAX, stop);
    this.#call = this.#newCall("Cancel", request, this.#deadline);
    const began = monotonic();
    this.done = new Promise((resolve) => limiter.submit(() => this.#run(began).then(resolve)));
    this.#answered = this.#call.outcome.then(({ failure }) =>
      failure?.kind === "rejection" ? { failure } : this.done,
    );
    void this.done.then(() => {
      this.#answered = this.done;
    });
  }

  /** Waits for the cluster's response. The Cancel goes on after the deadline, and after a rejection. */
  async wait(deadline: Deadline): Promise<CancelResult> {
    const result = await deadline.wait(this.#answered);
    // A closed client gives up its Cancels only in an outage.
    return !result || result.failure === CLOSED ? { failure: this.summary() } : result;
  }

  /** Returns why there is no response yet. */
  summary(): Failure {
    return this.#call.summary();
  }

  async #run(began: number): Promise<CancelResult> {
    let outcome = await this.#call.start();
    let { unsettled } = this.#call;
    // A new bearer token may come soon. A cluster that rejects calls is running, so the claim expires after its ttl.
    const expiresAt = monotonic() + this.target.ttl;
    while (outcome.failure?.kind === "rejection" && monotonic() < expiresAt) {
      await this.#deadline.sleep(REJECTION_BACKOFF);
      this.#call = this.#newCall("Cancel", this.#request, this.#deadline);
      outcome = await this.#call.start();
      unsettled += this.#call.unsettled;
    }
    if (outcome.failure) return { failure: outcome.failure };
    const { workStopped } = this.#request;
    if (outcome.response.wasLive) return { hasSkippedDelay: workStopped };
    // An earlier attempt without a response may have ended the claim, or the claim may never have arrived.
    const why = unsettled > 1 || this.target.lockDelay > 0 ? await this.#whyEnded() : undefined;
    return {
      hadEnded: unsettled === 1 || why === "forced" || why === "released",
      hasSkippedDelay: why === "wait over" || (workStopped && why === "cancelled" && monotonic() - began < MEMORY),
    };
  }

  /** Only the refusal of a renewal says why a claim has ended. */
  async #whyEnded(): Promise<string | undefined> {
    const deadline = this.#deadline.atMost(this.#cluster.settings.timeout);
    const outcome = await this.#newCall<RenewResponse>(
      "Renew",
      { requestIds: [this.#request.requestId] },
      deadline,
    ).start();
    return outcome.failure ? undefined : outcome.response.results?.[0]?.refused?.metadata?.why;
  }

  #newCall<T>(method: string, message: object, deadline: Deadline): Call<T> {
    const { clusterId } = this.target;
    const [path, batchField] = [LEASE_SERVICE + method, method === "Cancel" ? ("cancels" as const) : undefined];
    return new Call(this.#cluster, { path, batchField, deadline, clusterId, message: () => message });
  }
}
