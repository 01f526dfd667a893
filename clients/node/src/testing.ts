/**
 * Tests an application against a real Leasehold node and store, with any test runner. It needs Linux or macOS, and the
 * `leasehold` binary: in the `PATH`, or named by `LEASEHOLD_BINARY`.
 *
 * @packageDocumentation
 */

import { type ChildProcess, execFile, spawn } from "node:child_process";
import { once } from "node:events";
import { type AddressInfo, connect, createServer, type Server, type Socket } from "node:net";
import { promisify } from "node:util";
import { within } from "./clock.js";
import { Client, type ClientConfig, type Lease, Store } from "./index.js";

const RIVAL = "the-rival";
/** The servers exit when the script's input closes, even if this process is killed. */
const SCRIPT = 'echo "$LEASEHOLD_ENDPOINTS $LEASEHOLD_STORE"; read -r _ || true';
const EXIT_LEASE_ENDED = 76;

/** The output of `leasehold get`. */
interface State {
  token: number | null;
  slots: number | null;
  other_leases: { token: number }[];
  lock_delays: { token: number }[];
  queue: { holder: string }[];
}

const binary = () => process.env.LEASEHOLD_BINARY || "leasehold";
const cleanEnv = () => Object.fromEntries(Object.entries(process.env).filter(([name]) => !/^LEASEHOLD_/.test(name)));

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

  readonly #servers: ChildProcess;
  readonly #exit: Promise<unknown>;
  readonly #node: string;
  readonly #rival: Client;
  /** A TCP proxy between the application and the node. */
  readonly #relay: Server;
  readonly #sockets = new Set<Socket>();
  #isCutOff = false;

  private constructor(servers: ChildProcess, relay: Server, [node, store]: string[]) {
    this.#servers = servers;
    this.#exit = once(servers, "close");
    this.#node = node;
    this.#relay = relay.on("connection", (socket) => this.#pass(socket));
    this.env = { LEASEHOLD_ENDPOINTS: `127.0.0.1:${(relay.address() as AddressInfo).port}`, LEASEHOLD_STORE: store };
    this.config = { env: this.env };
    this.client = new Client(this.config);
    this.store = new Store(this.config);
    this.#rival = new Client({ env: {}, endpoints: [node], holder: RIVAL });
  }

  /** Runs `leasehold dev --nodes 1` until {@link close}. That takes about a second. */
  static async start(): Promise<TestCluster> {
    const servers = spawn(binary(), ["dev", "--nodes", "1", "--", "/bin/sh", "-c", SCRIPT], { env: cleanEnv() });
    let log = "";
    servers.stderr.on("data", (chunk) => {
      log = (log + chunk).slice(-4000);
    });
    const addresses = await new Promise<string>((resolve, reject) => {
      const advice = "install leasehold in the PATH, or set LEASEHOLD_BINARY to its path";
      servers.stdout.once("data", (chunk) => resolve(`${chunk}`));
      servers.on("error", (error) => reject(new Error(`${error.message}; ${advice}`)));
      servers.on("close", () => reject(new Error(`\`leasehold dev\` has failed: ${log}`)));
    });
    const relay = createServer({ noDelay: true }).listen(0, "127.0.0.1");
    await once(relay, "listening");
    return new TestCluster(servers, relay, addresses.trim().split(" "));
  }

  /**
   * Disconnects the application's clients from the node until {@link reconnect}. Their leases get a stop notice and
   * expire, so give them a short ttl. The store stays reachable.
   */
  cutOff(): void {
    this.#isCutOff = true;
    for (const socket of this.#sockets) socket.destroy();
  }

  /** Ends {@link cutOff}. */
  reconnect(): void {
    this.#isCutOff = false;
  }

  /**
   * Revokes each lease of a resource, as `leasehold revoke` does. Each holder gets its stop notice with its next
   * renewal, within a third of its ttl.
   */
  async revoke(resource: string): Promise<void> {
    const state = await this.#read(resource);
    await this.#end(resource, [state, ...state.other_leases], "revoke", "--no-wait");
  }

  /**
   * Ends the leases and lock-delays of a resource by force, and returns the lease of a competing client. The store has
   * seen its token, so it refuses the old one. Release the lease to let the application continue.
   *
   * As after a long pause, the old holder finds out only with its next renewal or fenced call. Each waiter gets the lease
   * and then loses it, because the competing client cannot skip it.
   */
  async takeOver(resource: string): Promise<Lease> {
    const force = (state: State) =>
      this.#end(resource, [state, ...state.other_leases, ...state.lock_delays], "force-release", "--work-stopped");
    const first = await this.#read(resource);
    if (first.slots) await force(first); // The rival could get a free slot without a wait.
    const acquired = this.#rival.acquire(resource, { wait: 60_000, slots: first.slots ?? undefined });
    while (!(await within(10, acquired))) {
      // The rival queues first, so that the old holder cannot acquire the resource again.
      const state = await this.#read(resource);
      if (state.queue.some(({ holder }) => holder === RIVAL)) await force(state);
    }
    await this.store.fenced(await acquired).write([]);
    return acquired;
  }

  /** Abandons the leases of the clients, closes the clients, and ends the servers. */
  async close(): Promise<void> {
    this.reconnect(); // The client would otherwise wait for its timeout.
    const clients = [this.client, this.#rival];
    try {
      for (const client of clients) Client.abandonLeases(client);
      await Promise.all(clients.map((client) => client.close()));
    } finally {
      this.store.close();
      this.#relay.close();
      this.cutOff();
      this.#servers.stdin?.end();
      await this.#exit;
    }
  }

  /** Calls {@link close}. */
  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }

  /** The client sees every error as a closed connection. */
  #pass(client: Socket): void {
    const [host, port] = this.#node.split(":");
    const node = connect({ host, port: Number(port), noDelay: true });
    const close = () => {
      this.#sockets.delete(client.destroy());
      node.destroy();
    };
    this.#sockets.add(client);
    for (const socket of [client, node]) socket.on("error", close).on("close", close);
    if (this.#isCutOff) close();
    else client.pipe(node).pipe(client);
  }

  async #end(resource: string, leases: { token: number | null }[], ...command: string[]): Promise<void> {
    for (const token of new Set(leases.map((lease) => lease.token).filter(Boolean))) {
      await this.#run(...command, "--token", `${token}`, "--reason", "a test", "--", resource).catch((error) => {
        if (error.code !== EXIT_LEASE_ENDED) throw error;
      });
    }
  }

  async #read(resource: string): Promise<State> {
    return JSON.parse((await this.#run("get", "--", resource)).stdout);
  }

  #run(...command: string[]) {
    return promisify(execFile)(binary(), ["--output", "json", "--endpoints", this.#node, ...command], {
      env: cleanEnv(),
    });
  }
}
