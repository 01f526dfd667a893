// The library in Node's runtime: its clocks, its thread pool, its async contexts, and the shutdown of a process.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { once } from "node:events";
import { mkdtempSync, readFileSync, rmSync } from "node:fs";
import { tmpdir } from "node:os";
import { describe } from "node:test";
import { Client, Store } from "leasehold-client";
import { HOUR, outputOf, startModule, startProgram, TTL, test, until, untilRenewed } from "./support.mjs";

describe("the runtime", { concurrency: 4 }, () => {
  test("a suspension counts after os.uptime() has failed or changed its origin", async (cluster) => {
    const program = `import os from "node:os";
      const [{ uptime }, { now }] = [os, Date];
      const [first, second] = await Promise.all([1, 3].map((n) => client.acquire("a" + n, { ttl: n * ${HOUR} })));
      for (os.uptime of [() => Number.NaN, () => uptime() - 1e6, assert.fail]) first.check();

      Date.now = () => now() + ${HOUR};
      assert.throws(() => first.check(), { reason: "LEASE_LOST" });
      second.check();
      os.uptime = () => uptime() - 1e6 + 3 * 3600;
      assert.throws(() => second.check(), { reason: "LEASE_LOST" });`;
    await outputOf(startProgram(cluster, program));
  });

  test("without /proc/uptime, a step of the uptime's seconds is no suspension", async (cluster) => {
    const program = `import fs from "node:fs"; import os from "node:os"; import module from "node:module";
      import { suspendedTime } from "../dist/suspension.js";
      const { now } = Date;
      fs.readFileSync = assert.fail;
      module.syncBuiltinESMExports();
      for (os.uptime of [() => 100, () => 101]) assert.ok(suspendedTime() < 10);
      [os.uptime, Date.now] = [() => 101 + 3600, () => now() + ${HOUR}];
      assert.ok(suspendedTime() > ${HOUR} - 10);`;
    await outputOf(startProgram(cluster, program));
  });

  test("mocked timers do not stop the renewals", async (cluster) => {
    const program = `import { mock } from "node:test";
      import { scheduler } from "node:timers/promises";
      mock.timers.enable({ apis: ["setTimeout"] });
      await client.run("a", { ttl: ${TTL} }, async (lease) => {
        for (let before = Infinity; lease.remaining() <= before; await scheduler.yield()) {
          lease.check();
          before = lease.remaining();
        }
      });`;
    await outputOf(startProgram(cluster, program));
  });

  test("a full thread pool delays neither a lookup nor a new bearer token", async ({ env }) => {
    const directory = mkdtempSync(`${tmpdir()}/leasehold-`);
    execFileSync(process.env.LEASEHOLD_BINARY, ["certs", `${directory}/certs`], { stdio: "ignore" });
    execFileSync("mkfifo", [`${directory}/fifo`]);
    const program = `import fs from "node:fs";
      import { Credentials } from "../dist/credentials.js";
      const [caFile, bearerFile, fifo] = ["certs/ca.pem", "token", "fifo"].map((name) => "${directory}/" + name);
      let isPoolFull = true;
      fs.open(fifo, () => { isPoolFull = false; }); // It blocks until the FIFO has a writer.
      try {
        await client.run("a", {}, () => {});

        fs.writeFileSync(bearerFile, "old");
        const credentials = new Credentials({ caFile, bearerFile, certFile: "", keyFile: "" });
        fs.writeFileSync(bearerFile, "new");
        setInterval(() => {}, ${HOUR});
        await credentials.reload();
        console.log(credentials.bearer, isPoolFull);
      } finally {
        fs.openSync(fifo, "w");
      }
      process.exit();`;
    const byName = { LEASEHOLD_ENDPOINTS: env.LEASEHOLD_ENDPOINTS.replace("127.0.0.1", "localhost") };
    const output = outputOf(startProgram({ env: { ...byName, UV_THREADPOOL_SIZE: 1 } }, program));
    assert.equal(await output.finally(() => rmSync(directory, { recursive: true })), "new true");
  });

  test("no background work runs in the context of the request that loaded the library", async ({ env }) => {
    const program = `import { AsyncLocalStorage } from "node:async_hooks";
      import http from "node:http";
      import { createRequire } from "node:module";
      const [storage, seen, { request }] = [new AsyncLocalStorage(), {}, http];
      const note = (what) => { seen[what] ??= storage.getStore() ?? "none"; };
      http.request = (options, ...rest) => (note(options.path.split("/").pop()), request(options, ...rest));
      await storage.run("request", async () => {
        const { Client, Store } = createRequire(process.cwd() + "/")("leasehold-client");
        const client = new Client({ logger: { warn: () => note("log"), error() {} } });
        const lease = await client.acquire("a", { ttl: 3000 });
        lease.signal.addEventListener("abort", () => note("listener"));
        await client.run(["b", "c"], {}, () => {});
        const data = new Store().fenced(lease);
        await data.put("k", "v");
        await Promise.all([data.put("k", "v"), data.put("k", "v")]);
        while (!seen.Renew) await new Promise((resolve) => setTimeout(resolve, 10));
        await client.close();
        await lease.release();
      });
      console.log(JSON.stringify(seen));`;
    const background = ["Status", "Renew", "log", "listener", "Cancel", "Batch", "WriteBatch"].map((what) => [
      what,
      "none",
    ]);
    const seen = JSON.parse(await outputOf(startModule(env, program)));
    assert.deepEqual(seen, { Acquire: "request", Write: "request", ...Object.fromEntries(background) });
  });

  test("a listener that throws or closes again hides no stop notice, and a closed client lets the process exit", async (cluster) => {
    const program = `process.on("uncaughtException", ({ message }) => console.log(message));
      const set = await client.acquireAll(["a", "b"], { ttl: ${HOUR} });
      set.get("a").signal.addEventListener("abort", () => assert.fail("thrown"));
      set.get("a").signal.addEventListener("abort", () => client.close());
      await client.close();
      set.check();
      console.log(set.signal.aborted, set.get("b").signal.aborted);`;
    const lines = (await outputOf(startProgram(cluster, program))).split("\n");
    assert.deepEqual(lines.sort(), ["thrown", "true true"]);
    assert.equal((await cluster.client.list()).length, 2);
  });

  test("the guide's job saves its state after SIGTERM, and releases its lease", async ({ client, store, env }) => {
    const guide = readFileSync(new URL("../README.md", import.meta.url), "utf8");
    const job = startModule(env, guide.match(/\/\/ shutdown.mjs\n(.*?)```/s)[1]);
    await once(job.stdout, "readable");
    job.kill("SIGTERM");
    assert.match(await outputOf(job), /not finished: .*the client was closed/);
    assert.deepEqual([`${(await store.get("jobs/import", "status")).value}`, await client.list()], ["interrupted", []]);
  });

  test("work outlives the close of both clients, and then no connection is left", async (cluster, viaProxy) => {
    const [[nodeProxy, client], [storeProxy, store]] = [await viaProxy(Client), await viaProxy(Store)];
    const job = client.run("a", { ttl: TTL }, async (lease) => {
      await store.fenced(lease).put("status", "running");
      await Promise.all([once(lease.signal, "abort"), client.close(), store.close()]);
      await untilRenewed({ remaining: () => lease.remaining(), signal: new AbortController().signal });
      await assert.rejects(cluster.client.acquire("a"), { reason: "HELD" });
      await assert.rejects(store.get("a", "status"), { reason: "CLOSED" });
      await store.fenced(lease).put("status", "saved");
    });
    await assert.rejects(job, (error) => /the client was closed/.test(error.message) && !error.cause);
    assert.equal(`${(await cluster.store.get("a", "status")).value}`, "saved");
    await until(() => nodeProxy.open + storeProxy.open === 0);
    assert.deepEqual(await cluster.client.list(), []);
  });
});
