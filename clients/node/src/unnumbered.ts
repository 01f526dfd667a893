import { monotonic, sleep } from "./clock.js";
import { UnavailableError } from "./errors.js";
import type { StoreCalls } from "./store.js";
import { decodeInteger, isFault } from "./wire.js";

type MayRetry = (unsettled: number) => boolean;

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
  #revision = 0;
  /** The end of the last write. Each write waits for it, because concurrent ones would refuse each other. */
  #ended?: Promise<unknown>;
  /** When the last fault has ended a write. */
  #failedAt = Number.NEGATIVE_INFINITY;

  constructor(calls: StoreCalls) {
    this.#calls = calls;
  }

  /** Records a revision of the handle's resource, or the version of one of its keys. */
  observe(revision: number): void {
    this.#revision = Math.max(this.#revision, revision);
  }

  /** `mayRetry` gets the number of attempts that may have had an effect. */
  send(message: () => object, mayRetry?: MayRetry) {
    const calledAt = monotonic();
    // The pause lets the client notice a closed connection, because the write may not be retried.
    const result = Promise.all([this.#ended, sleep(0)]).then(async () => {
      // The wait for the turn counts only in an outage, so that a long queue is no error.
      const timeout = this.#calls.stores.settings.timeout - (this.#failedAt > calledAt ? monotonic() - calledAt : 0);
      if (!this.#isEnough(timeout)) {
        throw new UnavailableError(
          "UNREACHABLE",
          "the write was not sent, because an earlier one got no definite answer",
        );
      }
      try {
        return await this.#sendWithin(timeout, message, mayRetry);
      } catch (error) {
        if (error instanceof UnavailableError) this.#failedAt = monotonic();
        throw error;
      }
    });
    this.#ended = result.then(
      () => {},
      () => {}, // The caller gets the error from `result`.
    );
    return result;
  }

  /** Sends the write again after each CONCURRENT_WRITE, until the timeout has passed. */
  async #sendWithin(timeout: number, message: () => object, mayRetry?: MayRetry) {
    for (let [timeLeft, unsettled] = [timeout, 0]; ; ) {
      const unchangedSince = this.#revision;
      const request = () => ({ ...message(), unchangedSince });
      const { outcome, ...call } = await this.#calls.send<{ revision?: string }>("Write", request, mayRetry, timeLeft);
      [timeLeft, unsettled] = [call.timeLeft, unsettled + call.unsettled];
      if (!outcome.failure) {
        this.observe(decodeInteger("the version", outcome.response.revision));
      } else if (isFault(outcome.failure)) {
        this.#failedAt = monotonic();
      } else if (
        outcome.failure.reason === "CONCURRENT_WRITE" &&
        this.#isEnough(timeLeft) &&
        mayRetry?.(unsettled) !== false
      ) {
        this.observe(decodeInteger("the revision", outcome.failure.metadata?.revision));
        continue;
      }
      return { outcome, unsettled };
    }
  }

  /** No write is sent in the last tenth, because a timeout would make its outcome unknown. */
  #isEnough(timeLeft: number): boolean {
    return timeLeft > this.#calls.stores.settings.timeout / 10;
  }
}
