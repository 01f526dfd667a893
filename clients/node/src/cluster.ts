import { badField } from "./checks.js";
import { monotonic } from "./clock.js";
import { Coalescer } from "./coalescer.js";
import type { Settings } from "./config.js";
import { type Endpoint, Name } from "./endpoint.js";
import { Identity } from "./identity.js";
import type { Service } from "./service.js";
import { Survey } from "./survey.js";
import { splitTrimmed } from "./text.js";
import { type Attempt, type Request, Transport } from "./transport.js";
import type { Failure } from "./wire.js";

const WARNING_INTERVAL = 60_000;

/** The nodes or the stores that a client tries in turn. Any node serves each request. */
export class Cluster {
  readonly transport: Transport;
  readonly names: Name[];
  readonly survey: Survey;
  readonly identity: Identity;
  /** Each address of each name. There is at least one after {@link Identity.ready} has succeeded. */
  endpoints: Endpoint[];
  /** The endpoint for the first attempt of a call. */
  preferred?: Endpoint;
  /** The duration of the last ordinary call. */
  roundTrip = 0;
  readonly #coalescer: Coalescer;
  #background = new AbortController();
  #warnedAt = Number.NEGATIVE_INFINITY;

  constructor(
    readonly settings: Settings,
    readonly service: Service,
  ) {
    this.transport = new Transport(settings, (nodeId) => this.survey.followHint(nodeId));
    this.#coalescer = new Coalescer(this.transport);
    const { setting: key, variable } = service;
    const allowed = `an array of 1 to 64 "host:port", or ${variable}`;
    if (!Array.isArray(settings[key])) throw badField(key, `of type ${typeof settings[key]}`, allowed);
    const [addresses, field] = [splitTrimmed(settings[key].join(), ","), `an endpoint in ${key} or ${variable}`];
    if (addresses.length < 1 || addresses.length > 64) throw badField(key, `${addresses.length} addresses`, allowed);
    // This check comes first, because a comma in a password splits its endpoint.
    if (addresses.join().includes("@")) throw badField(field, "a URL with a user name or password", "host:port");
    this.names = addresses.map((text) => new Name(field, text, !!settings.caFile, () => this.#onLookup()));
    this.endpoints = this.names.flatMap((name) => name.endpoints);
    this.survey = new Survey(this);
    this.identity = new Identity(this);
  }

  /** Returns the endpoint for a first attempt, or for the retry after a failure at `previous`. */
  after(previous?: Endpoint): Endpoint {
    if (!previous) return this.endpoints.find((it) => it === this.preferred) ?? this.endpoints[0];
    previous.nodeId = undefined; // No leader hint may lead back to it.
    this.lookUp(previous.name); // The server may have moved.
    return this.endpoints[(this.endpoints.indexOf(previous) + 1) % this.endpoints.length];
  }

  lookUp(name: Name): void {
    name.refresh(this.#background.signal);
  }

  /** Like {@link Transport.post}. It also coalesces requests, and notices if the endpoint has left the client's cluster. */
  post<T>(endpoint: Endpoint, request: Request, limit: number, patience?: number): Attempt<T> {
    const sender = request.batchField ? this.#coalescer : this.transport;
    const [attempt, { id }] = [sender.post<T>(endpoint, request, limit, patience), this.identity];
    void attempt.outcome.then(({ failure }) => {
      if (failure?.reason === this.service.conflict && id === this.identity.id) this.survey.suspect(endpoint);
    });
    return attempt;
  }

  /** Logs an outage at most once a minute, because a waiter may never report it. */
  warn(outage: Failure): void {
    if (monotonic() - this.#warnedAt < WARNING_INTERVAL) return;
    this.#warnedAt = monotonic();
    this.settings.logger.warn(`the ${this.service.group} is unavailable; retrying: ${outage.message}`);
  }

  /** Ends the background requests and the idle connections. Calls still work, but leave no connection open. */
  close(): void {
    this.#background.abort();
    this.#background = new AbortController();
    this.survey.stop();
    this.transport.close();
  }

  #onLookup(): void {
    const known = this.endpoints;
    this.endpoints = this.names.flatMap((name) => name.endpoints);
    this.survey.onLookup(this.endpoints.filter((endpoint) => !known.includes(endpoint)));
  }
}
