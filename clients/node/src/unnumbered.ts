import { monotonic, sleep } from "./clock.js";
import type { Deadline } from "./deadline.js";
import { UnavailableError } from "./errors.js";
import type { Grant } from "./grant.js";
import type { StoreCalls } from "./store.js";
import { decodeInteger, isFault } from "./wire.js";

type MayRetry = (unsettled: number) => boolean;

/**
 * Admits one write of a token at a time, because concurrent ones would refuse each other.
 *
 * @internal
 */
export interface WriteQueue {
  /** The end of the last write. It never rejects. */
  ended?: Promise<void>;
  revision: number;
  /** When the last fault has ended a write. */
  failedAt: number;
}

/**
 * Sends the writes of one handle that have no sequence number.
 *
 * Such a write is conditional: it carries the newest revision of its resource that the handle has seen, and the store
 * refuses it if one of its keys may have changed since. Only a call that is still running sends its write again, with
 * the refusal's revision. So a write that was given up never undoes a later one.
 *
 * @internal
 */
export class UnnumberedWriter {
  readonly #calls: StoreCalls;
  readonly #deadline: (timeout: number) => Deadline;
  #revision = 0;

  constructor(calls: StoreCalls, deadline: (timeout: number) => Deadline) {
    this.#calls = calls;
    this.#deadline = deadline;
  }

  /** Records a revision of the handle's resource, or the version of one of its keys. */
  observe(revision: number): void {
    this.#revision = Math.max(this.#revision, revision);
  }

  /** `mayRetry` gets the number of attempts that may have had an effect. */
  async send(grant: Grant, message: () => object, mayRetry?: MayRetry) {
    const [calledAt, name, { queues }] = [monotonic(), `${grant.token} ${grant.fenced_as}`, this.#calls];
    const queue = queues.get(name) ?? { revision: 0, failedAt: Number.NEGATIVE_INFINITY };
    queues.set(name, queue);
    let endTurn = () => {};
    const [earlier, ended] = [
      queue.ended,
      new Promise<void>((resolve) => {
        endTurn = resolve;
      }),
    ];
    queue.ended = ended;
    try {
      // The pause lets the client notice a closed connection, because the write may not be retried.
      await Promise.all([earlier, sleep(0)]);
      this.observe(queue.revision);
      // The wait for the turn counts only in an outage, so that a long queue is no error.
      const timeout = this.#calls.stores.settings.timeout - (queue.failedAt > calledAt ? monotonic() - calledAt : 0);
      if (!this.#calls.isEnough(timeout)) throw notSent();
      const result = await this.#sendWithin(this.#deadline(timeout), message, mayRetry);
      if (result.outcome.failure && isFault(result.outcome.failure)) queue.failedAt = monotonic();
      return result;
    } catch (error) {
      if (error instanceof UnavailableError) queue.failedAt = monotonic();
      throw error;
    } finally {
      queue.revision = this.#revision;
      if (queue.ended === ended) queues.delete(name);
      endTurn();
    }
  }

  /** Sends the write again after each CONCURRENT_WRITE, until the timeout has passed. */
  async #sendWithin(deadline: Deadline, message: () => object, mayRetry?: MayRetry) {
    for (let unsettled = 0; ; ) {
      const unchangedSince = this.#revision;
      const request = () => ({ ...message(), unchangedSince });
      const { outcome, ...call } = await this.#calls.send<{ revision?: string }>("Write", request, deadline, mayRetry);
      unsettled += call.unsettled;
      if (!outcome.failure) {
        this.observe(decodeInteger("the version", outcome.response.revision));
      } else if (
        outcome.failure.reason === "CONCURRENT_WRITE" &&
        this.#calls.isEnough(deadline.timeLeft) &&
        mayRetry?.(unsettled) !== false
      ) {
        this.observe(decodeInteger("the revision", outcome.failure.metadata?.revision));
        continue;
      }
      return { outcome, unsettled };
    }
  }
}

export const notSent = () =>
  new UnavailableError("UNREACHABLE", "the write was not sent, because an earlier one got no definite answer");
