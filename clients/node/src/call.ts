import { onAbort } from "./abort.js";
import { Causes } from "./causes.js";
import { badField } from "./checks.js";
import { after, monotonic } from "./clock.js";
import type { Settings } from "./config.js";
import { type Answer, type Attempt, Endpoint, type Outcome, type Request, silence, Transport } from "./transport.js";
import { CLOSED, type Failure, isFault, notApplied, toError, unknown } from "./wire.js";

const HEDGE_MIN = 1000;
export const HEDGE_MAX = 5000;
export const ATTEMPT_MAX = 60_000;
const WARNING_INTERVAL = 60_000;

/** The nodes or the stores that a client tries in turn. Any node serves each request. */
export class Cluster {
  readonly transport: Transport;
  readonly endpoints: Endpoint[];
  /** The endpoint for the first attempt of a call. */
  preferred: Endpoint;
  /** The duration of the last ordinary call. */
  roundTrip = 0;
  #warnedAt = Number.NEGATIVE_INFINITY;

  constructor(
    readonly settings: Settings,
    key: "endpoints" | "stores",
  ) {
    this.transport = new Transport(settings);
    const addresses = settings[key];
    const allowed = `an array of 1 to 64 "host:port", or LEASEHOLD_${key === "stores" ? "STORE" : "ENDPOINTS"}`;
    if (!Array.isArray(addresses)) throw badField(key, `of type ${typeof addresses}`, allowed);
    if (addresses.length < 1 || addresses.length > 64) throw badField(key, `${addresses.length} addresses`, allowed);
    if (addresses.join().includes("@"))
      throw badField("an endpoint", "a URL with a user name or password", "host:port");
    this.endpoints = addresses.map((text) => new Endpoint(`${text}`, !!settings.caFile));
    this.preferred = this.endpoints[0];
  }

  /** Returns the endpoint for a retry, or for a first attempt without `previous`. */
  after(previous?: Endpoint): Endpoint {
    return previous ? this.endpoints[(this.endpoints.indexOf(previous) + 1) % this.endpoints.length] : this.preferred;
  }

  /** Logs an outage at most once a minute, because a waiter may never report it. */
  warn(outage: Failure): void {
    if (monotonic() - this.#warnedAt < WARNING_INTERVAL) return;
    this.#warnedAt = monotonic();
    this.settings.logger.warn(`the cluster is unavailable; retrying: ${outage.message}`);
  }
}

export interface CallOptions<T> extends Omit<Request, "lane"> {
  /** By the monotonic clock. */
  deadline: number;
  /** Makes the call a long poll. Each attempt lasts two intervals, so a waiting claim survives a silent node. */
  pollInterval?: number;
  /** The first attempt goes to the endpoint after this one. */
  previous?: Endpoint;
  /** Gets the number of attempts that may have had an effect. */
  mayRetry?(unsettled: number): boolean;
  /** Can turn the outcome of an attempt into a failure. */
  validate?(outcome: Outcome<T>): Failure | undefined;
}

/** Returns the delay after this many consecutive faults: 20 ms to 500 ms, with jitter. */
export function backoff(faults: number, { retryAfter = 0 }: Failure): number {
  return Math.max(Math.min(10 * 2 ** faults, 500) * (1 - Math.random() / 2), Math.min(retryAfter, 1000));
}

export function orThrow<T>(outcome: Outcome<T>): Answer<T> {
  if (outcome.failure) throw toError(outcome.failure);
  return outcome;
}

/**
 * A request with all its attempts. It tries one endpoint after another, until an attempt has a definite response or the
 * deadline has passed. A slow attempt stays open while the next one starts.
 */
export class Call<T> {
  /** It never rejects. */
  readonly outcome: Promise<Outcome<T>>;
  /** The number of attempts that have had an effect, or may still have one. */
  unsettled = 0;

  readonly #cluster: Cluster;
  readonly #options: CallOptions<T>;
  readonly #open = new Set<Attempt<T>>();
  /** The last fault of each endpoint, oldest first. */
  readonly #faults = new Map<Endpoint, Failure>();
  readonly #causes = new Causes();
  #faultCount = 0;
  #firstFaultAt = 0;
  #previous?: Endpoint;
  /** The attempt that the timer waits for; none during a backoff. */
  #latest?: Attempt<T>;
  #hedge: number;
  #deadline: number;
  #resolve?: (outcome: Outcome<T>) => void;
  #cancelTimer = () => {};

  constructor(cluster: Cluster, options: CallOptions<T>) {
    this.#cluster = cluster;
    this.#options = options;
    this.#previous = options.previous;
    this.#deadline = options.deadline;
    this.#hedge = 3 * cluster.roundTrip;
    this.outcome = new Promise((resolve) => {
      this.#resolve = resolve;
    });
  }

  start(): Promise<Outcome<T>> {
    if (this.#resolve) this.#send();
    return this.outcome;
  }

  /** Starts the call, and returns its response or throws. The signal ends the call with its reason. */
  async run(signal?: AbortSignal): Promise<Answer<T>> {
    if (signal?.aborted) this.abort();
    const stopListening = onAbort(signal, () => this.abort());
    const outcome = await this.start();
    stopListening();
    signal?.throwIfAborted();
    return orThrow(outcome);
  }

  abort(): void {
    this.#finish({ endpoint: this.#cluster.preferred, failure: CLOSED });
  }

  /** Returns the error for a call without a definite response. */
  summary(): Failure {
    const message = `${this.#options.path.split("/").at(-1)} got no definite answer${this.#causes}`;
    const last = [...this.#faults.values()].at(-1);
    if (this.unsettled > 0) return unknown("fault", message);
    return notApplied("fault", last && isFault(last) ? last.reason : "UNREACHABLE", message);
  }

  /** The time until the deadline, which a blocked event loop can move. */
  get timeLeft(): number {
    return this.#deadline - monotonic();
  }

  get #hedgeMax(): number {
    return Math.min(this.#cluster.settings.timeout / 3, HEDGE_MAX);
  }

  #send(): void {
    const { pollInterval } = this.#options;
    const limit = pollInterval ? 2 * pollInterval : Math.min(this.#cluster.settings.timeout, ATTEMPT_MAX);
    this.#previous = this.#cluster.after(this.#previous);
    const request: Request = {
      ...this.#options,
      lane: pollInterval ? "wait" : "call",
      isPaced: !!pollInterval && this.#open.size < 2,
    };
    const attempt = this.#cluster.transport.post<T>(this.#previous, request, limit);
    this.#latest = attempt;
    this.#open.add(attempt);
    this.unsettled++;
    this.#hedge = Math.min(Math.max(this.#hedge, HEDGE_MIN), this.#hedgeMax);
    // A poll has no response while it waits, so a single one may never have arrived.
    this.#schedule(
      !pollInterval ? this.#hedge : this.#open.size > 1 ? pollInterval : Math.min(pollInterval, HEDGE_MIN),
    );
    void attempt.outcome.then((outcome) => {
      const failure = this.#options.validate?.(outcome);
      if (this.#open.delete(attempt)) this.#onOutcome(attempt, failure ? { ...outcome, failure } : outcome);
    });
  }

  #onOutcome(attempt: Attempt<T>, outcome: Outcome<T>): void {
    const { endpoint, failure } = outcome;
    const took = monotonic() - (attempt.startedAt ?? monotonic());
    if (failure && !failure.mayBeApplied) this.unsettled--;
    if (!failure || failure.kind === "refusal") {
      if (this.#faults.size > 0) this.#cluster.preferred = endpoint;
      if (!this.#options.pollInterval) this.#cluster.roundTrip = took;
      this.#finish(outcome);
      return;
    }
    const isAnsweredPoll = !!this.#options.pollInterval && failure.kind !== "silence";
    const hasRunOut = isAnsweredPoll && failure.kind === "deadline";
    if (hasRunOut || (isAnsweredPoll && took >= HEDGE_MIN && failure.reason !== "NO_LEADER")) {
      // The claim has waited at this node, so the earlier faults were no outage.
      this.#faults.clear();
      this.#causes.clear();
      this.#faultCount = 0;
    }
    if (failure.kind === "rejection" && this.#isRejectedByAll(endpoint, failure)) {
      this.#finish(outcome);
    } else if (!hasRunOut) {
      this.#record(endpoint, failure);
      // After a broken poll, grants skip the claim until the next poll arrives.
      if (attempt === this.#latest || isAnsweredPoll) {
        this.#latest = undefined;
        this.#schedule(backoff(this.#faultCount, failure));
      }
    }
  }

  /**
   * Returns whether no endpoint has accepted the client since this one last rejected it. For a bearer token, a node
   * that fails counts too, unless it got as far as looking for the leader.
   */
  #isRejectedByAll(endpoint: Endpoint, { reason }: Failure): boolean {
    const faults = [...this.#faults];
    return (
      faults.length === this.#cluster.endpoints.length &&
      faults[0][0] === endpoint &&
      faults[0][1].reason === reason &&
      faults.every(([, it]) => (reason === "NOT_AUTHENTICATED" ? it.reason !== "NO_LEADER" : it.reason === reason))
    );
  }

  #record(endpoint: Endpoint, fault: Failure): void {
    const time = monotonic();
    if (this.#faultCount++ === 0) this.#firstFaultAt = time;
    this.#faults.delete(endpoint);
    this.#faults.set(endpoint, fault);
    this.#causes.add(endpoint.address, fault);
    const isLong = time < this.#deadline && time - this.#firstFaultAt > this.#cluster.settings.timeout;
    if (isLong && this.#faults.size === this.#cluster.endpoints.length) this.#cluster.warn(this.summary());
  }

  #onTimer(dueAt: number): void {
    const [time, latest] = [monotonic(), this.#latest];
    // A blocked event loop must not look like an outage, so the first long one does not count.
    if (this.#deadline === this.#options.deadline && time - dueAt > HEDGE_MIN) this.#deadline += time - dueAt;
    const isOver = time >= this.#deadline;
    if (latest && this.#options.pollInterval && !latest.startedAt && !isOver) {
      this.#schedule(HEDGE_MIN); // Another poll would only lengthen the queue.
      return;
    }
    if (latest && (!this.#options.pollInterval || isOver)) {
      const [quiet, waited] = [time - latest.endpoint.answeredAt, time - (latest.startedAt ?? time)];
      if (!isOver && quiet < this.#hedge && waited < this.#hedgeMax) {
        // The node answers other calls, so it is only busy. Another attempt would add to its load.
        this.#schedule(this.#hedge - quiet);
        return;
      }
      // A short last attempt is no sign of a silent endpoint.
      if (!isOver || !this.#faults.has(latest.endpoint)) {
        this.#record(latest.endpoint, silence(latest.endpoint, waited || this.#hedge));
        this.#cluster.transport.discardIdle("call", "wait");
      }
      this.#hedge *= 2;
    }
    if (!isOver && this.#options.mayRetry?.(this.unsettled) !== false) {
      this.#send();
      return;
    }
    this.#cluster.preferred = this.#cluster.after(this.#previous);
    if (isOver || this.#open.size === 0) this.#finish({ endpoint: this.#cluster.preferred, failure: this.summary() });
    else this.#schedule(Number.POSITIVE_INFINITY);
  }

  #schedule(delay: number): void {
    const time = monotonic();
    const dueAt = Math.max(Math.min(time + delay, this.#deadline), time);
    this.#cancelTimer();
    this.#cancelTimer = after(dueAt - time, () => this.#onTimer(dueAt), !this.#options.isBackground);
  }

  #finish(outcome: Outcome<T>): void {
    this.#cancelTimer();
    this.#resolve?.(outcome);
    this.#resolve = undefined;
    for (const attempt of this.#open) attempt.abort();
    this.#open.clear();
  }
}
