import { inBackground } from "./background.js";
import { soon } from "./clock.js";
import type { Endpoint } from "./endpoint.js";
import type { Attempt, Outcome, Request, Transport } from "./transport.js";
import { CLOSED, itemFailure, LEASE_SERVICE, QUEUED, type WireError } from "./wire.js";

// The node's limits for one Batch. Its messages have at most 1 MiB.
export const BATCH_ITEMS_MAX = 1000;
const BATCH_BYTES_MAX = 1_000_000;

type ItemResult = { cancelled?: object; acquired?: object; waiting?: object; failed?: WireError };
type BatchResponse = { cancels?: ItemResult[]; acquires?: ItemResult[] };

/** An attempt that may share its request with others. */
class Item implements Attempt<unknown> {
  readonly outcome: Promise<Outcome<unknown>>;
  isOpen = true;
  /** The request that carries the item, and how many of its items are open. */
  carrier?: { attempt: Attempt<unknown>; open: number };
  #resolve: (outcome: Outcome<unknown>) => void = () => {};

  constructor(
    readonly endpoint: Endpoint,
    readonly request: Request,
    readonly limit: number,
    readonly patience?: number,
  ) {
    this.outcome = new Promise((resolve) => {
      this.#resolve = resolve;
    });
  }

  get startedAt(): number | undefined {
    return this.carrier?.attempt.startedAt;
  }

  settle(outcome: Outcome<unknown>): void {
    if (!this.isOpen) return;
    this.isOpen = false;
    this.#resolve(outcome);
    if (this.carrier && --this.carrier.open === 0) this.carrier.attempt.abort();
  }

  abort(): void {
    this.settle({ endpoint: this.endpoint, failure: CLOSED });
  }
}

/**
 * Sends the Acquires and Cancels that start in one turn of the event loop as one Batch, in their order. A lone attempt
 * stays a unary call. No attempt waits for an earlier request, and each call keeps its own timers and retries.
 */
export class Coalescer {
  readonly #transport: Transport;
  #queue: Item[] = [];

  constructor(transport: Transport) {
    this.#transport = transport;
  }

  /** Like {@link Transport.post}, for a request with a `batchField`. An Acquire that has to wait can end with `QUEUED`. */
  post<T>(endpoint: Endpoint, request: Request, limit: number, patience?: number): Attempt<T> {
    const item = new Item(endpoint, request, limit, patience);
    if (this.#queue.push(item) === 1) soon(() => this.#flush());
    return item as Attempt<T>;
  }

  #flush(): void {
    const queue = this.#queue;
    this.#queue = [];
    // This method runs in the async context of the first item, which the other items must not inherit.
    if (queue.length === 1) this.#sendAll(queue);
    else inBackground(() => this.#sendAll(queue));
  }

  #sendAll(queue: Item[]): void {
    const groups: Item[][] = [];
    for (const item of queue.filter((it) => it.isOpen)) {
      const fits = ([first]: Item[]) =>
        first.endpoint === item.endpoint && first.request.clusterId === item.request.clusterId;
      const group = groups.findLast(fits);
      if (group && group.length < BATCH_ITEMS_MAX) group.push(item);
      else groups.push([item]);
    }
    for (const group of groups) this.#send(group);
  }

  #send(items: Item[]): void {
    const [first] = items;
    if (items.length === 1) {
      const attempt = this.#transport.post(first.endpoint, first.request, first.limit, first.patience);
      first.carrier = { attempt, open: 1 };
      void attempt.outcome.then((outcome) => first.settle(outcome));
      return;
    }
    const [cancels, acquires] = ["cancels", "acquires"].map((it) =>
      items.filter(({ request }) => request.batchField === it),
    );
    const messageOf = ({ request }: Item) => request.message();
    const body = Buffer.from(JSON.stringify({ cancels: cancels.map(messageOf), acquires: acquires.map(messageOf) }));
    if (body.length > BATCH_BYTES_MAX) {
      this.#send(items.slice(0, items.length >> 1));
      this.#send(items.slice(items.length >> 1));
      return;
    }
    const request: Request = {
      path: `${LEASE_SERVICE}Batch`,
      lane: "call",
      admission: "limited",
      clusterId: first.request.clusterId,
      message: () => body,
      isBackground: true, // The timer of each call decides whether the process stays alive.
    };
    const limit = Math.max(...items.map((it) => it.limit));
    const attempt = this.#transport.post<BatchResponse>(first.endpoint, request, limit);
    const carrier = { attempt, open: items.length };
    for (const item of items) item.carrier = carrier;
    void attempt.outcome.then((outcome) => {
      for (const [at, item] of cancels.entries()) item.settle(outcomeOfItem(outcome, "cancels", at));
      for (const [at, item] of acquires.entries()) item.settle(outcomeOfItem(outcome, "acquires", at));
    });
  }
}

function outcomeOfItem(batch: Outcome<BatchResponse>, field: keyof BatchResponse, at: number): Outcome<unknown> {
  if (batch.failure) return batch;
  const { endpoint, sent, received } = batch;
  const { cancelled, acquired, waiting, failed } = batch.response[field]?.[at] ?? {};
  const response = cancelled ?? acquired;
  if (response) return { endpoint, sent, received, response };
  if (waiting) return { endpoint, failure: QUEUED };
  return { endpoint, failure: itemFailure(failed, endpoint.address) };
}
