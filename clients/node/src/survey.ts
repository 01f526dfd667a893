import { isIP } from "node:net";
import { inBackground } from "./background.js";
import { monotonic, TICK } from "./clock.js";
import type { Cluster } from "./cluster.js";
import type { Deadline } from "./deadline.js";
import type { Endpoint } from "./endpoint.js";
import { STORES } from "./service.js";
import { quoteName } from "./text.js";
import type { Outcome } from "./transport.js";
import { CLOSED, type Failure, notApplied } from "./wire.js";

const INTERVAL_MIN = 500;
export const INTERVAL_MAX = 60_000;
/** How often a leader hint can make the client ask an endpoint that has failed. */
const HINT_INTERVAL = 5000;
/** After this time without a response, an endpoint counts as silent, and can be asked again. */
export const SILENCE = 1000;

type Status = { clusterId?: string; databaseId?: string; nodeId?: string; role?: string; members?: object[] };

/** The latest knowledge about an endpoint, or about a name without addresses. */
export interface Report {
  readonly address: string;
  /** The id of its cluster or database. Without it, there is a failure. */
  id?: string;
  failure?: Failure;
  members?: number;
  /** It has not responded yet, or has failed slowly. */
  isSilent?: boolean;
  /** It has refused the client's id, and has not reported its own yet. */
  isForeign?: boolean;
  /** When the request for this report was sent, by the monotonic clock. */
  askedAt: number;
  /** When the oldest request without a response was sent. */
  openSince?: number;
  /** The last id that it has shared with the client. */
  sharedId?: string;
}

const unanswered = (address: string, message: string): Report => ({
  address,
  askedAt: Number.NEGATIVE_INFINITY,
  isSilent: true,
  failure: notApplied("fault", "UNREACHABLE", message),
});

/** Asks all endpoints for their id, in the background. Calls then prefer the leader, because it need not forward them. */
export class Survey {
  /** When the first id has arrived, plus its round trip. */
  firstIdAt?: number;

  readonly #cluster: Cluster;
  readonly #reports = new WeakMap<Endpoint, Report>();
  /** The open requests. */
  readonly #open = new Set<{ endpoint: Endpoint; sentAt: number; abort(): void }>();
  readonly #listeners = new Set<() => void>();
  #startedAt = Number.NEGATIVE_INFINITY;
  #isStopped = false;

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  get reports(): Report[] {
    return this.#cluster.names.flatMap(({ address, endpoints, failure }) => {
      if (endpoints.length > 0) return endpoints.map((endpoint) => this.#reportOf(endpoint));
      const report = unanswered(address, `the DNS lookup of ${address} is still running`);
      return failure ? { ...report, failure, isSilent: false } : report;
    });
  }

  /** Whether no request and no first lookup is open. */
  get isComplete(): boolean {
    return this.#open.size === 0 && this.#cluster.names.every((name) => name.endpoints.length > 0 || name.failure);
  }

  /** Whether these are the only IPv4 and IPv6 address of a name, such as `localhost`. Often only one of them works. */
  isOneHost(...reports: Report[]): boolean {
    return this.#cluster.names.some(
      ({ endpoints }) =>
        endpoints.length === 2 &&
        isIP(endpoints[0].ip) !== isIP(endpoints[1].ip) &&
        endpoints.every((endpoint) => reports.some(({ address }) => address === endpoint.address)),
    );
  }

  /** Starts a round, unless the last one is more recent than the interval. */
  start(interval = INTERVAL_MIN): void {
    if (monotonic() - this.#startedAt < interval) return;
    [this.#startedAt, this.#isStopped] = [monotonic(), false];
    for (const name of this.#cluster.names) this.#cluster.lookUp(name);
    for (const endpoint of this.#cluster.endpoints) this.ask(endpoint);
  }

  stop(): void {
    [this.#startedAt, this.#isStopped] = [Number.NEGATIVE_INFINITY, true];
    for (const request of this.#open) request.abort();
  }

  /** Asks one endpoint, unless a recent request to it is open. */
  ask(endpoint: Endpoint): void {
    const [sentAt, { service, settings, transport }] = [monotonic(), this.#cluster];
    if ([...this.#open].some((it) => it.endpoint === endpoint && sentAt - it.sentAt < SILENCE)) return;
    inBackground(() => {
      // The first call reuses the connection of the first request. A later request must not take it away.
      const lane = this.#reportOf(endpoint).id ? "renewal" : "call";
      const status = { ...service.status, lane, isBackground: true } as const;
      const attempt = transport.post<Status>(endpoint, status, settings.timeout);
      const request = { endpoint, sentAt, abort: attempt.abort };
      this.#open.add(request);
      this.#reportOf(endpoint).openSince ??= sentAt;
      void attempt.outcome.then((outcome) => {
        this.#open.delete(request);
        this.#reportOf(endpoint).openSince = undefined;
        if (outcome.failure !== CLOSED) this.#record(outcome, sentAt);
      });
    });
  }

  /**
   * Prefers the leader that a follower has named. An endpoint that has failed must first answer the survey again, because
   * a leader that only this client cannot reach would delay each call.
   */
  followHint(leaderId: string): void {
    const { endpoints } = this.#cluster;
    const leader = endpoints.find((it) => it.nodeId === leaderId);
    if (leader) this.#cluster.preferred = leader;
    if (leader || this.#isStopped) return;
    for (const endpoint of endpoints) {
      const { askedAt, openSince } = this.#reportOf(endpoint);
      if (!endpoint.nodeId && !openSince && monotonic() - askedAt >= HINT_INTERVAL) this.ask(endpoint);
    }
  }

  /** Records that the endpoint has refused the client's id. */
  suspect(endpoint: Endpoint): void {
    const [report, { identity }] = [this.#reportOf(endpoint), this.#cluster];
    const isNews = !report.isForeign && (!report.id || report.id === identity.id);
    if (isNews) {
      const sharedId = report.id ?? report.sharedId;
      Object.assign(report, { id: undefined, isForeign: true, askedAt: monotonic(), sharedId });
    }
    this.start(isNews ? 0 : INTERVAL_MIN);
  }

  onLookup(newEndpoints: Endpoint[]): void {
    if (!this.#isStopped) for (const endpoint of newEndpoints) this.ask(endpoint);
    this.#notify();
  }

  /** Waits until a report changes, or for a short time. */
  async changed(deadline: Deadline): Promise<void> {
    let listener = () => {};
    const change = new Promise<void>((resolve) => {
      listener = resolve;
    });
    this.#listeners.add(listener);
    await deadline.wait(change, TICK / 2);
    this.#listeners.delete(listener);
  }

  #reportOf(endpoint: Endpoint): Report {
    const { address } = endpoint;
    const report = this.#reports.get(endpoint) ?? unanswered(address, `no response from ${address}`);
    this.#reports.set(endpoint, report);
    return report;
  }

  #record(outcome: Outcome<Status>, askedAt: number): void {
    const [cluster, { endpoint }, took] = [this.#cluster, outcome, monotonic() - askedAt];
    const { clusterId, databaseId = "0", nodeId, role, members } = outcome.failure ? ({} as Status) : outcome.response;
    const [report, failure] = [this.#reportOf(endpoint), this.#failureOf(outcome)];
    const id = failure ? undefined : cluster.service === STORES ? databaseId : clusterId;
    if (askedAt >= report.askedAt || (report.isForeign && id && id !== cluster.identity.id)) {
      const isSilent = !!failure && took >= SILENCE;
      if (report.id === cluster.identity.id) report.sharedId = report.id;
      Object.assign(report, { id, failure, members: members?.length, isSilent, isForeign: false, askedAt });
      endpoint.nodeId = id && took < SILENCE ? nodeId : undefined;
    }
    if (id) this.firstIdAt ??= monotonic() + Math.min(took, cluster.settings.timeout / 4);
    if (id && id === (cluster.identity.id || id)) {
      if (!cluster.preferred || (role === "NODE_ROLE_LEADER" && took < SILENCE)) cluster.preferred = endpoint;
    }
    this.#notify();
  }

  #failureOf(outcome: Outcome<Status>): Failure | undefined {
    const { address } = outcome.endpoint;
    if (outcome.failure) {
      // The server's message asks for "inspect" on all resources, but any permission is enough.
      const { reason, metadata } = outcome.failure;
      const message = `${quoteName(metadata?.principal ?? "the client")} has no permissions; the access file of ${address} must give it one`;
      return reason === "NOT_ALLOWED" ? { ...outcome.failure, message } : outcome.failure;
    }
    const { role, clusterId } = outcome.response;
    if (role === "NODE_ROLE_REMOVED") return notApplied("fault", "NODE_REMOVED", `${address} has left its cluster`);
    if (clusterId || this.#cluster.service === STORES) return undefined;
    const message = `${address} does not belong to a cluster yet; run \`leasehold cluster init\``;
    return notApplied("fault", "NO_LEADER", message);
  }

  #notify(): void {
    this.#cluster.identity.followRestore();
    for (const listener of this.#listeners) listener();
  }
}
