import { monotonic } from "./clock.js";
import type { Cluster } from "./cluster.js";
import type { Deadline } from "./deadline.js";
import { NODES, STORES } from "./service.js";
import { type Report, SILENCE } from "./survey.js";
import { CLOSED, type Failure, isFault, notApplied } from "./wire.js";

/** When most endpoints have responded, a new client waits this long for the others. */
const STRAGGLER_WAIT = 200;

export interface Purpose {
  /** A new claim needs all endpoints to agree. Other calls need only one endpoint that may be in the client's cluster. */
  isClaim?: boolean;
  /** For a waiter or an observer, a conflict is an outage once the client has confirmed its cluster. */
  waits?: boolean;
}

/**
 * Decides which cluster a client uses, because the leases of two clusters do not exclude each other.
 *
 * - The id comes from the config, or else from the endpoints. Each address of a name is an endpoint.
 * - Endpoints with different ids are a conflict. It stops new claims, but never renewals or Cancels.
 * - The client switches to a restored cluster only if no id is configured, no lease is valid, and every endpoint
 *   reports the new id. A silent endpoint could still belong to the old cluster.
 *
 * For stores, the id is that of their database.
 */
export class Identity {
  /** Empty until the first call is ready, unless it is configured. */
  id: string;
  hasValidLease = () => false;

  readonly #cluster: Cluster;
  readonly #isPinned: boolean;
  #isConfirmed = false;
  #switch = new AbortController();

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
    this.id = cluster.service === NODES ? cluster.settings.clusterId : "";
    this.#isPinned = !!this.id;
  }

  /** Aborts when the client leaves the current id. */
  get switched(): AbortSignal {
    return this.#switch.signal;
  }

  /** Waits until a call may use {@link id}. Otherwise it returns why not. */
  async ready(deadline: Deadline, purpose: Purpose = {}): Promise<Failure | undefined> {
    const { survey, settings } = this.#cluster;
    for (const began = monotonic(); !deadline.isAborted; await survey.changed(deadline)) {
      const waited = monotonic() - began;
      if (this.#isConfirmed && !this.#conflict()) return undefined;
      // A complete round is judged before the next one starts.
      if (waited < 1 || !survey.isComplete) survey.start();
      this.followRestore();
      const conflict = this.#conflict();
      const failure = conflict ? this.#judge(conflict, purpose) : this.#confirm();
      if (!failure) return undefined;
      const patience = conflict ? SILENCE : settings.timeout;
      if (!isFault(failure) && (survey.isComplete || waited >= patience)) return failure;
      if (purpose.waits && (waited > settings.timeout || (conflict && deadline.isOver))) this.#cluster.warn(failure);
      if (deadline.timeLeft <= 0) return failure;
      survey.start();
    }
    return CLOSED;
  }

  /** Switches to a new id, if the reports allow it. */
  followRestore(): void {
    const { survey, service, settings } = this.#cluster;
    if (!this.#isConfirmed || this.#isPinned) return;
    const [{ reports }, time] = [survey, monotonic()];
    const isFresh = ({ askedAt }: Report) => time - askedAt < settings.timeout + SILENCE;
    const id = reports.find((it) => it.id && it.id !== this.id)?.id;
    const agreeing = reports.filter((it) => it.id === id && isFresh(it));
    // A store whose own database was replaced shows a restore, even while other stores are down.
    const ignoresDown = service === STORES && agreeing.some((it) => it.sharedId === this.id);
    const isDown = (it: Report) => (it.openSince ? time - it.openSince >= SILENCE : !it.id && !it.isForeign);
    const isExcused = (it: Report) =>
      isDown(it) && (ignoresDown || agreeing.some((other) => survey.isOneHost(it, other)));
    if (!id || !reports.every((it) => agreeing.includes(it) || isExcused(it))) return;
    if (this.hasValidLease()) return;
    const [old, ended] = [this.id, this.#switch];
    [this.id, this.#switch] = [id, new AbortController()];
    for (const report of reports) if (report.id !== id) [report.id, report.isForeign] = [undefined, false];
    ended.abort();
    const news = `all endpoints belong to a new ${service.group}, so the client switches to it`;
    settings.logger.warn(`${news} old=${old} new=${id}`);
  }

  #conflict(): Failure | undefined {
    const { survey, service } = this.#cluster;
    const { reports } = survey;
    const expected = this.id || reports.find((it) => it.id)?.id;
    const other = reports.find((it) => it.isForeign || (it.id && it.id !== expected));
    if (!other || !expected) return undefined;
    const { address, id: found = "" } = other;
    const problem = `${address} belongs to ${found ? `${service.group} ${found}` : `another ${service.group}`}`;
    const advice = this.#isPinned ? `${service.advice}, and that the configured cluster id is right` : service.advice;
    const failure = notApplied("refusal", service.conflict, `${problem}, not to ${expected}; ${advice}`);
    return { ...failure, metadata: { address, found, expected } };
  }

  /** Returns what a conflict means for a call. */
  #judge(conflict: Failure, { isClaim, waits }: Purpose): Failure | undefined {
    if (!this.#isConfirmed) return conflict;
    const { reports } = this.#cluster.survey;
    if (!isClaim && reports.some((it) => !it.isForeign && (it.id ?? this.id) === this.id)) return undefined;
    if (this.#cluster.service === STORES && new Set(reports.flatMap((it) => it.id ?? [])).size < 2) {
      return notApplied("fault", "UNREACHABLE", "a store has a new database, and not all stores have confirmed it");
    }
    return waits ? { ...conflict, kind: "fault" } : conflict;
  }

  /** Chooses the id of a new client. The reports have no conflict. */
  #confirm(): Failure | undefined {
    if (this.#isConfirmed) return undefined;
    const { survey, service, settings } = this.#cluster;
    const { reports, firstIdAt = 0 } = survey;
    const failures = reports.flatMap((it) => it.failure ?? []);
    const causes = failures.map(({ message }) => `; ${message}`).join("");
    const id = reports.find((it) => it.id)?.id;
    if (!id) {
      // A node that looks for its leader has accepted the credentials.
      const isFinal = (it: Failure) => it.kind === "refusal" || !failures.some(({ reason }) => reason === "NO_LEADER");
      const { reason } = failures.find((it) => !it.mayBeApplied) ?? { reason: "UNREACHABLE" };
      const outage = notApplied("fault", reason, `no endpoint has reported its ${service.group}${causes}`);
      return failures.find((it) => !isFault(it) && isFinal(it)) ?? outage;
    }
    const [all, silent] = [reports.length, reports.filter((it) => it.isSilent).length];
    const members = Math.max(...reports.map((it) => it.members ?? 0));
    // Such a cluster may be a single node that was initialised by mistake.
    if (service === NODES && !this.#isPinned && silent * 2 > all && members * 2 < all) {
      const problem = `${silent} of ${all} endpoints do not respond, and cluster ${id} is too small to include them`;
      const advice = "if it is the right cluster, list only its nodes, or set LEASEHOLD_CLUSTER_ID";
      return notApplied("fault", "UNREACHABLE", `${problem}; ${advice}${causes}`);
    }
    const wait = (all - failures.length) * 2 > all ? STRAGGLER_WAIT : SILENCE;
    if (silent > 0 && monotonic() - firstIdAt < Math.min(wait, settings.timeout / 4)) {
      return notApplied("fault", "UNREACHABLE", `too few endpoints have reported the ${service.group} ${id}${causes}`);
    }
    [this.id, this.#isConfirmed] = [id, true];
    return undefined;
  }
}
