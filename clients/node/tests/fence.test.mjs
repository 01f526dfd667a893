// The database is a stub here. The tests with a real one are in tests/system.

import assert from "node:assert/strict";
import { EventEmitter } from "node:events";
import { Client } from "leasehold-client";
import { test } from "./support.mjs";

/** Its fence asks for a prune of these prefixes. `prunes` has the parameters of the further statements. */
function databaseWithPruneOf(...prefixes) {
  const prunes = [];
  async function query({ text, values }) {
    if (text.includes("fence_leases")) return { rows: [[JSON.stringify(prefixes)]] };
    prunes.push(values);
    return { rows: [[""]] };
  }
  return Object.assign(new EventEmitter(), { query, prunes });
}

test("a fence refuses what is not a client, without showing it", async ({ client }) => {
  const lease = await client.acquire("a");
  for (const wrong of [undefined, "postgres://user:secret@host", { password: "secret", query() {} }]) {
    await assert.rejects(lease.fence(wrong), { reason: "BAD_FIELD", message: /^(?!.*secret).*pool.connect/ });
  }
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

  assert.deepEqual(allowed.prunes, [["a/b/", `{"a/b/c":${lease.token}}`]]);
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
