// No server listens at the address, so each error must come before the first request.

import assert from "node:assert/strict";
import { test } from "node:test";
import { Client, Store } from "leasehold-client";

const config = { env: {}, endpoints: ["127.0.0.1:1"], stores: ["127.0.0.1:1"] };

test("a bad argument is refused with its value and what is allowed", async () => {
  const [client, store] = [new Client(config), new Store(config)];
  const data = store.fenced({ fenced_as: "a", token: 1 });
  for (const [action, message] of [
    [() => client.acquire("a", AbortSignal.abort()), /the options is .*AbortSignal/],
    [() => client.acquire(["a"]), /the resource is \[ 'a' \]; allowed: a string of 1 to 256 bytes/],
    [() => client.acquire("\ud83d"), /the resource/],
    [() => client.get("é".repeat(129)), /256 bytes/],
    [() => client.acquire("a", 5000), /the options is 5000; allowed: an object with ttl, wait/],
    [() => client.acquire("a", { retryCount: 3 }), /is 'retryCount'; allowed: ttl, wait/],
    [() => client.acquire("a", { ttl: "30s" }), /ttl is '30s'; allowed: a number of milliseconds from 1 to/],
    [() => client.acquire("a", { wait: Number.NaN }), /wait is NaN/],
    [() => client.acquire("a", { notice: 20_000 }), /to 10000/],
    [() => client.acquire("a", { slots: 1.5 }), /slots is 1.5/],
    [() => client.acquire("a", { slots: 2, shared: true }), /not both/],
    [() => client.acquire("a", { signal: new AbortController() }), /an AbortSignal/],
    [() => client.acquireAll("a"), /an array/],
    [() => client.run("a", () => {}), /run\(resource, \{\}, work\)/],
    [() => data.put("k", { secret: 5 }), /is of type object; allowed: a string or a Uint8Array/],
    [() => data.put("k", "\ud83d"), /unpaired surrogate/],
    [() => data.put("k", "v", { version: 1 }), /allowed: expectedVersion/],
    [() => data.put("k", Buffer.alloc(2 ** 20 + 1)), /at most 1 MiB/],
    [() => store.fenced({ fenced_as: "a", token: 2 ** 53 }), /safe integer/],
    [() => store.fenced({ fenced_as: "a", token: 1, isShared: true }), /isShared/],
  ]) {
    await assert.rejects(async () => action(), { reason: "BAD_FIELD", message }, `${action}`);
  }
});

test("a bad setting is refused without showing a secret", () => {
  const notPem = new URL(import.meta.url).pathname;
  new Client({ ...config, endpoints: ["http://a_b:1/", " [::1]:2"] });
  for (const [settings, message] of [
    [{ endpoints: [] }, /LEASEHOLD_ENDPOINTS/],
    [{ endpoints: ["", " , "] }, /0 addresses/],
    [{ endpoints: ["a:1 b:2"] }, /in endpoints .*separated by commas/],
    [{ endpoints: "a:1" }, /an array/],
    ...["host", "host:0", "host:65536", "https://host:1"].map((it) => [{ endpoints: [it] }, /"; allowed: host:port/]),
    [{ endpoints: ["user:secret@host:1"] }, /^(?!.*secret).*host:port/],
    [{ endpoints: ["host:1?token=secret"] }, /^(?!.*secret).*host:port/],
    [{ endpoint: "a:1" }, /is 'endpoint'; allowed: endpoints/],
    [{ timeout: 0 }, /timeout is 0/],
    [{ bearerFile: "token" }, /needs TLS/],
    [{ caFile: notPem }, /has no certificate/],
    [{ caFile: Buffer.from("secret") }, /of type object; allowed: the path of a file/],
  ]) {
    assert.throws(() => new Client({ ...config, ...settings }), { reason: "BAD_FIELD", message });
  }
});

test("an empty path is refused, and an option overrides an empty variable", () => {
  for (const key of ["caFile", "certFile", "keyFile", "bearerFile"]) {
    assert.throws(() => new Store({ ...config, [key]: "" }), {
      reason: "BAD_FIELD",
      message: RegExp(`${key} is empty`),
    });
  }
  assert.throws(() => new Client({ ...config, env: { LEASEHOLD_CA: "" }, caFile: "missing.pem" }), /missing.pem/);
});
