// The database is a stub here. The tests with a real one are in tests/system.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { Client } from "leasehold-client";
import { test } from "./support.mjs";

const databaseError = (code, message) => Object.assign(new Error(message), { code, severity: "ERROR" });

/** A client of node-pg. `onFence` returns the prefixes of a prune, or throws. `steps` has "fence", "prune" and "abort". */
class Database extends EventEmitter {
  steps = [];
  arguments = [];
  isEnded = false;

  constructor(onFence = () => [], onAbort = () => Promise.reject(databaseError("LH009", "aborted"))) {
    super();
    this.onFence = onFence;
    this.onAbort = onAbort;
  }

  async query({ text, values: [argument] }) {
    const [, step] = /leasehold\.(fence|prune|abort)_/.exec(text);
    this.steps.push(step);
    this.arguments.push(argument);
    if (step === "abort") await this.onAbort();
    return { rows: [{ leasehold: step === "fence" ? JSON.stringify(await this.onFence()) : "" }] };
  }

  run = (text, argument) => this.query({ text, values: [argument] });

  end() {
    this.isEnded = true;
  }

  get prunes() {
    return this.arguments.filter((_, at) => this.steps[at] === "prune").map((it) => JSON.parse(it));
  }
}

const databaseWithPruneOf = (...prefixes) => new Database(() => prefixes);
const databaseFailingWith = (error) => new Database(() => Promise.reject(error));

/** The ways in which drivers and ORMs wrap an error of the database. */
const WRAPPERS = {
  "node-pg": (error) => error,
  Drizzle: (cause) => new Error("Failed query", { cause }),
  Sequelize: (original) => Object.assign(new Error(), { original }),
  TypeORM: (driverError) => Object.assign(new Error(), { driverError }),
  "Prisma 6": ({ code, message }) => Object.assign(new Error(), { code: "P2010", meta: { code, message } }),
  "Prisma 7": ({ code, message }) =>
    Object.assign(new Error(message), {
      code: "P2010",
      meta: { driverAdapterError: { cause: { originalCode: code } } },
    }),
};

test("a fence refuses what is not a client, without showing it", async ({ client }) => {
  const lease = await client.acquire("a");
  const builder = Object.assign(() => assert.fail("the builder was called"), { raw() {} });
  for (const wrong of [undefined, "postgres://user:secret@host", { password: "secret", query() {} }, builder]) {
    await assert.rejects(lease.fence(wrong), { reason: "BAD_FIELD", message: /^(?!.*secret).*pool.connect/ });
  }
});

test("a function can return the result of any driver", async ({ client }) => {
  const lease = await client.acquire("a");
  for (const shape of [(rows) => rows, (rows) => ({ rows }), (rows) => [rows, { rowCount: 1 }]]) {
    const database = new Database();
    await lease.fence(async (sql, argument) => shape((await database.run(sql, argument)).rows));
    assert.deepEqual(database.steps, ["fence"]);
  }
});

test("a function that does not return the result fails the fence", async ({ client }) => {
  const lease = await client.acquire("a");
  for (const result of [undefined, null, 1, [], { rows: [] }, { rows: [["[]"]] }, [{ leasehold: null }]]) {
    const database = new Database();
    const run = (sql, argument) => database.run(sql, argument).then(() => result);
    await assert.rejects(lease.fence(run), { reason: "BAD_FIELD", message: /return its promise/ });
    assert.deepEqual(database.steps, ["fence", "abort"]);
  }
});

test("a function that runs nothing causes a warning, because nothing can abort its transaction", async (_, viaProxy) => {
  const warnings = [];
  const [, client] = await viaProxy(Client, { logger: { warn: (line) => warnings.push(line), error() {} } });
  await assert.rejects(
    (await client.acquire("a")).fence(() => {}),
    { reason: "BAD_FIELD" },
  );
  assert.match(warnings.join("\n"), /may still commit/);
});

test("a rejection in any wrapper loses only the lease in its tag", async ({ client }) => {
  const rejections = [
    ["LH001", "STALE_TOKEN", "mark_token"],
    ["LH003", "BELOW_FLOOR", "floor"],
  ];
  for (const [driver, wrap] of Object.entries(WRAPPERS)) {
    for (const [code, reason, key] of rejections) {
      const set = await client.acquireAll([driver + code, `${driver}${code} [leasehold LH001 token=0 limit=5]`]);
      const [kept, { resource, token }] = set.leases;
      const cause = wrap(databaseError(code, `${resource} [leasehold ${code} token=${token} limit=11]`));
      const database = databaseFailingWith(cause);

      await assert.rejects(set.fence(database.run), {
        reason,
        cause,
        metadata: { resource, token: `${token}`, [key]: "11" },
      });

      assert.deepEqual(database.steps, ["fence", "abort"]);
      assert.throws(() => set.get(resource).check(), { name: "LeaseLostError", reason });
      kept.check();
    }
  }
});

test("a missing or older fence names the remedy", async ({ client }) => {
  const lease = await client.acquire("a");
  for (const wrap of Object.values(WRAPPERS)) {
    for (const code of ["42883", "3F000", "LH001", "LH003"]) {
      const database = databaseFailingWith(wrap(databaseError(code, "a message without a tag")));
      await assert.rejects(lease.fence(database.run), { reason: "FENCE_NOT_INSTALLED", message: /install-sql/ });
    }
  }
  lease.check();
});

test("other errors abort the transaction, and are thrown unchanged", async ({ client }) => {
  const lease = await client.acquire("a");
  const circular = new Error("its own cause");
  circular.cause = circular;
  const foreign = databaseError("LH001", "[leasehold LH001 token=0 limit=5]");
  for (const error of [databaseError("40001", `token ${lease.token} of a`), foreign, circular, "a string", null]) {
    const database = databaseFailingWith(error);
    await assert.rejects(lease.fence(database), (it) => it === error);
    assert.deepEqual(database.steps, ["fence", "abort"]);
  }
  lease.check();
});

test("a lease that ends before or during the fence aborts the transaction", async ({ client }) => {
  const lease = await client.acquire("a");
  const during = new Database(() => lease.release().then(() => []));
  const before = new Database();

  await assert.rejects(lease.fence(during), { reason: "LEASE_LOST" });
  await assert.rejects(lease.fence(before), { reason: "LEASE_LOST" });

  assert.deepEqual(during.steps, ["fence", "abort"]);
  assert.deepEqual(before.steps, ["abort"]);
  assert.ok(!during.isEnded && !before.isEnded);
});

test("a client that does not confirm the abort is closed", async ({ client }) => {
  const lease = await client.acquire("a");
  await lease.release();
  for (const onAbort of [() => Promise.reject(new Error("Query read timeout")), () => new Promise(() => {})]) {
    const database = new Database(undefined, onAbort);
    await assert.rejects(lease.fence(database), { reason: "LEASE_LOST" });
    assert.ok(database.isEnded);
  }
});

test("the holders of a shared token fence as different clients", async ({ client }, viaProxy) => {
  const [, other] = await viaProxy();
  const first = await client.acquire("a", { shared: true });
  const second = await other.acquire("a", { shared: true });
  const database = new Database();
  for (const lease of [first, first, second]) await lease.fence(database);

  const ids = database.arguments.map((it) => JSON.parse(it)[0].client);
  assert.equal(ids[0], ids[1]);
  assert.notEqual(ids[0], ids[2]);
});

test("a prune uses the first prefix that the client may list, and only warns if there is none", async (_, viaProxy) => {
  const warnings = [];
  const [proxy, client] = await viaProxy(Client, { logger: { warn: (line) => warnings.push(line), error() {} } });
  const lease = await client.acquire("a/b/c");
  const denial = { code: "permission_denied", reason: "NOT_ALLOWED", message: "denied" };
  proxy.refusal = (request) => (request.includes('"prefix":"a/"') ? denial : undefined);

  const [allowed, denied] = [databaseWithPruneOf("a/", "a/b/"), databaseWithPruneOf("a/")];
  await lease.fence(allowed);
  await lease.fence(denied);

  assert.deepEqual(allowed.prunes, [{ prefix: "a/b/", held: { "a/b/c": lease.token } }]);
  assert.deepEqual(denied.prunes, []);
  assert.match(warnings.join("\n"), /^the marks of "a\/" were not pruned: denied.*`inspect`$/);
});

test("a fence succeeds without a prune if the cluster does not answer", async (_, viaProxy) => {
  const warnings = [];
  const config = { timeout: 3_600_000, logger: { warn: (line) => warnings.push(line), error() {} } };
  const [proxy, client] = await viaProxy(Client, config);
  const lease = await client.acquire("a", { ttl: 6000 });
  proxy.drops = (request) => request.includes("/List");

  const database = databaseWithPruneOf("");
  await lease.fence(database);

  assert.deepEqual(database.prunes, []);
  assert.match(warnings.join("\n"), /were not pruned: List got no definite answer/);
});
