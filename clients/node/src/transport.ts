// Single attempts over HTTP/JSON. They use HTTP/1.1, because a hedged request then gets another connection. They do not
// use `fetch`, because it has no option for a CA.

import http from "node:http";
import https from "node:https";
import { isIP } from "node:net";
import type { SecureContext } from "node:tls";
import { after, format, monotonic, now, soon, within } from "./clock.js";
import type { Settings } from "./config.js";
import { Credentials } from "./credentials.js";
import { CALLS_MAX, type Endpoint } from "./endpoint.js";
import { CLOSED, decodeFailure, type Failure, notApplied, unknown } from "./wire.js";

/** How long a paced request counts for the limit of its endpoint, unless it is answered earlier. */
const PACE = 50;
/** The idle connections of a lane to one endpoint: enough for the limited and the paced requests. */
const IDLE_MAX = 2 * CALLS_MAX;
/** How long the client uses its previous TLS files after the new ones have failed. */
const FALLBACK = 10_000;
const CERTIFICATE_HINT = "; check that the servers trust the certificate in LEASEHOLD_CERT, and that it is not expired";

/** A class of traffic with its own connections, so that renewals and watches take none from the other calls. */
export type Lane = "call" | "renewal" | "watch";

/** `sent` and `received` are the lease clock's readings before the request, and after its response. */
export type Answer<T> = { endpoint: Endpoint; sent: number; received: number; response: T; failure?: undefined };
export type Outcome<T> = Answer<T> | { endpoint: Endpoint; failure: Failure };

export interface Attempt<T> {
  endpoint: Endpoint;
  /** When the attempt got a connection, by the monotonic clock; `undefined` while it is queued. */
  startedAt?: number;
  /** It never rejects. */
  outcome: Promise<Outcome<T>>;
  abort(): void;
}

export interface Request {
  path: string;
  lane: Lane;
  /** Builds the message for each attempt. A `Buffer` is its JSON. */
  message(): object;
  /** The list of a Batch in which the request may be sent. */
  batchField?: "acquires" | "cancels";
  /** Only the nodes of this cluster accept the request. */
  clusterId?: string;
  /** Whether the request lets the process exit. */
  isBackground?: boolean;
  /**
   * How the request waits for its turn at the endpoint. An ordinary call is `limited` until its response. The first polls
   * of a waiter are `paced`, because thousands of handshakes at once would block the event loop. Default: it never waits.
   */
  admission?: "limited" | "paced";
  /** Called when the connection is open, and the request has left the process. */
  onSent?(): void;
  /** Gets the response before it is decoded. The requests that it starts are sent first. */
  peek?(json: string): void;
}

/** The connection pools for one version of the TLS files. */
interface Pools extends Record<Lane, http.Agent> {
  tls?: SecureContext;
  hasWarned?: boolean;
}

export const silence = (endpoint: Endpoint, waited: number) =>
  unknown("silence", `no response from ${endpoint.address} for ${format(waited)}`);

export class Transport {
  readonly credentials: Credentials;

  readonly #settings: Settings;
  readonly #onLeaderHint: (nodeId: string) => void;
  /** Each function aborts an attempt. */
  readonly #open = new Set<() => void>();
  readonly #inBackground = new WeakSet<() => void>();
  #isClosed = false;
  #latest?: Pools;
  /** The last pools that got a response. */
  #proven?: Pools;
  #fallBackUntil = 0;

  /** @param onLeaderHint gets the leader that a follower names in its response */
  constructor(settings: Settings, onLeaderHint: (nodeId: string) => void) {
    this.#settings = settings;
    this.#onLeaderHint = onLeaderHint;
    this.credentials = new Credentials(settings);
  }

  /** Starts a unary call. The server's timeout is `limit`, and ours is longer by `patience`. */
  post<T>(endpoint: Endpoint, request: Request, limit: number, patience = 1000): Attempt<T> {
    const headers = { "content-type": "application/json", "connect-timeout-ms": Math.ceil(limit) };
    const body = () => {
      const message = request.message();
      return Buffer.isBuffer(message) ? message : JSON.stringify(message);
    };
    return this.#start(endpoint, request, headers, body, limit + patience, (response) =>
      readJson(response, request.peek),
    );
  }

  /** Starts a stream. The outcome comes with its headers, and the caller must destroy the response. */
  stream(endpoint: Endpoint, request: Request, timeout: number): Attempt<http.IncomingMessage> {
    const envelope = Buffer.from(`\0\0\0\0\0${JSON.stringify(request.message())}`);
    envelope.writeUInt32BE(envelope.length - 5, 1);
    const headers = { "content-type": "application/connect+json" };
    const body = () => envelope;
    return this.#start(endpoint, request, headers, body, timeout, async (response) => response);
  }

  /** Returns whether this lane has a connection to the endpoint. */
  isConnected(lane: Lane, { ip, name: { port } }: Endpoint): boolean {
    const { sockets, freeSockets } = this.#pools()[lane];
    const isToEndpoint = (name: string) => name.startsWith(`${ip}:${port}:`);
    return Object.keys(freeSockets).some(isToEndpoint) || Object.keys(sockets).some(isToEndpoint);
  }

  /** Closes idle connections after a timeout, because a NAT or a load balancer may have lost them all. */
  discardIdle(lane: Lane): void {
    closeIdle(this.#pools()[lane]);
  }

  /** Aborts the background requests. From now on, each connection is closed as soon as it is idle. */
  close(): void {
    this.#isClosed = true;
    for (const abort of this.#open) if (this.#inBackground.has(abort)) abort();
    for (const pools of [this.#latest, this.#proven]) retire(pools);
  }

  #start<T>(
    endpoint: Endpoint,
    { path, lane, clusterId, isBackground, admission, onSent }: Request,
    headers: http.OutgoingHttpHeaders,
    body: () => string | Buffer,
    timeout: number,
    read: (response: http.IncomingMessage) => Promise<T>,
  ): Attempt<T> {
    let current: http.ClientRequest | undefined;
    let resolve: (outcome: Outcome<T>) => void;
    const settle = (outcome: Outcome<T>) => {
      cancelTimer();
      resolve(outcome);
      return this.#open.delete(abort);
    };
    const giveUp = (failure: Failure) => settle({ endpoint, failure }) && current?.destroy();
    const abort = () => void giveUp(CLOSED);
    const cancelTimer = after(timeout, () => giveUp(silence(endpoint, timeout)), false);
    const attempt: Attempt<T> = {
      endpoint,
      abort,
      outcome: new Promise((it) => {
        resolve = it;
      }),
    };

    const send = async (): Promise<Outcome<T>> => {
      this.credentials.reloadSoon();
      const [{ bearer }, pools, sent] = [this.credentials, this.#pools(), now()];
      if (bearer) headers.authorization = `Bearer ${bearer}`;
      if (clusterId) headers["leasehold-cluster-id"] = clusterId;
      const { host, port, address } = endpoint.name;
      const target = { host: endpoint.ip, port, servername: isIP(host) ? "" : host, agent: pools[lane] };
      const options = { ...target, path, method: "POST", headers: { ...headers, host: address } };
      let outcome: Outcome<T>;
      try {
        const response = await new Promise<http.IncomingMessage>((onResponse, onError) => {
          current = (pools.tls ? https : http).request(options, onResponse).on("error", onError);
          current.on("socket", (socket) => {
            attempt.startedAt = monotonic();
            if (isBackground) socket.unref();
          });
          current.end(body(), onSent);
        });
        this.#prove(pools);
        const leaderId = response.headers["leasehold-leader-id"];
        if (leaderId) this.#onLeaderHint(`${leaderId}`);
        outcome =
          response.statusCode === 200
            ? { endpoint, sent, response: await read(response), received: now() }
            : { endpoint, failure: decodeFailure(await readJson(response), endpoint.address) };
      } catch (error) {
        return { endpoint, failure: this.#open.has(abort) ? this.#broken(endpoint, pools, error as Error) : CLOSED };
      }
      if (!outcome.failure || outcome.failure.kind === "refusal") endpoint.answeredAt = monotonic();
      if (outcome.failure?.reason !== "NOT_AUTHENTICATED") return outcome;
      await this.credentials.reload();
      return this.credentials.bearer !== bearer && this.#open.has(abort) ? send() : outcome;
    };
    this.#open.add(abort);
    if (isBackground) this.#inBackground.add(abort);
    const run = () => send().then(settle, (error) => giveUp(unknown("fault", `${endpoint.address}: ${error}`)));
    if (admission === "paced") endpoint.pacer.submit(async () => this.#open.has(abort) && within(PACE, run()));
    else if (admission === "limited") endpoint.limiter.submit(async () => this.#open.has(abort) && run());
    else void run();
    return attempt;
  }

  #pools(): Pools {
    const { tls } = this.credentials;
    if (!this.#latest || this.#latest.tls !== tls) {
      if (this.#latest !== this.#proven) retire(this.#latest);
      const agent = () =>
        new (tls ? https : http).Agent({ keepAlive: true, maxFreeSockets: IDLE_MAX, secureContext: tls });
      this.#fallBackUntil = 0;
      this.#latest = { tls, call: agent(), renewal: agent(), watch: agent() };
      if (this.#isClosed) retire(this.#latest);
    }
    return (monotonic() < this.#fallBackUntil && this.#proven) || this.#latest;
  }

  #prove(pools: Pools): void {
    if (pools !== this.#latest || pools === this.#proven) return;
    retire(this.#proven);
    this.#proven = pools;
  }

  #broken(endpoint: Endpoint, pools: Pools, error: NodeJS.ErrnoException): Failure {
    const { syscall, code = "", message } = error;
    const problem = `${endpoint.address}: ${message.trim()}`;
    if (syscall === "connect") return notApplied("fault", "UNREACHABLE", problem);
    // The client alternates between its new and its old TLS files, because the servers may not trust the new ones yet.
    const areNew = !!this.#proven && pools === this.#latest && pools !== this.#proven;
    this.#fallBackUntil = areNew ? monotonic() + FALLBACK : 0;
    if (areNew && !pools.hasWarned)
      this.#settings.logger.warn(`the new TLS files have failed; trying the old: ${problem}`);
    pools.hasWarned ||= areNew;
    const isAlert = /alert/i.test(message);
    if (!isAlert && /CERT|SIGNATURE/.test(code)) {
      // At first this is a wrong setting. Later it is an outage, for example during a rotation.
      const hint = "check that LEASEHOLD_CA has issued the server's certificate for this host";
      return notApplied(this.#proven ? "fault" : "rejection", "BAD_CERTIFICATE", `${problem}; ${hint}`);
    }
    if (isAlert && /certificate|unknown ca/i.test(message)) {
      return notApplied("fault", "BAD_CERTIFICATE", problem + CERTIFICATE_HINT);
    }
    // A server's TLS alert is lost if the client sees the closed connection first.
    const hint = pools.tls
      ? `${CERTIFICATE_HINT}; if the server does not use TLS, unset LEASEHOLD_CA`
      : "; if the server uses TLS, set LEASEHOLD_CA";
    return unknown("fault", isAlert || !this.#proven ? problem + hint : problem);
  }
}

const agents = (pools?: Pools) => (pools ? [pools.call, pools.renewal, pools.watch] : []);

function closeIdle(agent: http.Agent): void {
  for (const socket of Object.values(agent.freeSockets).flat()) socket?.destroy();
}

/** Closes each connection as soon as it is idle. */
function retire(pools?: Pools): void {
  for (const agent of agents(pools)) {
    agent.maxFreeSockets = 0;
    closeIdle(agent);
  }
}

async function readJson<T>(response: http.IncomingMessage, peek?: Request["peek"]): Promise<T> {
  const json = await new Promise<string>((resolve, reject) => {
    const chunks: string[] = [];
    response.setEncoding("utf8").on("error", reject);
    response.on("data", (chunk) => chunks.push(chunk));
    response.on("end", () => resolve(chunks.join("")));
  });
  if (peek) {
    peek(json);
    await new Promise<void>(soon);
  }
  try {
    const body = JSON.parse(json);
    if (body.code || response.statusCode === 200) return body;
  } catch {
    // The message below says more than the parser's.
  }
  throw new Error(`the response has the status ${response.statusCode}, but is not from Leasehold`);
}
