// Lets the suite in tests/conformance use the library. The README there describes the protocol.

import os from "node:os";
import { createInterface } from "node:readline";
import { Client, grantFromEnv, LeaseholdError, LeaseLostError, Store, UnavailableError } from "leasehold-client";
import { TestCluster } from "leasehold-client/testing";

const { uptime } = os;
let suspended = 0;
os.uptime = () => uptime() + suspended / 1000;

const logger = { warn: (line) => console.error("WARN", line), error: (line) => console.error("ERROR", line) };
const config = { logger, timeout: Number(process.env.DRIVER_TIMEOUT) || undefined };
const client = new Client(config);
const store = process.env.LEASEHOLD_STORE !== undefined && new Store(config);
const leases = new Map();
const handles = new Map();
const controllers = new Map();

const write = (message) => console.log(JSON.stringify(message));
const remaining = (lease) => Math.floor(lease.remaining());

function describe(error) {
  if (error.name === "AbortError") return { error: "CANCELLED", message: error.message };
  if (!(error instanceof LeaseholdError)) throw error;
  const { reason, message } = error;
  if (error instanceof LeaseLostError) return { error: "LOST", message };
  const keepsName = !(error instanceof UnavailableError) || /^(OTHER_CLUSTER|QUEUE_FULL|TOO_MANY_)/.test(reason);
  return { error: keepsName ? reason : "UNAVAILABLE", message };
}

function options({ ttl, wait, shared, slots, notice, note, ...request }) {
  const renamed = { lockDelay: request.lock_delay, holdAtLeast: request.hold_at_least, maxHold: request.max_hold };
  return { ttl, wait: wait < 0 ? Infinity : wait, shared, slots, notice, note, ...renamed };
}

async function observe({ id: of, resource }) {
  while (true) {
    try {
      for await (const holder of client.observe(resource)) {
        write({ event: "leader", of, token: holder ? `${holder.token}` : null, note: holder?.note ?? null });
      }
    } catch (error) {
      write({ event: error instanceof UnavailableError ? "unavailable" : "failed", of, ...describe(error) });
      if (!(error instanceof UnavailableError)) return;
    }
  }
}

let kit;
const kitCalls = {
  async start() {
    kit = await TestCluster.start();
    return { endpoints: kit.env.LEASEHOLD_ENDPOINTS, store: kit.env.LEASEHOLD_STORE };
  },
  cut_off: () => kit.cutOff(),
  reconnect: () => kit.reconnect(),
  revoke: (resource) => kit.revoke(resource),
  take_over: (resource) => kit.takeOver(resource).then((it) => ({ token: `${it.token}`, fenced_as: it.fencedAs })),
};

const operations = {
  async acquire(request) {
    const { id: of } = request;
    const { signal } = controllers.set(of, new AbortController()).get(of);
    const lease = await client.acquire(request.resource, { ...options(request), signal });
    leases.set(of, lease);
    lease.signal.addEventListener("abort", () => write({ event: "notice", of, remaining: remaining(lease) }));
    lease.lost.then(() => write({ event: "lost", of }));
    return {
      token: `${lease.token}`,
      fenced_as: lease.fencedAs,
      slot: lease.slot ?? null,
      remaining: remaining(lease),
    };
  },
  async acquire_all(request) {
    const set = await client.acquireAll(request.resources, options(request));
    leases.set(request.id, set);
    return { tokens: set.leases.map((lease) => `${lease.token}`) };
  },
  release_all: (_, set) => set.release(),
  get: async ({ resource }) => void (await client.get(resource)),
  async store({ call: op, keys, size }, lease) {
    const data = store.fenced(lease);
    if (op === "get") return { size: (await data.get(keys[0]))?.value.length ?? 0 };
    if (op === "list") return { size: (await data.list(keys[0])).length };
    if (op === "once") return { size: Number(await data.once(keys[0], () => {})) };
    await data.write(keys.map((key) => (op === "delete" ? { op, key } : { op, key, value: Buffer.alloc(size, "x") })));
    return { size: 0 };
  },
  nest: ({ resource, ttl }) =>
    client.run(resource, { ttl }, () => client.run(resource, { ttl, wait: Infinity }, () => {})),
  read: async ({ resource, key }) => ({ value: (await store.get(resource, key))?.value.toString() ?? null }),
  list: async ({ prefix }) => ({ resources: (await client.list(prefix)).map((it) => it.resource) }),
  should_stop: (_, lease) => ({ should_stop: lease.signal.aborted }),
  check(_, lease) {
    lease.check();
    return { remaining: remaining(lease) };
  },
  cancel: ({ of }) => controllers.get(of).abort(),
  forget({ of }) {
    controllers.delete(of);
    leases.delete(of);
  },
  release: (_, lease) => lease.release(),
  abandon: (_, lease) => lease.abandon(),
  set_note: ({ note }, lease) => lease.setNote(note),
  async increment(_, lease) {
    const data = store.fenced(lease);
    const value = Number((await data.get("counter"))?.value ?? 0) + 1;
    await data.put("counter", `${value}`);
    return { value };
  },
  async write({ of, handle, mutation: op, key, value }, lease) {
    const name = `${of}/${handle}`;
    if (!handles.has(name)) handles.set(name, store.fenced(lease.grant()));
    await handles.get(name).write([{ op, key, value }]);
  },
  async put_inherited({ key, value }) {
    await store.fenced(grantFromEnv()).put(key, value);
  },
  observe: (request) => void observe(request),
  stats() {
    const { failedRenewals, waitTime, minRemaining, ...stats } = client.stats();
    const least = minRemaining === undefined ? null : Math.floor(minRemaining);
    return { ...stats, failed_renewals: failedRenewals, wait_time: Math.floor(waitTime), min_remaining: least };
  },
  suspend({ duration }) {
    suspended += duration;
  },
  kit: ({ call, resource }) => kitCalls[call](resource),
  close: () => client.close(),
};

async function answer(request) {
  try {
    write({ id: request.id, ...(await operations[request.op](request, leases.get(request.of))) });
  } catch (error) {
    write({ id: request.id, ...describe(error) });
  }
}

createInterface({ input: process.stdin })
  .on("line", (line) => answer(JSON.parse(line)))
  .on("close", () => process.exit(0));
