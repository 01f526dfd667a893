/// <reference lib="esnext.disposable" preserve="true" />

import { types } from "node:util";
import { Call, Cluster, orThrow } from "./call.js";
import { badField, check, checkKeys, checkResource, checkText } from "./checks.js";
import { monotonic } from "./clock.js";
import { type ClientConfig, withDefaults } from "./config.js";
import { LeaseholdError, LeaseLostError, outcomeUnknown } from "./errors.js";
import { checkGrant, type Grant } from "./grant.js";
import { Lease } from "./lease.js";
import type { Endpoint } from "./transport.js";
import { UnnumberedWriter, type WriteQueue } from "./unnumbered.js";
import { CLOSED, decodeInteger, isFault, toError } from "./wire.js";

const SERVICE = "/leasehold.store.v1.StoreService/";

/** At most 1 MiB. A string is stored as UTF-8. */
export type Value = string | Uint8Array;

/**
 * A change of one key, which has 1 to 1,024 bytes. `append` creates a missing key, and `delete` ignores one. With
 * `expectedVersion`, the key must have that {@link Entry.version}, or must not exist if it is 0.
 */
export type Mutation = { key: string; expectedVersion?: number | undefined } & (
  | { op: "put" | "append"; value: Value }
  | { op: "delete" }
);

/** A key of the store with its value. Later versions can add fields. */
export interface Entry {
  readonly key: string;
  readonly value: Buffer;
  /** For `expectedVersion`. */
  readonly version: number;
  /** The fencing token of the write that last changed the value. */
  readonly token: number;
}

type StoreStatus = { databaseId?: string };
type WireEntry = { key: string; value?: string; version?: string; token?: string };
/** Builds the fields with the resource and the token. It is a function, because a renewal can return a new proof. */
type Scope = () => object;

const checkKey = (key: unknown) => checkText("the key", key, 1, 1024);

function toEntry({ key, value = "", version, token }: WireEntry): Entry {
  const numbers = { version: decodeInteger("the version", version), token: decodeInteger("the token", token) };
  return { key, value: Buffer.from(value, "base64"), ...numbers };
}

function encodeMutation(mutation: Mutation): object {
  checkKeys("a mutation", mutation, ["op", "key", "value", "expectedVersion"]);
  const { op, key, expectedVersion: version } = mutation;
  check(["put", "append", "delete"].includes(op), "op", op, "put, append or delete");
  check(
    version === undefined || (Number.isSafeInteger(version) && version >= 0),
    "expectedVersion",
    version,
    "0 or more",
  );
  if (op === "delete") return { delete: { key: checkKey(key) }, expectedVersion: version };
  const { value } = mutation;
  if (typeof value !== "string" && !types.isUint8Array(value))
    throw badField("the value", `of type ${typeof value}`, "a string or a Uint8Array");
  const bytes = Buffer.from(value as Uint8Array);
  if (bytes.length > 2 ** 20) throw badField("the value", `${bytes.length} bytes long`, "at most 1 MiB");
  return { [op]: { key: checkKey(key), value: bytes.toString("base64") }, expectedVersion: version };
}

/** @internal */
export class StoreCalls {
  /** All stores must share this database, because each database has its own high-water marks. */
  #databaseId?: string;
  /** The queues for writes without a sequence number. A queue exists only while it has writes. */
  readonly queues = new Map<string, WriteQueue>();

  constructor(readonly stores: Cluster) {}

  async get(scope: Scope, key: string): Promise<Entry | undefined> {
    checkKey(key);
    const { outcome } = await this.send<{ entry?: WireEntry }>("Get", () => ({ ...scope(), key }));
    const { entry } = orThrow(outcome).response;
    return entry && toEntry(entry);
  }

  async list(scope: Scope, prefix: string): Promise<Entry[]> {
    type Page = { entries?: WireEntry[]; nextPageToken?: string };
    checkText("the prefix", prefix, 0, 1024);
    const entries: Entry[] = [];
    let page: Page = {};
    do {
      const message = () => ({ ...scope(), prefix, pageSize: 1000, pageToken: page.nextPageToken });
      page = orThrow((await this.send<Page>("List", message)).outcome).response;
      entries.push(...(page.entries ?? []).map(toEntry));
    } while (page.nextPageToken);
    return entries;
  }

  async send<T>(
    method: string,
    request: () => object,
    mayRetry?: (unsettled: number) => boolean,
    timeout = this.stores.settings.timeout,
  ) {
    for (let isFirst = true; ; isFirst = false) {
      const databaseId = this.#databaseId ?? (await this.#findDatabase());
      const deadline = monotonic() + timeout;
      const message = () => ({ ...request(), databaseId });
      const call = new Call<T>(this.stores, { path: SERVICE + method, deadline, message, mayRetry });
      const outcome = await call.start();
      // If all stores have a new database, it was restored, and its floor refuses the old tokens.
      const isRestored = outcome.failure?.reason === "WRONG_DATABASE";
      if (isRestored && this.#databaseId === databaseId) this.#databaseId = undefined;
      if (!isRestored || !isFirst || call.unsettled > 0)
        return { outcome, unsettled: call.unsettled, timeLeft: call.timeLeft };
    }
  }

  /** Compares the databases of all stores that respond. */
  async #findDatabase(): Promise<string> {
    const deadline = monotonic() + this.stores.settings.timeout;
    const options = { path: `${SERVICE}Status`, deadline, message: () => ({ onlyDatabaseId: true }) };
    const first = await new Call<StoreStatus>(this.stores, options).run();
    const ask = (store: Endpoint) =>
      this.stores.transport.post<StoreStatus>(store, { ...options, lane: "call" }, 1000).outcome;
    for (const other of await Promise.all(this.stores.endpoints.filter((store) => store !== first.endpoint).map(ask))) {
      if (other.failure || other.response.databaseId === first.response.databaseId) continue;
      const problem = `${first.endpoint.address} and ${other.endpoint.address} have different databases`;
      throw new LeaseholdError(
        "WRONG_DATABASE",
        `${problem}, which do not fence each other; list only stores of one database`,
      );
    }
    this.#databaseId ??= first.response.databaseId ?? "0";
    return this.#databaseId;
  }
}

/** The last write of each lease. All handles of a lease share it, because its writes are numbered. */
const lastWrites = new WeakMap<Lease, { sequence: number; ended?: Promise<unknown> }>();

/**
 * Reads and writes the keys of one resource, and sends a fencing token with each request. Each slot has its own keys,
 * and a shared lease allows only reads.
 *
 * All methods work after a stop notice. They reject with `LeaseLostError` once the lease is over, or the store refuses
 * its token. They reject with `UnavailableError` without a definite response.
 */
export class FencedStore {
  readonly #calls: StoreCalls;
  readonly #grant: () => Grant;
  readonly #lease?: Lease;
  /** Sends the writes under a grant from another process, and the records of `once`. */
  readonly #unnumbered: UnnumberedWriter;

  /** @internal */
  constructor(calls: StoreCalls, source: Lease | Grant) {
    this.#calls = calls;
    this.#unnumbered = new UnnumberedWriter(calls);
    this.#lease = source instanceof Lease ? source : undefined;
    this.#grant = () => (source instanceof Lease ? source.grant() : source);
  }

  /**
   * Reads a key, and makes the store refuse smaller tokens. So no earlier holder can change the value after the read,
   * which makes read-modify-write safe.
   */
  async get(key: string): Promise<Entry | undefined> {
    const entry = await this.#read(() => this.#calls.get(this.#scope, key));
    if (entry) this.#unnumbered.observe(entry.version);
    return entry;
  }

  /** Like {@link Store.list}, with the protection of {@link get}. */
  async list(prefix = ""): Promise<Entry[]> {
    const entries = await this.#read(() => this.#calls.list(this.#scope, prefix));
    for (const entry of entries) this.#unnumbered.observe(entry.version);
    return entries;
  }

  /** Sets a value. See {@link write}. */
  async put(key: string, value: Value, options: { expectedVersion?: number | undefined } = {}): Promise<number> {
    return this.#writeOne({ op: "put", key, value }, options);
  }

  /** Adds bytes to the end of a value. See {@link write}. */
  async append(key: string, value: Value, options: { expectedVersion?: number | undefined } = {}): Promise<number> {
    return this.#writeOne({ op: "append", key, value }, options);
  }

  /** Removes a key. See {@link write}. */
  async delete(key: string, options: { expectedVersion?: number | undefined } = {}): Promise<number> {
    return this.#writeOne({ op: "delete", key }, options);
  }

  /**
   * Applies up to 1,000 mutations atomically, and returns the new version of the changed keys. Without mutations, it
   * only makes the store refuse smaller tokens. The writes of a lease or a grant are applied in the order of
   * their calls.
   *
   * After `UnavailableError` or the reason `CLOSED`, the write may have been applied, or may still be. But it never
   * undoes a later write. After every other error, the data is unchanged.
   *
   * @throws VersionMismatchError if a key does not have its `expectedVersion`
   */
  async write(mutations: readonly Mutation[]): Promise<number> {
    const [lease, encoded] = [this.#lease, this.#encode(mutations)];
    if (!lease) return this.#send(encoded, 0, (unsettled) => unsettled === 0);
    const { sequence, ended } = lastWrites.get(lease) ?? { sequence: 0 };
    const version = Promise.resolve(ended).then(() => {
      lease.check();
      return this.#send(encoded, sequence + 1, () => lease.remaining() > 0);
    });
    lastWrites.set(lease, { sequence: sequence + 1, ended: Promise.allSettled([version]) });
    return version;
  }

  /**
   * Awaits the work, unless the store has recorded this run as done, and returns whether it ran. `run` identifies one
   * run of a job, such as its date. The record is the key "once/RUN".
   *
   * Work that throws is not recorded, so it must throw if it stops early. If the process dies between the work and the
   * record, the next holder does the work again.
   */
  async once(run: string, work: () => unknown): Promise<boolean> {
    const key = `once/${checkText("the run", run, 1, 1019)}`;
    const record = this.#encode([{ op: "put", key, value: "done" }]);
    if (await this.get(key)) return false;
    this.#lease?.check();
    await work();
    // The store accepts the record even after a loss, until the next holder has read the key.
    await this.#send(record, 0);
    return true;
  }

  #writeOne(mutation: Mutation, options: { expectedVersion?: number | undefined }): Promise<number> {
    checkKeys("the options", options, ["expectedVersion"]);
    return this.write([{ ...mutation, ...options }]);
  }

  #encode(mutations: readonly Mutation[]): object[] {
    if (this.#grant().shared) throw badField("the lease", "shared", "an exclusive lease or a slot, for a write");
    check(Array.isArray(mutations), "mutations", mutations, "an array");
    return mutations.map(encodeMutation);
  }

  readonly #scope: Scope = () => {
    const { fenced_as, token, cluster_id, proof = "" } = this.#grant();
    return { resource: fenced_as, token, clusterId: cluster_id, proof: Buffer.from(proof, "hex").toString("base64") };
  };

  async #send(mutations: object[], sequence: number, mayRetry?: (unsettled: number) => boolean): Promise<number> {
    const message = () => ({ ...this.#scope(), sequence, mutations });
    const { outcome, unsettled } = await (sequence === 0
      ? this.#unnumbered.send(this.#grant(), message, mayRetry)
      : this.#calls.send<{ revision?: string }>("Write", message, mayRetry));
    if (!outcome.failure) {
      const revision = decodeInteger("the version", outcome.response.revision);
      this.#unnumbered.observe(revision);
      return revision;
    }
    const { failure } = outcome;
    const error = this.#reportLoss(toError(failure));
    // The first two refusals use up the sequence number, so all attempts get the same response.
    const isCertain = ["VERSION_MISMATCH", "VALUE_TOO_LARGE"].includes(failure.reason) || failure === CLOSED;
    if (unsettled > 0 && !isFault(failure) && !isCertain) {
      throw outcomeUnknown(`a write may have been applied: ${failure.message}`);
    }
    if (unsettled === 0 && isFault(failure)) this.#lease?.check();
    throw error;
  }

  /** The early check is not needed for safety, because the store checks the token. */
  async #read<T>(read: () => Promise<T>): Promise<T> {
    this.#lease?.check();
    try {
      return await read();
    } catch (error) {
      throw this.#reportLoss(error);
    }
  }

  #reportLoss(error: unknown): unknown {
    if (error instanceof LeaseLostError && this.#lease) Lease.claimOf(this.#lease).loseToStore(error);
    return error;
  }
}

/**
 * A client of the Leasehold store: a key-value store that refuses stale fencing tokens. Each key belongs to a resource.
 *
 * @example
 * const data = new Store().fenced(lease);
 * const count = Number((await data.get("count"))?.value ?? 0);
 * await data.put("count", `${count + 1}`);
 */
export class Store implements Disposable {
  readonly #calls: StoreCalls;

  /**
   * Checks the settings, and reads the files that they name. The client connects at its first use.
   *
   * @throws LeaseholdError with the reason `BAD_FIELD`
   */
  constructor(config: ClientConfig = {}) {
    this.#calls = new StoreCalls(new Cluster(withDefaults(config), "stores"));
  }

  /**
   * Returns the handle for the keys of a lease. The client numbers the writes of a lease and sends one at a time, so a
   * retry is never applied twice. If the store refuses the token, the lease is lost. The resource stays reserved until
   * you end the lease or its validity runs out, because other tasks may still work.
   *
   * The writes under a grant from another process have no numbers, so they are retried only if they were not applied.
   * The client sends one at a time. Keep the handle, because its first write can take a second round trip to learn the
   * resource's revision. A write is sent again if another writer has changed its keys meanwhile. If that goes on for
   * the client's timeout, the write fails with the reason `CONCURRENT_WRITE`.
   */
  fenced(lease: Lease | Grant): FencedStore {
    return new FencedStore(this.#calls, lease instanceof Lease ? lease : checkGrant(lease));
  }

  /**
   * Reads a key without a lease. If a write depends on the value, use {@link FencedStore.get}, because an earlier holder
   * can still change the value after this read.
   */
  async get(resource: string, key: string): Promise<Entry | undefined> {
    return this.#calls.get(this.#scope(resource), key);
  }

  /**
   * Like {@link get}, for the keys that start with the prefix, in byte order. It reads up to 1,000 keys or 3 MiB at a
   * time, so a longer list is not a snapshot.
   */
  async list(resource: string, prefix = ""): Promise<Entry[]> {
    return this.#calls.list(this.#scope(resource), prefix);
  }

  /** Makes all calls fail with the reason `CLOSED`. An idle client lets the process exit without this call. */
  close(): void {
    this.#calls.stores.transport.close();
  }

  /** Calls {@link close}. */
  [Symbol.dispose](): void {
    this.close();
  }

  #scope(resource: string): Scope {
    const fields = { resource: checkResource(resource), clusterId: this.#calls.stores.settings.clusterId };
    return () => fields;
  }
}
