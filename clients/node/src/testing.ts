/**
 * Tests an application against a real Leasehold node and store, with any test runner. It needs Linux or macOS, and the
 * `leasehold` binary: in the `PATH`, or named by `LEASEHOLD_BINARY`.
 *
 * @packageDocumentation
 */

import { within } from "./clock.js";
import { DevProcess } from "./dev.js";
import { Client, type ClientConfig, type Lease, Store } from "./index.js";

/**
 * One node and one store for a test. It changes no state of the process, so concurrent tests can each have a cluster.
 *
 * @example
 * const cluster = await TestCluster.start();
 * t.after(() => cluster.close());
 */
export class TestCluster implements AsyncDisposable {
  /** A client for the application. */
  readonly client: Client;
  /** A client of the store for the application. */
  readonly store: Store;
  /** The variables that connect a child process to this cluster. */
  readonly env: { readonly LEASEHOLD_ENDPOINTS: string; readonly LEASEHOLD_STORE: string };
  /** The settings for further clients. They ignore the process's environment. */
  readonly config: ClientConfig;

  readonly #dev: DevProcess;
  readonly #node: string;
  readonly #rivals: Client[] = [];
  #closing?: Promise<void>;

  private constructor(dev: DevProcess, [relay, node, store]: string[]) {
    this.#dev = dev;
    this.#node = node;
    this.env = { LEASEHOLD_ENDPOINTS: relay, LEASEHOLD_STORE: store };
    this.config = { env: this.env };
    this.client = new Client(this.config);
    this.store = new Store(this.config);
  }

  /** Runs `leasehold dev --control` until {@link close}. That takes about a second. */
  static async start(): Promise<TestCluster> {
    const dev = new DevProcess();
    return new TestCluster(dev, await dev.addresses());
  }

  /**
   * Disconnects the application's clients from the node until {@link reconnect}. Their leases get a stop notice and
   * expire, so give them a short ttl. The store stays reachable.
   */
  cutOff(): void {
    if (!this.#dev.isClosed) this.#dev.call("cut-off");
  }

  /** Ends {@link cutOff}. */
  reconnect(): void {
    if (!this.#dev.isClosed) this.#dev.call("reconnect");
  }

  /**
   * Revokes each lease of a resource, as `leasehold revoke` does. Each holder gets its stop notice with its next
   * renewal, within a third of its ttl.
   */
  async revoke(resource: string): Promise<void> {
    this.#dev.call("revoke", resource);
  }

  /**
   * Ends the leases and lock-delays of a resource by force, and returns the lease of a competing client. The store has
   * seen its token, so it refuses the old one. Release the lease to let the application continue.
   *
   * As after a long pause, the old holder finds out only with its next renewal or fenced call. Each waiter gets the lease
   * and then loses it, because the competing client cannot skip it. With the name of a slot, such as `pool#2`, it ends
   * and gets only that one.
   */
  async takeOver(resource: string): Promise<Lease> {
    const holder = `rival-${this.#rivals.length + 1}`;
    const rival = new Client({ env: {}, endpoints: [this.#node], holder });
    this.#rivals.push(rival);
    // A claim gets the lowest free slot, so the rival holds the other free ones until it has the right one.
    for (const others: Lease[] = []; ; ) {
      const [whole, slots, slot] = this.#dev.call("end-others", resource, holder);
      const acquired = rival.acquire(whole, { wait: 60_000, slots: Number(slots) || undefined });
      while (!(await within(10, acquired))) this.#dev.call("end-others", resource, holder);
      const lease = await acquired;
      if (!slot || lease.fencedAs === slot) {
        await Promise.all(others.map((other) => other.release()));
        await this.store.fenced(lease).write([]);
        return lease;
      }
      others.push(lease);
    }
  }

  /** Abandons the leases of the clients, closes the clients, and ends the servers. */
  close(): Promise<void> {
    this.#closing ??= this.#closeClients().finally(() => this.#dev.close());
    return this.#closing;
  }

  async #closeClients(): Promise<void> {
    const clients = [this.client, ...this.#rivals];
    try {
      this.reconnect(); // The client would otherwise wait for its timeout.
    } finally {
      for (const client of clients) Client.abandonLeases(client);
      await Promise.all(clients.map((client) => client.close())).finally(() => this.store.close());
    }
  }

  /** Calls {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}
