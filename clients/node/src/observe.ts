import type { IncomingMessage } from "node:http";
import { backoff } from "./call.js";
import { after } from "./clock.js";
import type { Context } from "./context.js";
import type { Deadline } from "./deadline.js";
import type { Endpoint } from "./endpoint.js";
import { UnavailableError } from "./errors.js";
import { quoteName } from "./text.js";
import { decodeInteger, type GetResponse, LEASE_SERVICE, unknown, type WireError, type WireLease } from "./wire.js";

/** A watch that is silent for this long is stuck, because nodes report progress every 5 s. */
const SILENCE_MAX = 12_000;

/** A lease of any client. It may have ended since it was read. Later versions can add fields. */
export interface Holder {
  /** The `holder` in the config of its client. */
  readonly name: string;
  readonly token: number;
  /** It may be empty. */
  readonly note: string;
  /** The number of the slot, if the resource has slots. */
  readonly slot?: number;
  /** Whether the lease is revoked, but still held. `observe` never sets it. */
  readonly revoked: boolean;
}

export function toHolder({ holder = "", token, note = "", slot, isRevoked = false }: WireLease): Holder {
  return { name: holder, token: decodeInteger("the token", token), note, slot, revoked: isRevoked };
}

/** See `Client.observe`. */
export async function* observe(context: Context, resource: string, signal?: AbortSignal) {
  let last: string | undefined;
  for await (const lease of follow(context, resource, signal)) {
    const holder = lease && toHolder({ ...lease, isRevoked: false });
    if (last === JSON.stringify([holder])) continue;
    last = JSON.stringify([holder]);
    yield holder;
  }
}

/**
 * Reads the resource, and watches it on the same node, again and again. Each round begins at another node, because a
 * node at its watch limit still answers the read.
 */
async function* follow(context: Context, resource: string, signal?: AbortSignal) {
  const { timeout } = context.settings;
  const isOnlyHolder = (kind = "LEASE_KIND_EXCLUSIVE") => kind === "LEASE_KIND_EXCLUSIVE" || /#\d+$/.test(resource);
  let previous: Endpoint | undefined;
  for (let [deadline, faults] = [context.deadline(timeout, signal), 1]; ; faults++) {
    // A very short limit would hide the real cause behind a timeout.
    const options = {
      deadline: context.deadline(Math.max(deadline.timeLeft, timeout / 10), signal),
      previous,
      waits: true,
    };
    const { endpoint, response } = await context.read<GetResponse>("Get", { resource }, options);
    const { lease } = response.state ?? {};
    const { id: clusterId, switched } = context.cluster.identity;
    const { timeLeft } = deadline;
    yield lease && isOnlyHolder(lease.kind) ? lease : undefined;
    deadline.throwIfAborted();
    deadline = deadline.restarted(timeLeft); // The time that the application takes is no outage.
    const request = { prefix: resource, exact: true, afterRevision: response.revision ?? "0" };
    const messages = watch(context, { endpoint, clusterId, switched }, request, deadline);
    let next = await messages.next();
    if (!next.done) {
      try {
        for (; !next.done; next = await messages.next()) {
          // This skips the events of waiting claims, and the kinds that this client does not know.
          for (const event of next.value.filter((it) => it.token && isOnlyHolder(it.leaseKind))) {
            if (event.kind === "EVENT_KIND_GRANTED" || event.kind === "EVENT_KIND_NOTE_SET") yield event;
            if (event.kind === "EVENT_KIND_RELEASED" || event.kind === "EVENT_KIND_EXPIRED") yield undefined;
          }
        }
      } finally {
        await messages.return("");
      }
      [deadline, faults] = [context.deadline(timeout, signal), 1];
    }
    deadline.throwIfAborted();
    const message = `cannot watch ${quoteName(resource)}: ${next.value}`;
    if (deadline.isOver) throw new UnavailableError("UNREACHABLE", message);
    previous = endpoint;
    await deadline.sleep(backoff(faults, unknown("fault", message)));
  }
}

/** The node that has answered a read, and its cluster at that time. A revision means nothing in another cluster. */
type Source = { endpoint: Endpoint; clusterId: string; switched: AbortSignal };

/** Yields the events of each message, and returns why the watch has ended. Only the signals of the deadline apply. */
async function* watch(
  context: Context,
  { endpoint, clusterId, switched }: Source,
  message: object,
  deadline: Deadline,
) {
  const { transport } = context.cluster;
  const request = { path: `${LEASE_SERVICE}Watch`, lane: "watch", clusterId, message: () => message } as const;
  let limit = context.settings.timeout / 3;
  const attempt = transport.stream(endpoint, request, limit);
  const outcome = await attempt.outcome.finally(deadline.onAbort(attempt.abort, switched));
  if (outcome.failure) return outcome.failure.message;
  const stream = outcome.response;
  const abort = () => stream.destroy(new Error("no response"));
  let cancelTimer = after(deadline.isAborted || switched.aborted ? 0 : limit, abort);
  const stopListening = deadline.onAbort(abort, switched);
  try {
    for await (const { events = [], error } of envelopes(stream)) {
      cancelTimer();
      if (error) return `${endpoint.address}: ${error.message}`;
      stream.socket?.unref(); // Only a pending `next` keeps the process alive.
      yield events;
      stream.socket?.ref();
      limit = SILENCE_MAX;
      cancelTimer = after(limit, abort);
    }
    return `${endpoint.address} has ended the watch`;
  } catch (error) {
    return `${endpoint.address}: ${(error as Error).message}`;
  } finally {
    cancelTimer();
    stopListening();
    stream.destroy();
  }
}

/** Splits a Connect stream. Each message has a byte of flags, its length in four bytes, and its JSON. */
async function* envelopes(stream: IncomingMessage): AsyncGenerator<{ events?: WireLease[]; error?: WireError }> {
  let rest = Buffer.alloc(0);
  for await (const chunk of stream) {
    rest = Buffer.concat([rest, chunk]);
    while (rest.length >= 5 && rest.length >= 5 + rest.readUInt32BE(1)) {
      const end = 5 + rest.readUInt32BE(1);
      yield JSON.parse(rest.toString("utf8", 5, end));
      rest = rest.subarray(end);
    }
  }
}
