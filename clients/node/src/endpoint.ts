import { lookup } from "node:dns/promises";
import { isIP } from "node:net";
import { inBackground } from "./background.js";
import { badField } from "./checks.js";
import { monotonic } from "./clock.js";
import { backgroundDeadline } from "./deadline.js";
import { Limiter } from "./limiter.js";
import { lookUpDirectly } from "./resolver.js";
import { type Failure, notApplied } from "./wire.js";

/** Without this limit for each endpoint, thousands of calls would time out together, and overload the node. */
export const CALLS_MAX = 32;
const ADDRESSES_MAX = 32;
const LOOKUP_INTERVAL_MIN = 1000;
/** After this time, a lookup may be queued in libuv's thread pool, behind those of the application. */
const LOOKUP_PATIENCE = 250;

/** One IP address of a node, of a store, or of a load balancer in front of them. */
export class Endpoint {
  /** For messages. */
  readonly address: string;
  readonly limiter = new Limiter(CALLS_MAX);
  readonly pacer = new Limiter(CALLS_MAX);
  /** The id of its node, if it has answered the last survey quickly, and no call has failed there since. */
  nodeId?: string;
  /** When the last definite response arrived, by the monotonic clock. */
  answeredAt = Number.NEGATIVE_INFINITY;

  constructor(
    readonly name: Name,
    readonly ip: string,
  ) {
    this.address = ip === name.host ? name.address : `${name.address} (${ip})`;
  }
}

/** A configured "host:port", with the endpoints of its last successful DNS lookup. No connection waits for a lookup. */
export class Name {
  readonly host: string;
  readonly port: number;
  readonly address: string;
  endpoints: Endpoint[] = [];
  /** Of the last lookup that has failed. */
  failure?: Failure;

  readonly #onChange: () => void;
  #refreshedAt = Number.NEGATIVE_INFINITY;
  #isRefreshing = false;
  /** A lookup of the system's resolver cannot be cancelled, so at most one is open. */
  #systemLookup?: Promise<boolean>;

  /** @param field the setting, for an error */
  constructor(field: string, text: string, usesTls: boolean, onChange: () => void) {
    const pattern = `^(?:${usesTls ? "https" : "http"}://)?((?:([\\w.-]+)|\\[([\\da-f:.]+)\\]):(\\d+))/?$`;
    const [, address, name, ip, port] = text.match(new RegExp(pattern, "i")) ?? [];
    this.address = address;
    this.host = name ?? ip;
    this.port = Number(port);
    this.#onChange = onChange;
    if (!(this.port > 0 && this.port < 65_536) || (ip && !isIP(ip))) {
      const hint = usesTls ? "this client uses TLS" : "for https://, set LEASEHOLD_CA";
      // A query may contain a secret.
      throw badField(field, JSON.stringify(text.replace(/\?.*/s, "?...")), `host:port, separated by commas; ${hint}`);
    }
    if (isIP(this.host)) this.endpoints = [new Endpoint(this, this.host)];
  }

  /** Looks the name up in the background, at most once a second. The signal ends the lookup, as far as possible. */
  refresh(signal: AbortSignal): void {
    if (this.#isRefreshing || monotonic() - this.#refreshedAt < LOOKUP_INTERVAL_MIN || isIP(this.host)) return;
    [this.#isRefreshing, this.#refreshedAt] = [true, monotonic()];
    void inBackground(async () => {
      this.#systemLookup ??= this.#lookUp();
      const systemLookup = this.#systemLookup;
      const hasEnded = await backgroundDeadline(LOOKUP_PATIENCE, signal).wait(systemLookup);
      if (!hasEnded && !signal.aborted) {
        const ips = await lookUpDirectly(this.host, signal);
        if (this.#systemLookup === systemLookup && ips.length > 0) this.#replace(ips);
      }
      this.#isRefreshing = false;
    });
  }

  async #lookUp(): Promise<true> {
    const [result] = await Promise.allSettled([(async () => lookup(this.host, { all: true }))()]);
    this.#systemLookup = undefined;
    if (result.status === "fulfilled" && result.value.length > 0) {
      this.#replace(result.value.map(({ address }) => address));
    } else {
      const cause = result.status === "rejected" ? result.reason?.message : "it has no IP address";
      this.failure = notApplied("fault", "UNREACHABLE", `${this.address}: ${cause}`);
      this.#onChange();
    }
    return true;
  }

  #replace(ips: string[]): void {
    // Name servers rotate their responses, but retries need a stable order.
    const sorted = [...new Set(ips)].sort().slice(0, ADDRESSES_MAX);
    this.endpoints = sorted.map((ip) => this.endpoints.find((it) => it.ip === ip) ?? new Endpoint(this, ip));
    this.#onChange();
  }
}
