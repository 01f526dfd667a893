import { randomUUID } from "node:crypto";
import { Call, type CallOptions, callWhenReady, orThrow } from "./call.js";
import type { Cancellation, CancelRequest, CancelTarget } from "./cancellation.js";
import { Pauses } from "./clock.js";
import { Cluster } from "./cluster.js";
import type { Settings } from "./config.js";
import { Deadline } from "./deadline.js";
import type { Endpoint } from "./endpoint.js";
import { Leftovers } from "./leftovers.js";
import { NODES } from "./service.js";
import type { Request } from "./transport.js";
import { CLOSED, LEASE_SERVICE, toError } from "./wire.js";

type ReadOptions = { deadline?: Deadline; previous?: Endpoint; waits?: boolean; peek?: Request["peek"] };

/** The state that all leases and calls of one client share. */
export class Context {
  /** Lets the SQL fence tell apart the holders of a shared token. */
  readonly id = randomUUID();
  readonly cluster: Cluster;
  readonly leftovers: Leftovers;
  readonly pauses = new Pauses();
  readonly counters = { grants: 0, losses: 0, failedRenewals: 0, waitTime: 0 };
  readonly #closing = new AbortController();

  constructor(readonly settings: Settings) {
    this.cluster = new Cluster(settings, NODES);
    this.leftovers = new Leftovers(this.cluster);
  }

  get isClosed(): boolean {
    return this.#closing.signal.aborted;
  }

  /** Returns a deadline that also ends when the client is closed. */
  deadline(timeout = this.settings.timeout, signal?: AbortSignal): Deadline {
    return new Deadline(timeout, [signal, this.#closing.signal]);
  }

  /** Returns a call of the lease service, which is not started yet. */
  call<T>(method: string, options: Omit<CallOptions<T>, "path">): Call<T> {
    return new Call(this.cluster, { path: LEASE_SERVICE + method, ...options });
  }

  async read<T>(
    method: string,
    message: object,
    { deadline = this.deadline(), previous, waits, peek }: ReadOptions = {},
  ) {
    const options = { path: LEASE_SERVICE + method, deadline, previous, peek, message: () => message };
    const { outcome } = await callWhenReady<T>(this.cluster, options, { waits });
    deadline.throwIfAborted();
    return orThrow(outcome);
  }

  /** Ends a claim in the background. */
  cancel(target: CancelTarget, request: CancelRequest): Cancellation {
    const cancellation = this.leftovers.cancel(target, request);
    // The process stays alive for the first attempts, even if nobody waits for them.
    if (!this.isClosed) void cancellation.wait(this.deadline());
    return cancellation;
  }

  /** Ends the acquires, the reads and the observers. */
  close(): void {
    this.#closing.abort(toError(CLOSED));
  }
}
