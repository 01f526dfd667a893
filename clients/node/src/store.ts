/// <reference lib="esnext.disposable" preserve="true" />

import { types } from "node:util";
import { callWhenReady, orThrow } from "./call.js";
import { badField, check, checkKeys, checkResource, checkText } from "./checks.js";
import { Cluster } from "./cluster.js";
import { type ClientConfig, withDefaults } from "./config.js";
import { Deadline } from "./deadline.js";
import { LeaseholdError, LeaseLostError, outcomeUnknown, UnavailableError } from "./errors.js";
import { checkGrant, type Grant } from "./grant.js";
import { heldGrants } from "./held.js";
import { Lease } from "./lease.js";
import { PAGE_SIZE } from "./list.js";
import { NumberedWriter, type WireMutation } from "./numbered.js";
import { STORE_SERVICE, STORES } from "./service.js";
import { UnnumberedWriter, type WriteQueue } from "./unnumbered.js";
import { CLOSED, decodeInteger, isFault, toError } from "./wire.js";
import { usesUpSequence, type WriteResult } from "./write-batch.js";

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

type WireEntry = { key: string; value?: string; version?: string; token?: string };
/** Builds the fields with the resource and the token. It is a function, because a renewal can return a new proof. */
type Scope = () => object;

const checkKey = (key: unknown) => checkText("the key", key, 1, 1024);
const checkPrefix = (prefix: unknown) => checkText("the prefix", prefix, 0, 1024);

function toEntry({ key, value = "", version, token }: WireEntry): Entry {
  const numbers = { version: decodeInteger("the version", version), token: decodeInteger("the token", token) };
  return { key, value: Buffer.from(value, "base64"), ...numbers };
}

function encodeMutation(mutation: Mutation): WireMutation {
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
  if (typeof value === "string" && /\p{Cs}/u.test(value))
    throw badField("the value", "a string with an unpaired surrogate", "text that UTF-8 can encode, or a Uint8Array");
  const bytes = Buffer.from(value as Uint8Array);
  if (bytes.length > 2 ** 20) throw badField("the value", `${bytes.length} bytes long`, "at most 1 MiB");
  return { [op]: { key: checkKey(key), value: bytes.toString("base64") }, expectedVersion: version };
}

/** @internal */
export class StoreCalls {
  /** The queues for writes without a sequence number. A queue exists only while it has writes. */
  readonly queues = new Map<string, WriteQueue>();
  readonly closing = new AbortController();

  constructor(readonly stores: Cluster) {}

  /** Returns a deadline that also ends when the store client is closed. */
  deadline(timeout = this.stores.settings.timeout): Deadline {
    return new Deadline(timeout, [this.closing.signal]);
  }

  /** No write is sent in the last tenth, because a timeout would make its outcome unknown. */
  isEnough(timeLeft: number): boolean {
    return timeLeft > this.stores.settings.timeout / 10;
  }

  scopeOf({ fenced_as, token, cluster_id, proof = "" }: Grant): object {
    const clusterId = cluster_id || this.stores.settings.clusterId;
    return { resource: fenced_as, token, clusterId, proof: Buffer.from(proof, "hex").toString("base64") };
  }

  async get(scope: Scope, key: string, deadline: Deadline): Promise<Entry | undefined> {
    const { outcome } = await this.send<{ entry?: WireEntry }>("Get", () => ({ ...scope(), key }), deadline);
    const { entry } = orThrow(outcome).response;
    return entry && toEntry(entry);
  }

  /** The deadline is for the first page. Each further page has a whole timeout, so that a list can have any length. */
  async list(scope: Scope, prefix: string, deadline: Deadline): Promise<Entry[]> {
    type Page = { entries?: WireEntry[]; nextPageToken?: string };
    const entries: Entry[] = [];
    let page: Page = {};
    do {
      const message = () => ({ ...scope(), prefix, pageSize: PAGE_SIZE, pageToken: page.nextPageToken });
      const limit = page.nextPageToken ? deadline.restarted(this.stores.settings.timeout) : deadline;
      page = orThrow((await this.send<Page>("List", message, limit)).outcome).response;
      entries.push(...(page.entries ?? []).map(toEntry));
    } while (page.nextPageToken);
    return entries;
  }

  /** All stores must share one database, because each database has its own high-water marks. */
  send<T>(method: string, request: () => object, deadline: Deadline, mayRetry?: (unsettled: number) => boolean) {
    const message = (databaseId: string) => ({ ...request(), databaseId });
    return callWhenReady<T>(this.stores, { path: STORE_SERVICE + method, deadline, message, mayRetry });
  }
}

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
    this.#unnumbered = new UnnumberedWriter(calls, (timeout) => this.#deadline(timeout));
    this.#lease = source instanceof Lease ? source : undefined;
    this.#grant = () => (source instanceof Lease ? source.grant() : source);
  }

  /**
   * Reads a key, and makes the store refuse smaller tokens. So no earlier holder can change the value after the read,
   * which makes read-modify-write safe.
   */
  async get(key: string): Promise<Entry | undefined> {
    const entry = await this.#read(() => this.#calls.get(this.#scope, checkKey(key), this.#deadline()));
    if (entry) this.#unnumbered.observe(entry.version);
    return entry;
  }

  /** Like {@link Store.list}, with the protection of {@link get}. */
  async list(prefix = ""): Promise<Entry[]> {
    const entries = await this.#read(() => this.#calls.list(this.#scope, checkPrefix(prefix), this.#deadline()));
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
   * Concurrent writes under a `Lease` share a request. If its response is lost, the outcome of all but the last can stay
   * unknown. Await each write to avoid that.
   *
   * After `UnavailableError` or the reason `CLOSED`, the write may have been applied, or may still be. But it never
   * undoes a later write. After every other error, the data is unchanged.
   *
   * @throws VersionMismatchError if a key does not have its `expectedVersion`
   */
  async write(mutations: readonly Mutation[]): Promise<number> {
    const [lease, encoded] = [this.#lease, this.#encode(mutations)];
    if (lease) return this.#versionOf(await NumberedWriter.of(lease).send(this.#calls, encoded));
    return this.#sendUnnumbered(encoded, (unsettled) => unsettled === 0);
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
    await this.#sendUnnumbered(record);
    return true;
  }

  #writeOne(mutation: Mutation, options: { expectedVersion?: number | undefined }): Promise<number> {
    checkKeys("the options", options, ["expectedVersion"]);
    return this.write([{ ...mutation, ...options }]);
  }

  #encode(mutations: readonly Mutation[]): WireMutation[] {
    if (this.#grant().shared) throw badField("the lease", "shared", "an exclusive lease or a slot, for a write");
    check(Array.isArray(mutations), "mutations", mutations, "an array");
    return mutations.map(encodeMutation);
  }

  readonly #scope: Scope = () => this.#calls.scopeOf(this.#grant());

  /** Closing the store client does not end the calls under a lease, because its work must be able to save its state. */
  #deadline(timeout = this.#calls.stores.settings.timeout): Deadline {
    return this.#lease ? new Deadline(timeout) : this.#calls.deadline(timeout);
  }

  async #sendUnnumbered(mutations: WireMutation[], mayRetry?: (unsettled: number) => boolean): Promise<number> {
    const message = () => ({ ...this.#scope(), mutations });
    return this.#versionOf(await this.#unnumbered.send(this.#grant(), message, mayRetry));
  }

  /** Returns the new version, or throws the write's error. */
  #versionOf({ outcome, unsettled }: WriteResult): number {
    if (!outcome.failure) {
      const revision = decodeInteger("the version", outcome.response.revision);
      this.#unnumbered.observe(revision);
      return revision;
    }
    const { failure } = outcome;
    const error = this.#reportLoss(toError(failure));
    const isCertain = usesUpSequence(failure) || failure === CLOSED;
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
    if (error instanceof LeaseLostError && this.#lease) Lease.claimOf(this.#lease).loseToStorage("the store", error);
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
    this.#calls = new StoreCalls(new Cluster(withDefaults(config), STORES));
  }

  /**
   * Returns the handle for the keys of a lease. The client numbers the writes of a lease, so they keep their order, and a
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
   * Reads a key. If this process holds the resource, the read is fenced as {@link FencedStore.get} is: by a valid lease
   * of any client in this thread, or else by the grant of `leasehold lock`. If the store refuses that token, the read is
   * repeated without it. So it never ends a lease.
   */
  async get(resource: string, key: string): Promise<Entry | undefined> {
    checkKey(key);
    return this.#read(resource, (scope, deadline) => this.#calls.get(scope, key, deadline));
  }

  /**
   * Like {@link get}, for the keys that start with the prefix, in byte order. It reads up to 1,000 keys or 3 MiB at a
   * time, so a longer list is not a snapshot.
   */
  async list(resource: string, prefix = ""): Promise<Entry[]> {
    checkPrefix(prefix);
    return this.#read(resource, (scope, deadline) => this.#calls.list(scope, prefix, deadline));
  }

  /**
   * Closes the idle connections, and makes calls fail with the reason `CLOSED`. The handles for a `Lease` work until it
   * ends, so that its work can save its state. An idle client lets the process exit without this call.
   */
  close(): void {
    this.#calls.closing.abort();
    this.#calls.stores.close();
  }

  /** Calls {@link close}. */
  [Symbol.dispose](): void {
    this.close();
  }

  async #read<T>(resource: string, read: (scope: Scope, deadline: Deadline) => Promise<T>): Promise<T> {
    const deadline = this.#calls.deadline();
    for (const grant of heldGrants(checkResource(resource))) {
      try {
        return await read(() => this.#calls.scopeOf(grant), deadline);
      } catch (error) {
        // After an outage, a read without the token could return a value that an earlier holder still changes.
        if (!(error instanceof LeaseholdError) || error instanceof UnavailableError) throw error;
      }
    }
    return read(() => ({ resource, clusterId: this.#calls.stores.settings.clusterId }), deadline);
  }
}
