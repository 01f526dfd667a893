// Which requests a call makes, and where they go: batches, the rounds of a set, leader hints and first calls.

import assert from "node:assert/strict";
import { describe } from "node:test";
import { Client } from "leasehold-client";
import { editJson, HOUR, startProxy, test, until } from "./support.mjs";

const names = (count) => Array.from({ length: count }, (_, n) => `set/${`${n}`.padStart(4, "0")}`);
const heldBy = async ({ client }, name) =>
  (await client.list()).filter(({ holder }) => holder?.name === name).map(({ resource }) => resource);

describe("concurrent calls", { concurrency: 4 }, () => {
  test("concurrent acquires and releases share a request, and each has its own result", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: HOUR });
    await cluster.client.acquire("held");
    const first = await client.acquire("a");
    assert.deepEqual(proxy.takeCalls(), ["Acquire"]);

    const [released, again, refused, waited] = await Promise.allSettled([
      first.release(),
      client.acquire("a"),
      client.acquire("held"),
      client.acquire("b", { wait: HOUR }),
    ]);
    assert.deepEqual([released.status, refused.reason.reason], ["fulfilled", "HELD"]);
    assert.ok(again.value.token > first.token && waited.value.token > again.value.token);
    assert.deepEqual(proxy.takeCalls(), ["Batch"]);
  });

  test("a waiter that a batch has queued gets its lease, or WAIT_OVER", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy();
    const held = await cluster.client.acquireAll(["a", "b", "c"]);
    await client.get("a");
    const waiter = client.acquire("a", { wait: HOUR });
    const short = ["b", "c"].map((name) => assert.rejects(client.acquire(name, { wait: 1 }), { reason: "WAIT_OVER" }));
    const other = client.acquire("free");
    await Promise.all([...short, other]);
    await held.release();
    assert.ok((await waiter).token > (await other).token);
    assert.equal(proxy.takeCalls().filter((it) => it === "Batch").length, 1);
  });

  test("a waiter that a batch has queued fails at the limit of waiting calls", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: 3000 });
    await cluster.client.acquire("a");
    const error = { code: "resource_exhausted", reason: "QUEUE_FULL", retryAfter: "0.1s", metadata: { applied: "no" } };
    proxy.refusal = (request) => (request.includes("/Acquire ") ? error : undefined);
    const waiter = client.acquire("a", { ttl: HOUR, wait: HOUR });
    await Promise.all([assert.rejects(waiter, { reason: "QUEUE_FULL" }), client.acquire("free")]);
    assert.equal(proxy.takeCalls()[0], "Batch");
    await until(async () => (await cluster.client.list("a"))[0].queueLength === 0);
  });

  test("a silent batch delays no later call, and an abort ends only its own call", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: 60_000 });
    const stop = new AbortController();
    proxy.edit = (response) => (response.includes('"acquired"') ? "" : response);
    const [aborted, kept] = [client.acquire("a", { signal: stop.signal }), client.acquire("b")];
    await until(async () => (await cluster.client.list()).length === 2);
    await client.acquire("c");
    stop.abort();
    await assert.rejects(aborted, { name: "AbortError" });
    proxy.edit = (response) => response;
    assert.equal((await kept).token, (await cluster.client.get("b"))[0].token);
    await until(async () => (await cluster.client.get("a")).length === 0);
  });
});

describe("a set", { concurrency: 2 }, () => {
  test("a thousand free resources take one request, and so does their release", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: 60_000 });
    // A busy machine can add hedged requests, so this test looks only at the first.
    const itemsOfFirstBatch = (field) => {
      const { text } = proxy.requests.find((it) => it.text.includes(field));
      return text.match(/"requestId"/g).length;
    };
    const set = await client.acquireAll(names(1000), { ttl: HOUR });
    assert.equal(itemsOfFirstBatch('"resource"'), 1000);
    await set.release();
    assert.equal(itemsOfFirstBatch('"workStopped"'), 1000);
    assert.deepEqual(await client.list(), []);
  });

  test("a set that exceeds the limits of a batch is acquired in order", async ({ client }) => {
    const set = await client.acquireAll(names(1100), { ttl: HOUR, note: "n".repeat(1024) });
    const tokens = set.leases.map(({ token }) => token);
    assert.deepEqual([tokens.length, tokens], [1100, tokens.toSorted()]);
  });

  test("a waiting set holds no later resource, even after a fault", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { holder: "set" });
    const held = await cluster.client.acquire("b");
    proxy.editRequest = (it) => it.replace(/"predecessorId":"[^"]*",/g, ({ length }) => " ".repeat(length));
    const waiter = client.acquireAll(["d", "c", "b", "a"], { wait: HOUR, lockDelay: HOUR });
    await until(async () => (await cluster.client.list("b"))[0].queueLength === 1);
    assert.deepEqual(await heldBy(cluster, "set"), ["a"]);
    assert.ok(proxy.requests.some(({ text }) => text.includes("workStopped")));
    await held.release();
    await waiter;
    assert.deepEqual(await heldBy(cluster, "set"), ["a", "b", "c", "d"]);
  });

  test("the application never sees PREDECESSOR_NOT_HELD", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { holder: "set" });
    proxy.editRequest = (it) => it.replace(/(?<="predecessorId":")[^"]*/, Buffer.alloc(16, 1).toString("base64"));
    await client.acquireAll(["a", "b", "c"]);
    assert.deepEqual(await heldBy(cluster, "set"), ["a", "b", "c"]);
    assert.deepEqual([...new Set(proxy.takeCalls())], ["Batch", "Acquire"]);
  });
});

test("a list requests each page once, whatever the names look like", async (cluster, viaProxy) => {
  const [proxy, client] = await viaProxy();
  const all = ["a", 'b,"nextPageToken":"x"', "c\\", "d", 'e,"nextPageToken":"x"'];
  for (const name of all) await cluster.client.acquire(name);
  proxy.editRequest = (request) => request.replace('"pageSize":10000', '"pageSize":    2');
  const listed = (await client.list()).map(({ resource }) => resource);
  assert.deepEqual([listed, proxy.takeCalls()], [all, ["List", "List", "List"]]);
});

describe("the way to the leader", { concurrency: 4 }, () => {
  test("the first acquire reuses the connection of the survey", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    await client.acquire("a", { wait: HOUR });
    assert.equal(proxy.requests.find(({ method }) => method === "Acquire").connection, proxy.requests[0].connection);
  });

  test("an observer yields its first result without a watch", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    proxy.drops = (request) => request.includes("/Watch ");
    assert.deepEqual(await client.observe("a").next(), { done: false, value: undefined });
  });

  test("a leader hint moves the client, but not back to a silent leader", async ({ env }) => {
    // Two proxies make one node look like two.
    const proxies = [await startProxy(env.LEASEHOLD_ENDPOINTS), await startProxy(env.LEASEHOLD_ENDPOINTS)];
    let [leader, silent] = [0, undefined];
    for (const [at, proxy] of proxies.entries()) {
      const status = { nodeId: `${at + 1}`, role: at === 0 ? "NODE_ROLE_LEADER" : "NODE_ROLE_FOLLOWER" };
      proxy.edit = (response) => {
        if (at === silent) return "";
        if (response.includes('"role"')) return editJson(response, (body) => ({ ...body, ...status }));
        return at === leader ? response : response.replace("\r\n", `\r\nleasehold-leader-id: ${leader + 1}\r\n`);
      };
    }
    const client = new Client({ env: {}, endpoints: proxies.map(({ address }) => address) });
    const usedByPair = async () => {
      await client.run("a", {}, () => {});
      return proxies.map((proxy) => proxy.takeCalls().length > 0);
    };
    try {
      await usedByPair();
      leader = 1;
      await usedByPair();
      assert.deepEqual(await usedByPair(), [false, true]);

      silent = 1;
      assert.deepEqual(await usedByPair(), [true, true]);
      assert.deepEqual(await usedByPair(), [true, false]);

      silent = undefined;
      await until(async () => (await usedByPair())[1]);
    } finally {
      await client.close();
      for (const proxy of proxies) proxy.close();
    }
  });
});
