import { inBackground } from "./background.js";
import { Cancellation, type CancelRequest, type CancelResult, type CancelTarget } from "./cancellation.js";
import { monotonic } from "./clock.js";
import type { Cluster } from "./cluster.js";
import { BATCH_ITEMS_MAX } from "./coalescer.js";
import { Limiter } from "./limiter.js";
import { quoteName } from "./text.js";
import { CLOSED, SWITCHED } from "./wire.js";

/** One Batch. Thousands of leases can be lost at once, and the retries of their Cancels must not use all CPU time. */
const CANCELS_MAX = BATCH_ITEMS_MAX;
/** Above this number, the oldest block is forgotten. */
const BLOCKS_MAX = 10_000;
/** The cluster's clock can be slower than the client's. */
const CLOCK_MARGIN = 1.1;

/** An ended claim of this client that can still block its resource. The times are by the monotonic clock. */
export interface Block {
  clusterId: string;
  /** The claim can be live until then, because it was not cancelled. */
  liveUntil: number;
  /** Its lock-delay has passed by then. */
  until: number;
}

/** Exists while a resource has a pending Cancel or a running acquire. */
interface Activity {
  pending: Set<Cancellation>;
  ended: number;
  watchers: number;
}

/** The claims that this client no longer uses, but that can still block a resource. They must not read as "held". */
export class Leftovers {
  readonly #cluster: Cluster;
  readonly #activities = new Map<string, Activity>();
  /** Oldest first. */
  readonly #blocks = new Map<string, Block>();
  readonly #limiter = new Limiter(CANCELS_MAX);
  readonly #stop = new AbortController();

  constructor(cluster: Cluster) {
    this.#cluster = cluster;
  }

  /** Ends a claim in the background. */
  cancel(target: CancelTarget, request: CancelRequest): Cancellation {
    return inBackground(() => {
      const cancellation = new Cancellation(this.#cluster, target, request, this.#limiter, this.#stop.signal);
      const activity = this.#activityOf(target.resource);
      activity.pending.add(cancellation);
      void cancellation.done.then((result) => {
        this.#onResult(cancellation, result);
        activity.pending.delete(cancellation);
        activity.ended++;
        this.#prune(target.resource, activity);
      });
      return cancellation;
    });
  }

  /** Returns the pending Cancels of one resource, or of all. */
  pending(resource?: string): Cancellation[] {
    const activities = resource ? [this.#activities.get(resource)] : [...this.#activities.values()];
    return activities.flatMap((activity) => [...(activity?.pending ?? [])]);
  }

  /** Returns a function that must be called once. It says whether a Cancel for the resource was pending meanwhile. */
  watch(resource: string): () => boolean {
    const activity = this.#activityOf(resource);
    const { ended } = activity;
    activity.watchers++;
    return () => {
      activity.watchers--;
      this.#prune(resource, activity);
      return activity.pending.size > 0 || activity.ended > ended;
    };
  }

  /** Returns the number of watches on a resource, which is that of its running Acquire calls. */
  watchers(resource: string): number {
    return this.#activities.get(resource)?.watchers ?? 0;
  }

  /** Records that the lock-delay of a claim may apply. A claim that may still be live first runs out its ttl. */
  addBlock({ resource, clusterId, ttl, lockDelay }: CancelTarget, mayBeLive: boolean): void {
    if (!mayBeLive && lockDelay === 0) return;
    const [time, earlier] = [monotonic(), this.blockOf(resource)];
    const liveUntil = time + (mayBeLive ? ttl * CLOCK_MARGIN : 0);
    this.#blocks.delete(resource);
    this.#blocks.set(resource, {
      clusterId,
      liveUntil: Math.max(liveUntil, earlier?.liveUntil ?? 0),
      until: Math.max(liveUntil + lockDelay * CLOCK_MARGIN, earlier?.until ?? 0),
    });
    for (const [oldest, { until }] of this.#blocks) {
      if (until > time && this.#blocks.size <= BLOCKS_MAX) break;
      this.#blocks.delete(oldest);
    }
  }

  blockOf(resource: string): Block | undefined {
    const block = this.#blocks.get(resource);
    return block && block.until > monotonic() && block.clusterId === this.#cluster.identity.id ? block : undefined;
  }

  /** Records that the resource has a later holder. */
  supersede(resource: string, token = 0): void {
    this.#blocks.delete(resource);
    for (const it of this.pending(resource)) it.isSuperseded ||= (it.target.token ?? token) < token;
  }

  /** Gives up all Cancels. */
  stop(): void {
    this.#stop.abort();
  }

  #onResult({ target, isSuperseded }: Cancellation, { failure, hadEnded, hasSkippedDelay }: CancelResult): void {
    if (failure === CLOSED || failure === SWITCHED) return;
    const { logger } = this.#cluster.settings;
    if (failure) logger.warn(`a claim on ${quoteName(target.resource)} remains until it expires: ${failure.message}`);
    const isIntended = target.isVoluntary && !hadEnded && !failure;
    if (!hasSkippedDelay && !isIntended && !isSuperseded) this.addBlock(target, !!failure);
  }

  #activityOf(resource: string): Activity {
    const activity = this.#activities.get(resource) ?? { pending: new Set(), ended: 0, watchers: 0 };
    this.#activities.set(resource, activity);
    return activity;
  }

  #prune(resource: string, { pending, watchers }: Activity): void {
    if (pending.size === 0 && watchers === 0) this.#activities.delete(resource);
  }
}
