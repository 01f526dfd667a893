// What the conformance suite cannot see: the event loop, signals, the process's life, and the methods that take work.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { getEventListeners, once } from "node:events";
import { describe } from "node:test";
import { inspect } from "node:util";
import { Client, HeldError, LeaseLostError, UnavailableError } from "leasehold-client";
import { HOUR, startProgram, TTL, test, until, untilRenewed } from "./support.mjs";

describe("a blocked event loop", () => {
  test("the signal is aborted at its first query", async (cluster) => {
    // A rival in another process gets the lease while this one blocks. It bypasses the relay, which is blocked too.
    const status = await fetch(`http://${cluster.env.LEASEHOLD_ENDPOINTS}/leasehold.lease.v1.ClusterService/Status`, {
      method: "POST",
      headers: { "content-type": "application/json", connection: "close" },
      body: "{}",
    });
    const node = (await status.json()).members[0].clientAddress;
    const queries = [
      (signal) => signal.aborted,
      (signal) => signal.reason instanceof LeaseLostError,
      (signal) => assert.throws(() => signal.throwIfAborted(), /event loop was blocked/) ?? true,
    ];
    const leases = await Promise.all([0, 1, 2].map((n) => cluster.client.acquire(`a/${n}`, { ttl: 3000 })));
    const set = await cluster.client.acquireAll(["b", "c"], { ttl: 3000 });
    execFileSync(process.env.LEASEHOLD_BINARY, ["--endpoints", node, "lock", "c", "--wait", "1m", "--", "true"]);

    for (const [n, query] of queries.entries()) assert.ok(query(leases[n].signal), `${query}`);
    assert.ok(set.signal.aborted);
  });

  test("a call does not blame the node for the time in which the loop was blocked", async (_, viaProxy) => {
    const [, client] = await viaProxy(Client, { timeout: 2000 });
    const holders = client.get("a");
    Atomics.wait(new Int32Array(new SharedArrayBuffer(4)), 0, 0, 3000);
    assert.deepEqual(await holders, []);
  });

  test("a loop over resolved promises loses its lease, and the error says why", async ({ client }) => {
    const job = client.run("a", { ttl: 2000 }, async (lease) => {
      while (!lease.signal.aborted) await Promise.resolve();
    });
    await assert.rejects(job, { name: "LeaseLostError", message: /event loop was blocked/ });
  });
});

describe("leases", { concurrency: 4 }, () => {
  test("run releases after success and abandons after an error", async ({ client }) => {
    assert.equal(await client.run("a", { lockDelay: HOUR }, (lease) => lease.resource), "a");
    const failure = new Error("failed");
    const failing = () => {
      throw failure;
    };
    await assert.rejects(client.run("a", { lockDelay: HOUR }, failing), (error) => error === failure);
    await assert.rejects(client.acquire("a"), { name: "HeldError", reason: "IN_LOCK_DELAY" });
    assert.equal(client.stats().losses, 0);
  });

  test("run fails after a stop notice, while fenced writes still work", async ({ client, store }) => {
    const job = client.run("a", { maxHold: 1 }, async (lease) => {
      await until(() => lease.signal.aborted);
      await store.fenced(lease).put("status", "saved");
      lease.signal.throwIfAborted();
    });
    await assert.rejects(job, (error) => error.reason === "LEASE_LOST" && error.cause.reason === "STOP_NOTICE");
    await assert.rejects(
      client.run("a", { maxHold: 1 }, (lease) => until(() => lease.signal.aborted)),
      LeaseLostError,
    );
    assert.equal(`${(await store.get("a", "status")).value}`, "saved");
    assert.equal(client.stats().losses, 2);
  });

  test("a signal that is first read after a stop notice or a release has the first cause", async ({ client }) => {
    const [set, released] = [await client.acquireAll(["a", "b"]), await client.acquire("c")];
    await released.release();
    await client.close();
    await set.release();
    assert.deepEqual([set.signal.reason.reason, set.get("b").signal.reason.reason], ["STOP_NOTICE", "STOP_NOTICE"]);
    assert.equal(released.signal.reason, await released.lost);
    assert.match(released.signal.reason.message, /this process has ended it/);
  });

  test("disposal abandons a lease, unless it was released", async (cluster) => {
    const released = await cluster.client.acquire("a", { lockDelay: HOUR });
    await released.release();
    await released[Symbol.asyncDispose]();
    await (await cluster.client.acquireAll(["a", "b"], { lockDelay: HOUR }))[Symbol.asyncDispose]();
    await assert.rejects(cluster.client.acquire("b"), { reason: "IN_LOCK_DELAY" });

    const lost = await cluster.client.acquire("c");
    await cluster.takeOver("c");
    await assert.rejects(lost[Symbol.asyncDispose](), LeaseLostError);
  });

  test("a process stays alive while it has a lease, and exits after the release", async (cluster) => {
    const leader = startProgram(
      cluster,
      `await client.observe("a").next();
       const lease = await client.acquire("a", { ttl: ${TTL} });
       lease.signal.addEventListener("abort", () => lease.release().then(() => console.log("released")));`,
    );
    const [output, exit] = [once(leader.stdout, "data"), once(leader, "close")];
    await until(async () => (await cluster.client.get("a")).length > 0);
    await cluster.revoke("a");
    assert.equal(`${await Promise.race([output, exit])}`, "released\n");
    assert.deepEqual(await exit, [0, null]);
  });

  test("the connection for renewals is open before the work starts", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    await client.run("a", { ttl: TTL }, async (lease) => {
      await until(() => proxy.requests.filter((it) => it.method === "Status").length === 2);
      const { accepted } = proxy;
      await untilRenewed(lease);
      assert.ok(proxy.requests.find((it) => it.method === "Renew").connection <= accepted);
    });
  });

  test("a lease survives the silent loss of all its connections", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, {}, 9);
    const lease = await client.acquire("a", { ttl: TTL });
    await Promise.all(Array.from({ length: 20 }, () => client.get("a")));
    const { accepted } = proxy;
    proxy.edit = (response, connection) => (connection <= accepted ? "" : response);

    await untilRenewed(lease);
    assert.ok(client.stats().failedRenewals > 0);
    assert.equal((await client.get("a"))[0].token, lease.token);
  });

  test("a wait without a limit lasts until its signal aborts, and leaves no claim", async ({ client }) => {
    const [warnings, stop] = [[], new AbortController()];
    process.on("warning", ({ name }) => name !== "Warning" && warnings.push(name));
    await client.acquire("b", { maxHold: Infinity });
    const names = Array.from({ length: 20 }, (_, n) => [`a/${n}`, "b"]);
    const waits = names.map((it) =>
      client.acquireAll(it, { ttl: HOUR, lockDelay: HOUR, wait: Infinity, signal: stop.signal }),
    );
    await until(async () => (await client.list("b"))[0].queueLength === names.length);
    stop.abort();

    for (const { reason } of await Promise.allSettled(waits)) assert.equal(reason, stop.signal.reason);
    await until(async () => (await client.list()).length === 1 && (await client.list())[0].queueLength === 0);
    assert.deepEqual([warnings, getEventListeners(stop.signal, "abort")], [[], []]);
  });

  test("an outage never looks like a held resource", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: 3000 });
    await client.run("a", {}, () => {});
    proxy.edit = () => null;
    for (const wait of [0, 100]) await assert.rejects(client.acquire("b", { wait }), UnavailableError);

    // This waiter's time runs out during the outage. The resource is free afterwards.
    const [patientProxy, patient] = await viaProxy();
    const first = await cluster.client.acquire("a");
    const queueLength = async () => (await cluster.client.list("a"))[0].queueLength;
    const wait = patient.acquire("a", { wait: 3000 });
    await until(async () => (await queueLength()) === 1);
    patientProxy.edit = () => null;
    await until(async () => (await queueLength()) === 0);
    await first.release();
    patientProxy.edit = (response) => response;
    assert.ok((await wait).token > first.token);
    await assert.rejects(cluster.client.acquire("a"), HeldError);
  });

  test("a signal that has already aborted ends an acquire", async ({ client }) => {
    await client.get("a");
    await assert.rejects(client.acquire("a", { signal: AbortSignal.abort() }), { name: "AbortError" });
    assert.deepEqual([client.stats().waiting, await client.list()], [0, []]);
  });

  test("a client is not refused by its own delayed Cancel", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    const first = await client.acquire("a");
    let isRefused = false;
    proxy.drops = (request) => request.includes("workStopped") && !isRefused;
    proxy.edit = (response) => {
      isRefused ||= response.includes("HELD");
      return response;
    };
    const release = first.release();
    await until(() => proxy.takeCalls().includes("Cancel")); // Otherwise both calls would share a batch.
    await Promise.all([release, client.acquire("a")]);
    assert.ok(isRefused);
  });

  test("a Cancel goes on after all nodes have refused the bearer token", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    const first = await client.acquire("a", { ttl: HOUR });
    const error = { code: "unauthenticated", reason: "NOT_AUTHENTICATED", metadata: { applied: "no" } };
    proxy.refusal = (request) => (request.includes("workStopped") ? error : undefined);
    await assert.rejects(first.release(), { reason: "NOT_AUTHENTICATED" });
    proxy.refusal = undefined;
    assert.ok((await client.acquire("a")).token > first.token);
  });

  test("a signal ends the wait for the client's own Cancel", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: HOUR });
    const [first, stop] = [await client.acquire("a"), new AbortController()];
    let dropsAfterRefusal;
    proxy.drops = (request) => request.includes("workStopped") && ++dropsAfterRefusal !== 0;
    proxy.edit = (response) => {
      if (response.includes("HELD")) dropsAfterRefusal = 0;
      return response;
    };
    const release = first.release();
    await until(() => proxy.takeCalls().includes("Cancel"));
    const second = client.acquire("a", { signal: stop.signal });
    await until(() => dropsAfterRefusal > 1);
    stop.abort();
    await assert.rejects(second, { name: "AbortError" });
    proxy.drops = () => false;
    await release;
  });

  test("run reports the loss of a lease, although another one of its set has long ended", async (cluster) => {
    const job = cluster.client.run(["a", "b"], { ttl: 2000 }, async (set) => {
      const expiresAt = performance.now() + set.get("a").remaining();
      await set.get("a").release();
      await until(() => performance.now() > expiresAt);
      await untilRenewed(set.get("b"));
      await cluster.takeOver("b");
    });
    await assert.rejects(job, { name: "LeaseLostError", message: /the lease on b/ });
  });

  test("run with several resources fails if one of them gets a stop notice", async (cluster) => {
    const job = cluster.client.run(["a", "b"], { ttl: TTL }, async (set) => {
      await Promise.all([cluster.revoke("b"), once(set.signal, "abort")]);
      assert.ok(!set.get("a").signal.aborted);
    });
    await assert.rejects(job, (error) => /b with token.*revoked/.test(error.message) && !error.cause);
    assert.deepEqual(await cluster.client.list(), []);
  });

  test("an unsafe integer is refused, and its claim is cancelled", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy();
    proxy.edit = (response) => response.replace(/"token":"\d\d/, '"token":"99');
    await assert.rejects(client.acquire("a"), { reason: "BAD_FIELD", message: /is 99\d+; allowed: at most 2\^53/ });
    assert.deepEqual(await cluster.client.list(), []);
  });

  test("resources are acquired in the byte order of UTF-8", async ({ client }) => {
    const names = ["\uff21", "\u{1f600}"]; // `sort` gives the opposite order.
    const set = await client.acquireAll(names.toReversed());
    for (const items of [set.leases, await client.list()])
      assert.deepEqual(
        items.map((it) => it.resource),
        names,
      );
  });

  test("a logger that throws and a listener that releases stop nothing", async (_, viaProxy) => {
    const fail = () => assert.fail("the disk is full");
    const [, client] = await viaProxy(Client, { logger: { warn: async () => fail(), error: fail } });
    const [kept, short] = [await client.acquire("a", { ttl: TTL }), await client.acquire("b", { maxHold: 100 })];
    await new Promise((resolve) => short.signal.addEventListener("abort", () => resolve(short.release())));
    await untilRenewed(kept);
    assert.doesNotMatch(inspect([client, kept], { depth: 9, showHidden: true }), /requestId/);
  });

  test("get knows slots", async (cluster) => {
    const options = { slots: 2, note: "here" };
    const leases = [await cluster.client.acquire("pool", options), await cluster.client.acquire("pool", options)];
    const holders = (await cluster.client.get("pool")).map(({ slot, token, note }) => ({ slot, token, note }));
    assert.deepEqual(
      holders,
      leases.map(({ slot, token }) => ({ slot, token, note: "here" })),
    );
  });

  test("a break, a signal and close each end an observer and its connection", async (cluster, viaProxy) => {
    const [proxy, client] = await viaProxy();
    const stop = new AbortController();
    for (const [end, expected] of [
      [(observer) => observer.return(), undefined],
      [(observer) => Promise.all([observer.next(), stop.abort()]), "AbortError"],
      [(observer) => Promise.all([observer.next(), client.close()]), "LeaseholdError"],
    ]) {
      const observer = client.observe("a", { signal: stop.signal.aborted ? undefined : stop.signal });
      assert.deepEqual(await observer.next(), { done: false, value: undefined });
      const lease = await cluster.client.acquire("a");
      assert.equal((await observer.next()).value.token, lease.token);
      await lease.release();
      await observer.next();
      const { open } = proxy;
      assert.equal(
        await end(observer).then(
          () => undefined,
          (error) => error.name,
        ),
        expected,
      );
      await until(() => proxy.open < open);
    }
  });
});

describe("many leases", () => {
  test("a burst of acquires that may wait reuses its connections", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy();
    await client.get("a");
    await Promise.all(Array.from({ length: 400 }, (_, n) => client.acquire(`many/${n}`, { wait: 60_000 })));
    assert.ok(proxy.accepted < 400, `${proxy.accepted} connections`);
  });

  test("thousands of concurrent acquires share a few connections", async (_, viaProxy) => {
    const [proxy, client] = await viaProxy(Client, { timeout: 60_000 });
    const leases = await Promise.all(
      Array.from({ length: 1500 }, (_, n) => client.acquire(`many/${n}`, { ttl: 15_000 })),
    );
    await untilRenewed(leases.at(-1));
    assert.deepEqual([client.stats().held, (await client.list()).length], [1500, 1500]);
    assert.ok(proxy.accepted < 100, `${proxy.accepted} connections`);
  });
});
