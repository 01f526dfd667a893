// The input that the table in tests/conformance cannot reach: options, reloads, and names in messages.

import assert from "node:assert/strict";
import { execFileSync } from "node:child_process";
import { mkdtempSync, readFileSync, rmSync, writeFileSync } from "node:fs";
import { tmpdir } from "node:os";
import { describe, it } from "node:test";
import { Client } from "leasehold-client";
import { withDefaults } from "../dist/config.js";
import { Credentials } from "../dist/credentials.js";
import { test, until } from "./support.mjs";

describe("input", { concurrency: 4 }, () => {
  test("options are read like the variables", async ({ client, env }) => {
    const { cluster_id } = (await client.acquire("a")).grant();
    const endpoints = ["", `\uFEFFHTTP://${env.LEASEHOLD_ENDPOINTS}/ ,${env.LEASEHOLD_ENDPOINTS},\r\n`];
    const other = new Client({ env: {}, endpoints, clusterId: `\u00a0${cluster_id}\r` });
    await assert.rejects(other.acquire("a"), { reason: "HELD" });
    await other.close();
    assert.equal(withDefaults({ env: {}, caFile: " ca.pem\r" }).caFile, "ca.pem");
  });

  it("a reload refuses a partly written CA file, and keeps the old one", async (t) => {
    const directory = mkdtempSync(`${tmpdir()}/leasehold-`);
    t.after(() => rmSync(directory, { recursive: true }));
    execFileSync(process.env.LEASEHOLD_BINARY, ["certs", directory], { stdio: "ignore" });
    const [caFile, lines] = [`${directory}/ca.pem`, []];
    const logger = { warn: (line) => lines.push(line), error() {} };
    const credentials = new Credentials(withDefaults({ env: {}, caFile, logger }));
    const [{ tls }, ca] = [credentials, readFileSync(caFile, "utf8")];

    writeFileSync(caFile, ca + ca.slice(0, 200));
    void credentials.reload();
    await until(() => lines.length > 0);
    assert.match(lines[0], /ca.pem \(LEASEHOLD_CA\) has a PEM block that is truncated/);
    assert.equal(credentials.tls, tls);
  });

  test("a name cannot imitate the fields of a log line or the words of an error", async (cluster, viaProxy) => {
    const [name, quoted, lines] = ['a" token=1', String.raw`"a\" token=1"`, []];
    const logger = { warn: (line) => lines.push(line), error() {} };
    const [, client] = await viaProxy(Client, { holder: "ann with token 1", logger });
    const lease = await client.acquire(name, { maxHold: 1 });
    await until(() => lines.length > 0);
    assert.ok(lines[0].endsWith(` resource=${quoted} token=${lease.token}`), lines[0]);
    assert.equal(`${lease}`, `${quoted} with token ${lease.token}`);
    const message = `${quoted} was not acquired within 1ms: it is held by "ann with token 1" with token ${lease.token}`;
    let refusal;
    // Retry, because on a busy machine the read of the holder after the wait can time out.
    await until(async () => {
      refusal = await cluster.client.acquire(name, { wait: 1 }).then(assert.fail, (error) => error);
      return refusal.message !== `${quoted} was not acquired within 1ms`;
    });
    assert.equal(refusal.message, message);
  });
});
