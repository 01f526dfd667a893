import { Causes } from "./causes.js";
import { monotonic } from "./clock.js";
import type { Cluster } from "./cluster.js";
import type { Deadline } from "./deadline.js";
import type { Endpoint } from "./endpoint.js";
import type { Purpose } from "./identity.js";
import { NODES } from "./service.js";
import { type Answer, type Attempt, type Outcome, type Request, silence } from "./transport.js";
import { CLOSED, type Failure, isFault, notApplied, QUEUED, SWITCHED, toError, unknown } from "./wire.js";

const HEDGE_MIN = 1000;
export const HEDGE_MAX = 5000;
export const ATTEMPT_MAX = 60_000;

export type Result<T> = Answer<T> | { failure: Failure };

export interface CallOptions<T> {
  path: string;
  /** Builds the message for each attempt. It gets the id of the cluster or the database. */
  message(id: string): object;
  deadline: Deadline;
  /** The cluster that the call is for. Default: the client's current one. */
  clusterId?: string;
  /** Makes the call a long poll, and returns the timeout for each attempt. So a waiting claim survives a silent node. */
  pollLimit?: () => number;
  /** Lets the attempts share a Batch with other calls. For a long poll, this applies only to the first attempt. */
  batchField?: Request["batchField"];
  peek?: Request["peek"];
  /** The first attempt goes to the endpoint after this one. */
  previous?: Endpoint;
  /** Gets the number of attempts that may have had an effect. */
  mayRetry?(unsettled: number): boolean;
  /** Can turn the outcome of an attempt into a failure. */
  validate?(outcome: Outcome<T>): Failure | undefined;
  /** Returns how long a definite response waits for the attempts that are still open. `validate` sees their outcomes. */
  lateResponseWait?(): number;
}

/** Calls that fail within this time get the same jitter, so that their retries can share a Batch. */
const JITTER_LIFETIME = 10;
let jitter = { factor: 1, drawnAt: Number.NEGATIVE_INFINITY };

/** Returns the delay after this many consecutive faults: 20 ms to 500 ms, with jitter. */
export function backoff(faults: number, { retryAfter = 0 }: Failure): number {
  if (monotonic() - jitter.drawnAt > JITTER_LIFETIME) jitter = { factor: 1 - Math.random() / 2, drawnAt: monotonic() };
  return Math.max(Math.min(10 * 2 ** faults, 500) * jitter.factor, Math.min(retryAfter, 1000));
}

export function orThrow<T>(outcome: Result<T>): Answer<T> {
  if (outcome.failure) throw toError(outcome.failure);
  return outcome;
}

/** Makes a call as soon as the client knows its cluster or database, and repeats it after a restore. */
export async function callWhenReady<T>(cluster: Cluster, options: CallOptions<T>, purpose?: Purpose) {
  const { deadline, mayRetry, path } = options;
  for (let earlier = 0; ; ) {
    const failure = await cluster.identity.ready(deadline, purpose);
    if (failure) return { outcome: { failure } as Result<T>, unsettled: earlier };
    const call = new Call(cluster, { ...options, mayRetry: mayRetry && ((count) => mayRetry(earlier + count)) });
    const outcome = await call.start();
    const unsettled = earlier + call.unsettled;
    if (outcome.failure !== SWITCHED && outcome.failure?.reason !== cluster.service.conflict) {
      return { outcome, unsettled };
    }
    if (deadline.isOver || mayRetry?.(unsettled) === false) {
      const message = `${path.split("/").at(-1)} got no definite answer, because the ${cluster.service.group} has changed`;
      const fault = unsettled > 0 ? unknown("fault", message) : notApplied("fault", "UNREACHABLE", message);
      return { outcome: { failure: fault } as Result<T>, unsettled };
    }
    earlier = unsettled;
  }
}

/**
 * A request with all its attempts. It tries one endpoint after another, until an attempt has a definite response or the
 * deadline has passed. A slow attempt stays open while the next one starts. A long poll has only one open attempt,
 * unless its node is silent, because the nodes limit the waiting calls.
 */
export class Call<T> {
  /** It never rejects. */
  readonly outcome: Promise<Result<T>>;
  readonly clusterId: string;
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
  #startedAt = 0;
  /** The server's timeout for the latest attempt. */
  #limit = 0;
  /** Whether the last poll has run to its timeout. */
  #isWaiting = false;
  /** Whether a Batch has queued the claim. That attempt is unsettled, but it was no waiting call. */
  #isQueuedByBatch = false;
  /** Whether the node of the latest poll was asked for a sign of life. */
  #isProbed = false;
  #resolve?: (outcome: Result<T>) => void;
  #cancelTimer = () => {};
  #stopListening = () => {};

  constructor(cluster: Cluster, options: CallOptions<T>) {
    this.#cluster = cluster;
    this.#options = options;
    this.#previous = options.previous;
    this.#hedge = 3 * cluster.roundTrip;
    this.clusterId = options.clusterId ?? cluster.identity.id;
    this.outcome = new Promise((resolve) => {
      this.#resolve = resolve;
    });
  }

  /** The call ends with `CLOSED` if a signal of its deadline aborts, and with `SWITCHED` after a restore. */
  start(): Promise<Result<T>> {
    const [{ deadline }, { identity }] = [this.#options, this.#cluster];
    const abort = () => this.#finish({ failure: deadline.isAborted ? CLOSED : SWITCHED });
    this.#startedAt = monotonic();
    if (deadline.isAborted || this.clusterId !== identity.id) {
      abort();
    } else {
      this.#stopListening = deadline.onAbort(abort, identity.switched);
      this.#send();
    }
    return this.outcome;
  }

  /** Starts the call, and returns its response or throws. A signal ends the call with its reason. */
  async run(): Promise<Answer<T>> {
    const outcome = await this.start();
    this.#options.deadline.throwIfAborted();
    return orThrow(outcome);
  }

  /** Returns the error for a call without a definite response. */
  summary(): Failure {
    const message = `${this.#options.path.split("/").at(-1)} got no definite answer${this.#causes}`;
    const last = [...this.#faults.values()].at(-1);
    if (this.unsettled > 0) return unknown("fault", message);
    return notApplied("fault", last && isFault(last) ? last.reason : "UNREACHABLE", message);
  }

  get #hedgeMax(): number {
    return Math.min(this.#cluster.settings.timeout / 3, HEDGE_MAX);
  }

  #send(endpoint = this.#cluster.after(this.#previous)): void {
    const [{ path, message, pollLimit, batchField, peek, deadline }, { settings, service }] = [
      this.#options,
      this.#cluster,
    ];
    const request = {
      path,
      message: () => message(this.clusterId),
      clusterId: service === NODES ? this.clusterId : undefined,
      batchField: pollLimit && this.#previous ? undefined : batchField,
      peek,
      lane: "call",
      admission: pollLimit ? (this.#isWaiting ? undefined : "paced") : "limited",
      isBackground: !deadline.keepsAlive,
    } as const;
    this.#limit = pollLimit?.() ?? Math.min(settings.timeout, ATTEMPT_MAX);
    const patience = pollLimit && Math.max(settings.timeout, 2 * HEDGE_MIN);
    const attempt = this.#cluster.post<T>(endpoint, request, this.#limit, patience);
    [this.#previous, this.#latest, this.#isProbed] = [endpoint, attempt, false];
    this.#open.add(attempt);
    this.unsettled++;
    this.#hedge = Math.min(Math.max(this.#hedge, HEDGE_MIN), this.#hedgeMax);
    this.#schedule(pollLimit && this.#isWaiting ? this.#limit + HEDGE_MIN : this.#hedge);
    void attempt.outcome.then((outcome) => {
      const failure = this.#options.validate?.(outcome);
      if (this.#open.delete(attempt)) this.#onOutcome(attempt, failure ? { ...outcome, failure } : outcome);
    });
  }

  #onOutcome(attempt: Attempt<T>, outcome: Outcome<T>): void {
    const [{ endpoint }, isPoll] = [outcome, !!this.#options.pollLimit];
    let { failure } = outcome;
    const took = monotonic() - (attempt.startedAt ?? monotonic());
    if (failure && !failure.mayBeApplied) this.unsettled--;
    if (!failure || failure.kind === "refusal") {
      if (this.#faults.size > 0) this.#cluster.preferred = endpoint;
      if (!isPoll) this.#cluster.roundTrip = took;
      this.#finishSoon(outcome);
      return;
    }
    if (failure === QUEUED) {
      this.#isQueuedByBatch = true;
      if (attempt === this.#latest) this.#send(endpoint);
      return;
    }
    // A waiter keeps its claim until the conflict ends, or the client switches to the new cluster.
    if (isPoll && failure.reason === "OTHER_CLUSTER") failure = { ...failure, kind: "fault" };
    const isAnsweredPoll = isPoll && failure.kind !== "silence";
    const hasRunOut = isAnsweredPoll && failure.kind === "deadline";
    if (hasRunOut || (isAnsweredPoll && took >= HEDGE_MIN && failure.reason !== "NO_LEADER")) {
      // The claim has waited at this node, so the earlier faults were no outage.
      this.#faults.clear();
      this.#causes.clear();
      this.#faultCount = 0;
    }
    if (failure.kind === "rejection" && this.#isRejectedByAll(endpoint, failure)) {
      this.#finish(outcome);
      return;
    }
    if (!hasRunOut) this.#record(endpoint, failure);
    if (attempt !== this.#latest) return;
    [this.#latest, this.#isWaiting] = [undefined, hasRunOut];
    const delay = backoff(this.#faultCount, failure);
    const hasNeverWaited =
      isPoll && failure.reason === "QUEUE_FULL" && this.unsettled === Number(this.#isQueuedByBatch);
    if (hasRunOut && took >= this.#limit / 2 && !this.#options.deadline.isOver) {
      this.#abortAttempts();
      this.#send(endpoint);
    } else if (hasNeverWaited && monotonic() + delay - this.#startedAt >= this.#cluster.settings.timeout) {
      // Later waiters would overtake this one without a trace.
      this.#finish({ failure });
    } else {
      this.#schedule(delay);
    }
  }

  /**
   * Returns whether no endpoint has accepted the client since this one last rejected it. For a bearer token, a node
   * that fails counts too, unless it got as far as looking for the leader.
   */
  #isRejectedByAll(endpoint: Endpoint, { reason }: Failure): boolean {
    const faults = [...this.#faults].filter(([it]) => this.#cluster.endpoints.includes(it));
    return (
      this.#hasTriedAll &&
      faults[0][0] === endpoint &&
      faults[0][1].reason === reason &&
      faults.every(([, it]) => (reason === "NOT_AUTHENTICATED" ? it.reason !== "NO_LEADER" : it.reason === reason))
    );
  }

  get #hasTriedAll(): boolean {
    return this.#cluster.endpoints.every((endpoint) => this.#faults.has(endpoint));
  }

  #record(endpoint: Endpoint, fault: Failure): void {
    const time = monotonic();
    if (this.#faultCount++ === 0) this.#firstFaultAt = time;
    this.#faults.delete(endpoint);
    this.#faults.set(endpoint, fault);
    this.#causes.add(endpoint.address, fault);
    const isLong = !this.#options.deadline.isOver && time - this.#firstFaultAt > this.#cluster.settings.timeout;
    if (isLong && this.#hasTriedAll) this.#cluster.warn(this.summary());
  }

  #onTimer(): void {
    const [latest, { deadline, pollLimit, mayRetry }] = [this.#latest, this.#options];
    const isOver = deadline.timeLeft <= 0;
    if (latest) {
      const waited = monotonic() - (latest.startedAt ?? monotonic());
      const patience = pollLimit ? this.#patienceForPoll(latest, waited) : this.#patienceForCall(latest, waited);
      if (patience > 0 && !isOver) {
        this.#schedule(patience);
        return;
      }
      // A short last attempt is no sign of a silent endpoint.
      if (!isOver || !this.#faults.has(latest.endpoint)) {
        this.#record(latest.endpoint, silence(latest.endpoint, waited || this.#hedge));
        this.#cluster.transport.discardIdle("call");
      }
      this.#hedge *= 2;
      this.#isWaiting = false;
      // Only the oldest poll stays open, in case all responses are slow.
      if (pollLimit && this.#open.size > 1 && this.#open.delete(latest)) latest.abort();
    }
    if (!isOver && mayRetry?.(this.unsettled) !== false) {
      this.#send();
      return;
    }
    this.#cluster.preferred = this.#cluster.after(this.#previous);
    if (isOver || this.#open.size === 0) this.#finish({ failure: this.summary() });
    else this.#schedule(Number.POSITIVE_INFINITY);
  }

  /** Returns how much longer to wait. A node that answers other calls is only busy, and a retry would add to its load. */
  #patienceForCall({ endpoint }: Attempt<T>, waited: number): number {
    return waited < this.#hedgeMax ? this.#hedge - (monotonic() - endpoint.answeredAt) : 0;
  }

  /** Returns how much longer to wait. A poll has no response while it waits, so a new one needs another sign of life. */
  #patienceForPoll({ endpoint, startedAt }: Attempt<T>, waited: number): number {
    if (!startedAt) return HEDGE_MIN; // Another poll would only lengthen the queue.
    const left = this.#limit + HEDGE_MIN - waited;
    if (this.#isWaiting || endpoint.answeredAt >= startedAt || this.#cluster.endpoints.length === 1) return left;
    if (this.#isProbed) return 0;
    this.#isProbed = true;
    this.#cluster.survey.ask(endpoint);
    return Math.min(Math.max(this.#hedge, HEDGE_MIN), left);
  }

  #schedule(delay: number): void {
    this.#cancelTimer();
    this.#cancelTimer = this.#options.deadline.after(delay, () => this.#onTimer());
  }

  #finishSoon(outcome: Result<T>): void {
    const wait = this.#open.size > 0 && this.#options.lateResponseWait?.();
    if (!wait) {
      this.#finish(outcome);
      return;
    }
    this.#latest = undefined;
    this.#cancelTimer();
    this.#cancelTimer = this.#options.deadline.after(wait, () => this.#finish(outcome));
  }

  #finish(outcome: Result<T>): void {
    this.#cancelTimer();
    this.#stopListening();
    this.#resolve?.(outcome);
    this.#resolve = undefined;
    this.#abortAttempts();
  }

  #abortAttempts(): void {
    for (const attempt of this.#open) attempt.abort();
    this.#open.clear();
  }
}
