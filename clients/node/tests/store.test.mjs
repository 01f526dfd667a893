import assert from "node:assert/strict";
import { execFile } from "node:child_process";
import { cpSync, mkdtempSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { describe } from "node:test";
import { promisify } from "node:util";
import { LeaseLostError, Store, UnavailableError, VersionMismatchError } from "leasehold-client";
import { TestCluster } from "leasehold-client/testing";
import { editJson, outputOf, startProgram, test, until } from "./support.mjs";

describe("the store", { concurrency: 4 }, () => {
  test("a write applies all its mutations or none", async ({ client, store }) => {
    const lease = await client.acquire("a");
    const data = store.fenced(lease);
    const gone = { op: "put", key: "gone", value: new Uint8Array([0, 255]) };
    const empty = { op: "put", key: "empty", value: "", expectedVersion: 0 };
    const version = await data.write([gone, empty]);
    assert.deepEqual([...(await data.get("gone")).value], [0, 255]);
    await data.delete("gone", { expectedVersion: version });
    await assert.rejects(data.write([gone, empty]), VersionMismatchError);
    assert.deepEqual(await store.list("a"), [{ key: "empty", value: Buffer.alloc(0), version, token: lease.token }]);
  });

  test("concurrent writes are applied in the order of their calls, and a list has all pages", async ({
    client,
    store,
  }) => {
    const lease = await client.acquire("a");
    await Promise.all([..."abcdefgh"].map((letter) => store.fenced(lease).append("log", letter)));
    await store.fenced(lease).write(Array.from({ length: 1000 }, (_, n) => ({ op: "put", key: `k${n}`, value: "" })));
    const entries = await store.fenced(lease).list();
    assert.deepEqual([entries.length, `${entries.at(-1).value}`], [1001, "abcdefgh"]);
  });

  test("concurrent writes share a request, and each has its own result", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const data = store.fenced(await client.acquire("a"));
    const [first, mismatch, invalid, last] = await Promise.allSettled([
      data.append("log", "a"),
      data.append("log", "b", { expectedVersion: 0 }),
      data.put("in\u200bvisible", "c"),
      data.append("log", "d"),
    ]);
    assert.deepEqual([...new Set(proxy.takeCalls())], ["WriteBatch"]);
    assert.deepEqual([mismatch.reason.reason, invalid.reason.reason], ["VERSION_MISMATCH", "BAD_FIELD"]);
    const { value, version } = await data.get("log");
    assert.deepEqual([`${value}`, version > first.value, version], ["ad", true, last.value]);
  });

  test("a batch of writes stays within the store's limits", async ({ client, store }) => {
    const data = store.fenced(await client.acquire("a"));
    const puts = (count, value) => Array.from({ length: count }, (_, n) => ({ op: "put", key: `k${n}`, value }));
    const writes = [...puts(300, "").map((it) => [it]), puts(600, ""), puts(600, "")];
    writes.push(...puts(4, Buffer.alloc(2 ** 20)).map((it) => [it]));
    const versions = await Promise.all(writes.map((mutations) => data.write(mutations)));
    assert.ok(versions.every((version, at) => at === 0 || version > versions[at - 1]));
  });

  test("after a lost response, a batch is applied once, and its unknown outcomes say so", async ({
    client,
  }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const data = store.fenced(await client.acquire("a"));
    let drops = 1;
    proxy.edit = (response) => (response.includes('"mark"') && drops-- > 0 ? null : response);
    const results = await Promise.allSettled([..."abc"].map((letter) => data.append("log", letter)));
    const { value, version } = await data.get("log");
    assert.deepEqual(
      [`${value}`, ...results.map((it) => it.value ?? it.reason.reason)],
      ["abc", "OUTCOME_UNKNOWN", "OUTCOME_UNKNOWN", version],
    );
  });

  test("a refused retry of a batch waits for the response to its first attempt", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const data = store.fenced(await client.acquire("a"));
    let deliverFirst;
    proxy.edit = (response) => {
      if (!response.includes('"mark"')) return response;
      if (!deliverFirst) return new Promise((resolve) => (deliverFirst = () => resolve(response)));
      setImmediate(() => setImmediate(deliverFirst));
      return response;
    };
    await Promise.all([..."abc"].map((letter) => data.append("log", letter)));
    assert.deepEqual([proxy.takeCalls().length > 1, `${(await data.get("log")).value}`], [true, "abc"]);
  });

  test("a fault of one write in a batch is retried, and does not fail the others", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store, { timeout: 3000 });
    const data = store.fenced(await client.acquire("a"));
    const failed = { code: 14, reason: "DATABASE_UNAVAILABLE", metadata: { applied: "no" } };
    let faults = 1;
    const failLast = ({ results }) => ({ results: [results[0], { failed }] });
    proxy.edit = (response) =>
      response.includes('"results"') && faults-- > 0 ? editJson(response, failLast) : response;
    await Promise.all([data.append("log", "a"), data.append("log", "b")]);
    assert.deepEqual([faults < 0, `${(await data.get("log")).value}`], [true, "ab"]);

    faults = Infinity;
    const [first, second] = await Promise.allSettled([data.put("k", "1"), data.put("k", "2")]);
    assert.deepEqual([first.status, second.reason.name], ["fulfilled", "UnavailableError"]);
    // The timeout can also end an attempt that is in flight.
    assert.match(second.reason.reason, /DATABASE_UNAVAILABLE|OUTCOME_UNKNOWN/);
  });

  test("a write that a batch refuses at a limit of the store is retried", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const data = store.fenced(await client.acquire("a"));
    const failed = { code: 8, reason: "QUEUE_FULL", metadata: { applied: "no" } };
    const failLast = ({ results }) => ({ results: [results[0], { failed }] });
    let faults = 1;
    proxy.edit = (response) =>
      response.includes('"results"') && faults-- > 0 ? editJson(response, failLast) : response;
    await Promise.all([data.append("log", "a"), data.append("log", "b")]);
    assert.deepEqual([faults < 0, `${(await data.get("log")).value}`], [true, "ab"]);
  });

  test("a write whose response is lost is applied once", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const lease = await client.acquire("a");
    let drops = 1;
    proxy.edit = (response) => (response.includes('"mark"') && drops-- > 0 ? null : response);
    await store.fenced(lease).append("log", "x");
    assert.equal(drops, -1);

    // A grant has no sequence numbers, so its write is not retried.
    drops = 1;
    await assert.rejects(store.fenced(lease.grant()).append("log", "x"), UnavailableError);
    assert.equal(`${(await store.get("a", "log")).value}`, "xx");
  });

  test("a refused retry does not claim that the data is unchanged", async (cluster, viaProxy) => {
    const [proxy, store] = await viaProxy(Store);
    const lease = await cluster.client.acquire("a");
    let takenOver;
    proxy.edit = async (response) => {
      if (!response.includes("revision")) return response;
      takenOver ??= cluster.takeOver("a");
      await takenOver;
      return null;
    };
    await assert.rejects(store.fenced(lease).put("k", "v"), { name: "UnavailableError", message: /may have been/ });
    assert.throws(() => lease.check(), { reason: "STALE_TOKEN" });
  });

  test("stores with different databases are refused, but a dead one is not", async ({ env }) => {
    const other = await TestCluster.start();
    const beside = (address) => new Store({ env: {}, stores: [address, env.LEASEHOLD_STORE] }).get("a", "k");
    await assert.rejects(beside(other.env.LEASEHOLD_STORE), { reason: "WRONG_DATABASE" }).finally(() => other.close());
    assert.equal(await beside("127.0.0.1:1"), undefined);
  });

  test("a plain read is fenced by a lease of another copy of the package, and by `leasehold lock`", async (cluster) => {
    const { client, env } = cluster;
    async function releasedGrant(resource) {
      const grant = await client.run(resource, {}, (lease) => lease.grant());
      await cluster.store.fenced(grant).put("k", "early");
      return cluster.store.fenced(grant);
    }
    const copy = mkdtempSync(`${tmpdir()}/leasehold-`);
    for (const name of ["dist", "package.json"]) {
      cpSync(new URL(`../${name}`, import.meta.url), `${copy}/${name}`, { recursive: true });
    }
    const other = await import(`${copy}/dist/index.js`).finally(() => rmSync(copy, { recursive: true }));
    assert.notEqual(other.Store, Store);
    const [a, b] = [await releasedGrant("a"), await releasedGrant("b")];

    await client.run("a", {}, () => new other.Store(cluster.config).list("a"));
    await assert.rejects(a.put("k", "late"), LeaseLostError);

    const { token, proof } = (await client.acquire("b")).grant();
    const lock = { ...env, LEASEHOLD_RESOURCE: "b", LEASEHOLD_TOKEN: token, LEASEHOLD_PROOF: proof };
    await outputOf(startProgram({ env: lock }, `await new (await import("leasehold-client")).Store().get("b", "k");`));
    await assert.rejects(b.put("k", "late"), LeaseLostError);
  });

  test("a grant without a cluster id gets the configured one", async ({ client, config }) => {
    const grant = { ...(await client.acquire("a")).grant(), cluster_id: "" };
    const store = new Store({ ...config, clusterId: "other-0123456789abcdef" });
    await assert.rejects(store.fenced(grant).put("k", "v"), { reason: "WRONG_CLUSTER" });
  });

  test("the writes that queue behind a failed one share its timeout", async ({ client }, viaProxy) => {
    const [proxy, store] = await viaProxy(Store, { timeout: 2000 });
    const data = store.fenced(await client.acquire("a"));
    await data.put("k", "v");
    proxy.edit = () => null;
    proxy.takeCalls();
    const sent = until(() => proxy.takeCalls().includes("Write"));
    const [first, second] = await Promise.allSettled([data.put("k", "1"), sent.then(() => data.put("k", "2"))]);
    assert.deepEqual([first.reason.reason, second.reason.reason], ["OUTCOME_UNKNOWN", "UNREACHABLE"]);
  });

  test("once records only work that has returned", async ({ client, store }) => {
    const data = store.fenced(await client.acquire("a"));
    await assert.rejects(
      data.once("monday", () => JSON.parse("")),
      SyntaxError,
    );
    assert.deepEqual([await data.once("monday", () => {}), await data.once("monday", assert.fail)], [true, false]);
  });

  test("a grant carries the token and the kind to another process", async ({ client, store, env }) => {
    const reader = store.fenced(JSON.parse(JSON.stringify((await client.acquire("book", { shared: true })).grant())));
    assert.equal(await reader.get("k"), undefined);
    await assert.rejects(reader.put("k", "v"), /the lease is shared/);

    const program = `import { Store, grantFromEnv } from "leasehold-client";
      await new Store().fenced(grantFromEnv()).put("k", "v");
      console.log(JSON.stringify(grantFromEnv()));`;
    const command = ["lock", "pool", "--slots", "2", "--", process.execPath, "--input-type=module", "--eval", program];
    const options = { env, cwd: new URL(".", import.meta.url) };
    const grant = JSON.parse((await promisify(execFile)(process.env.LEASEHOLD_BINARY, command, options)).stdout);
    assert.equal((await store.get("pool#0", "k")).token, grant.token);
    await store.fenced(await client.acquire("pool", { slots: 2 })).write([]);
    await assert.rejects(store.fenced(grant).put("k", "late"), LeaseLostError);
  });
});
