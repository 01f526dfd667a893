import { Call, type CallOptions, Cluster } from "./call.js";
import { HOUR } from "./checks.js";
import { monotonic, Pauses, TICK, within } from "./clock.js";
import type { Settings } from "./config.js";
import { Limiter } from "./limiter.js";
import type { Endpoint, Outcome } from "./transport.js";
import { CLOSED, type Failure, LEASE_SERVICE, notApplied, type RenewResponse, toError } from "./wire.js";

const STATUS = "/leasehold.lease.v1.ClusterService/Status";
const SURVEY_INTERVAL = 60_000;
/** Thousands of leases can be lost at once, and the retries of their Cancels must not use all CPU time. */
const CANCELS_MAX = 128;
/** A Cancel outlasts an outage, because lease time stands still without a leader, and so the claim does not expire. */
const CANCEL_RETRY_MAX = 24 * HOUR;

interface Status {
  clusterId?: string;
  role?: string;
}

type ReadOptions = { timeout?: number; previous?: Endpoint; signal?: AbortSignal };

/** Waits for a Cancel. `hadEnded` says that the claim had definitely ended before. */
export type Cancellation = (timeout: number) => Promise<{ failure?: Failure; hadEnded?: boolean }>;

/** The state that all leases and calls of one client share. */
export class Context {
  readonly cluster: Cluster;
  readonly pauses = new Pauses();
  readonly counters = { grants: 0, losses: 0, failedRenewals: 0, waitTime: 0 };
  /** The pending Cancels of each resource. */
  readonly cancellations = new Map<string, Set<Cancellation>>();
  isClosed = false;

  readonly #calls = new Set<{ abort(): void }>();
  readonly #cancelLimiter = new Limiter(CANCELS_MAX);
  #surveyedAt = Number.NEGATIVE_INFINITY;
  #survey?: Promise<unknown>;

  constructor(readonly settings: Settings) {
    this.cluster = new Cluster(settings, "endpoints");
    this.cluster.transport.clusterId = settings.clusterId;
  }

  checkOpen(): void {
    if (this.isClosed) throw toError(CLOSED);
  }

  /** Returns a call of the lease service, which is not started yet. Closing the client aborts it. */
  call<T>(method: string, options: Omit<CallOptions<T>, "path">): Call<T> {
    this.checkOpen();
    const call = new Call(this.cluster, { path: method === STATUS ? method : LEASE_SERVICE + method, ...options });
    this.#calls.add(call);
    void call.outcome.then(() => this.#calls.delete(call));
    return call;
  }

  async read<T>(
    method: string,
    message: object,
    { timeout = this.settings.timeout, previous, signal }: ReadOptions = {},
  ) {
    await this.findCluster(monotonic() + timeout, signal);
    return this.call<T>(method, { deadline: monotonic() + timeout, previous, message: () => message }).run(signal);
  }

  /** The first id is final, because leases of two clusters do not exclude each other. */
  async findCluster(deadline: number, signal?: AbortSignal): Promise<void> {
    const { transport } = this.cluster;
    if (transport.clusterId) return;
    const { response } = await this.call(STATUS, { deadline, message: () => ({}), validate }).run(signal);
    transport.clusterId ||= response.clusterId ?? "";
  }

  /**
   * Asks each endpoint for its role, at most once a minute. Calls then prefer the leader, because a forwarded call takes
   * a quarter longer.
   *
   * This also opens the connections for renewals before the work starts. A node closes a connection whose handshake is
   * slow, as it is between long synchronous steps. So the acquire waits briefly for the first responses.
   */
  async survey(): Promise<void> {
    const { cluster } = this;
    const isConnected = cluster.transport.isConnected("renewal", cluster.preferred);
    if (!isConnected || monotonic() - this.#surveyedAt >= SURVEY_INTERVAL) {
      this.#surveyedAt = monotonic();
      const request = { path: STATUS, lane: "renewal", message: () => ({}), isBackground: true } as const;
      const asked = cluster.endpoints.map(async (endpoint) => {
        const status = await cluster.transport.post<Status>(endpoint, request, 1000).outcome;
        const { role, clusterId } = status.failure ? ({} as Status) : status.response;
        if (role === "NODE_ROLE_LEADER" && clusterId === cluster.transport.clusterId) cluster.preferred = endpoint;
      });
      if (!isConnected) this.#survey = within(TICK, Promise.all(asked));
    }
    await this.#survey;
  }

  /** Ends a claim in the background. */
  cancel(resource: string, request: { requestId: string; workStopped: boolean; isAbandoned?: boolean }) {
    const deadline = monotonic() + CANCEL_RETRY_MAX;
    const pending = this.cancellations.get(resource) ?? new Set();
    const options = { deadline, path: `${LEASE_SERVICE}Cancel`, message: () => request, isBackground: true };
    const call = new Call<{ wasLive?: boolean }>(this.cluster, options);
    const result = call.outcome.then(async (outcome) => {
      const { failure } = outcome;
      const wasGone = !failure && !outcome.response.wasLive;
      // An earlier attempt without a response may have ended the claim.
      const hadEnded = wasGone && (call.unsettled === 1 || (await this.#wasEndedByOthers(request.requestId)));
      if (failure && failure !== CLOSED) {
        this.settings.logger.warn(`a claim on ${resource} remains until it expires: ${failure.message}`);
      }
      if (pending.delete(cancellation) && pending.size === 0) this.cancellations.delete(resource);
      return { failure, hadEnded };
    });
    const cancellation: Cancellation = async (timeout) =>
      (await within(timeout, result)) ?? { failure: call.summary() };
    this.cancellations.set(resource, pending.add(cancellation));
    this.#cancelLimiter.submit(() => call.start());
    // The process stays alive for the first attempts, even if nobody waits for them.
    void cancellation(this.settings.timeout);
    return cancellation;
  }

  close(): void {
    this.isClosed = true;
    for (const call of this.#calls) call.abort();
  }

  /** Only the refusal of a renewal says why a claim has ended. */
  async #wasEndedByOthers(requestId: string): Promise<boolean> {
    const outcome = await new Call<RenewResponse>(this.cluster, {
      path: `${LEASE_SERVICE}Renew`,
      deadline: monotonic() + this.settings.timeout,
      message: () => ({ requestIds: [requestId] }),
    }).start();
    const why = !outcome.failure && outcome.response.results?.[0]?.refused?.metadata?.why;
    return why === "forced" || why === "released";
  }
}

function validate(outcome: Outcome<Status>): Failure | undefined {
  const { address } = outcome.endpoint;
  if (outcome.failure) {
    // The node's message asks for "inspect" on all resources, but any permission is enough.
    const { reason, metadata } = outcome.failure;
    const message = `${metadata?.principal} has no permissions; the access file of ${address} must give it one`;
    return reason === "NOT_ALLOWED" ? { ...outcome.failure, message } : undefined;
  }
  const { role, clusterId } = outcome.response;
  if (role === "NODE_ROLE_REMOVED") return notApplied("fault", "NODE_REMOVED", `${address} has left its cluster`);
  if (clusterId) return undefined;
  return notApplied(
    "fault",
    "NO_LEADER",
    `${address} does not belong to a cluster yet; run \`leasehold cluster init\``,
  );
}
