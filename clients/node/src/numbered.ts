import { inBackground } from "./background.js";
import { monotonic, soon } from "./clock.js";
import { Deadline } from "./deadline.js";
import type { Lease } from "./lease.js";
import type { StoreCalls } from "./store.js";
import { notSent } from "./unnumbered.js";
import { isFault } from "./wire.js";
import { sendWrites, type WriteResult } from "./write-batch.js";

// The store's limits for one WriteBatch.
const WRITES_MAX = 256;
const MUTATIONS_MAX = 1000;
/** A quarter of the store's limit, because all writes of a batch share one timeout. A larger write is sent alone. */
const BYTES_MAX = 1 << 20;

/** A mutation in the JSON of the store. */
export type WireMutation = { [op in "put" | "append" | "delete"]?: { key: string; value?: string } } & {
  expectedVersion?: number | undefined;
};

interface Write {
  calls: StoreCalls;
  sequence: number;
  mutations: WireMutation[];
  calledAt: number;
  /** Set when a batch has taken the write. */
  result?: () => Promise<WriteResult>;
}

/** Returns an upper bound of the keys and values in JSON. */
function bytesOf({ mutations }: Write): number {
  const operations = mutations.map((it) => it.put ?? it.append ?? it.delete);
  return operations.reduce((sum, it) => sum + 3 * (it?.key.length ?? 0) + (it?.value?.length ?? 0), 0);
}

const writers = new WeakMap<Lease, NumberedWriter>();

/**
 * Numbers the writes of one lease, and sends all that are waiting as one batch. The next batch starts only after the
 * current one has ended. So a retry is never overtaken by a later write, unless both are in the same batch.
 *
 * @internal
 */
export class NumberedWriter {
  readonly #lease: Lease;
  readonly #waiting: Write[] = [];
  #sequence = 0;
  /** When the last fault has ended a write. */
  #failedAt = Number.NEGATIVE_INFINITY;
  /** The end of the last write. It never rejects. */
  #ended: Promise<unknown> = Promise.resolve();

  private constructor(lease: Lease) {
    this.#lease = lease;
  }

  /** All handles of a lease share one writer, because the store knows only one sequence for each token. */
  static of(lease: Lease): NumberedWriter {
    const writer = writers.get(lease) ?? new NumberedWriter(lease);
    writers.set(lease, writer);
    return writer;
  }

  send(calls: StoreCalls, mutations: WireMutation[]): Promise<WriteResult> {
    const write: Write = { calls, sequence: ++this.#sequence, mutations, calledAt: monotonic() };
    this.#waiting.push(write);
    const result = this.#ended.then(() => write.result?.() ?? this.#sendFirst());
    this.#ended = Promise.allSettled([result]);
    return result;
  }

  /** Sends the first waiting write, with those that fit behind it. */
  async #sendFirst(): Promise<WriteResult> {
    await new Promise<void>(soon); // The other writes of this turn of the event loop join the batch.
    const [lease, batch] = [this.#lease, this.#waiting.splice(0, this.#batchLength())];
    const [{ calls }, timeout] = [batch[0], this.#timeLeft(batch[0])];
    const send = async () => {
      lease.check();
      if (!calls.isEnough(timeout)) throw notSent();
      const messages = () => {
        const scope = calls.scopeOf(lease.grant());
        return batch.map(({ sequence, mutations }) => ({ ...scope, sequence, mutations }));
      };
      const options = { deadline: new Deadline(timeout), mayRetry: () => lease.remaining() > 0 };
      const results = await sendWrites(calls.stores, batch.length, messages, options);
      if (results.some(({ outcome }) => outcome.failure && isFault(outcome.failure))) this.#failedAt = monotonic();
      return results;
    };
    // A request for several callers must not inherit the async context of the first.
    const results = batch.length === 1 ? send() : inBackground(send);
    for (const [at, write] of batch.entries()) write.result = async () => (await results)[at];
    return (await results)[0];
  }

  #batchLength(): number {
    const [first] = this.#waiting;
    // A write must not lose much of its timeout to an older one.
    const timeLeftMax = this.#timeLeft(first) + first.calls.stores.settings.timeout / 10;
    let [length, mutations, bytes] = [0, 0, 0];
    for (const write of this.#waiting) {
      mutations += write.mutations.length;
      bytes += bytesOf(write);
      const isFull = length === WRITES_MAX || mutations > MUTATIONS_MAX || bytes > BYTES_MAX;
      if (length > 0 && (isFull || write.calls !== first.calls || this.#timeLeft(write) > timeLeftMax)) break;
      length++;
    }
    return length;
  }

  /** The wait for the turn counts only in an outage, so that a long queue is no error. */
  #timeLeft({ calls, calledAt }: Write): number {
    return calls.stores.settings.timeout - (this.#failedAt > calledAt ? monotonic() - calledAt : 0);
  }
}
