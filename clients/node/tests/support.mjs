import { spawn } from "node:child_process";
import { once } from "node:events";
import { connect, createServer } from "node:net";
import { text } from "node:stream/consumers";
import { test as nodeTest } from "node:test";
import { setTimeout as sleep } from "node:timers/promises";
import { Client } from "leasehold-client";
import { TestCluster } from "leasehold-client/testing";

export const HOUR = 3_600_000;
/** A lease with this ttl survives a stall of the machine for two seconds. */
export const TTL = 6000;

/**
 * Declares a test with a cluster of its own. `body` gets the cluster, and `viaProxy`, which returns a proxy and a client
 * or store behind it.
 */
export function test(name, body) {
  nodeTest(name, { timeout: 120_000 }, async () => {
    const cleanups = [];
    const cluster = await TestCluster.start();
    async function viaProxy(Class = Client, config = {}, copies = 1) {
      const proxy = await startProxy(cluster.env[Class === Client ? "LEASEHOLD_ENDPOINTS" : "LEASEHOLD_STORE"]);
      const client = new Class({
        env: {},
        endpoints: Array(copies).fill(proxy.address),
        stores: [proxy.address],
        ...config,
      });
      cleanups.push(async () => {
        proxy.edit = (response) => response;
        if (Class === Client) Client.abandonLeases(client);
        await client.close();
        proxy.close();
      });
      return [proxy, client];
    }
    try {
      await body(cluster, viaProxy);
    } finally {
      await Promise.allSettled(cleanups.map((cleanup) => cleanup()));
      await cluster.close();
      cluster.reconnect(); // A late timer must not throw.
    }
  });
}

/** Runs a module in a child process, which has `client` and `assert`. */
export function startProgram({ env }, source) {
  const program = `import assert from "node:assert/strict"; import { Client } from "leasehold-client";
    const client = new Client({ logger: { warn() {}, error() {} } }); ${source}`;
  return startModule(env, program);
}

export function startModule(env, source) {
  const options = { env, cwd: new URL(".", import.meta.url), stdio: ["ignore", "pipe", "inherit"] };
  return spawn(process.execPath, ["--input-type=module", "--eval", source], options);
}

/** Waits until the process has exited by itself and without an error, and returns its output. */
export async function outputOf(child) {
  const [output, [status]] = await Promise.all([text(child.stdout), once(child, "close")]);
  if (status !== 0) throw new Error(`the program has exited with ${status}, after: ${output}`);
  return output.trim();
}

export async function until(condition) {
  for (let round = 0; !(await condition()); round++) {
    if (round === 6000) throw new Error(`waited a minute for ${condition}`);
    await sleep(10);
  }
}

/** Waits until a renewal has extended the lease. It fails if the lease gets a stop notice first. */
export async function untilRenewed(lease) {
  const validUntil = () => performance.now() + lease.remaining();
  const before = validUntil();
  await until(() => lease.signal.aborted || validUntil() > before + 500);
  lease.signal.throwIfAborted();
}

/** Changes the body of a small HTTP response. */
export function editJson(response, edit) {
  const [head, body] = response.split("\r\n\r\n");
  const edited = JSON.stringify(edit(JSON.parse(body)));
  return `${head.replace(/(?<=content-length: )\d+/, edited.length)}\r\n\r\n${edited}`;
}

/**
 * A TCP proxy. `edit` gets each response and the number of its connection, from 1. The connection is closed if `edit`
 * returns `null`, or if `drops` returns true for a request. If `refusal` returns an error, the proxy answers with it.
 * `editRequest` must keep the length of a request. `requests` has the method, the connection and the text of each.
 */
export async function startProxy(target) {
  const proxy = { accepted: 0, open: 0, drops: () => false, edit: (response) => response, close: () => server.close() };
  proxy.requests = [];
  /** Returns the methods of the requests since the last call, without those of the survey and the renewals. */
  proxy.takeCalls = () => proxy.requests.splice(0).flatMap(({ method }) => (/Status|Renew/.test(method) ? [] : method));
  const server = createServer((client) => {
    const [number, node] = [++proxy.accepted, connect(Number(target.split(":")[1]), "127.0.0.1")];
    let current = { text: "" };
    proxy.open++;
    client.on("close", () => proxy.open--);
    client.on("data", (request) => {
      const method = `${request}`.match(/^POST \S+\/(\w+) /)?.[1];
      if (method) {
        current = { method, connection: number, text: "" };
        proxy.requests.push(current);
      }
      current.text += request;
      const body = JSON.stringify(proxy.refusal?.(`${request}`));
      if (body) client.end(`HTTP/1.1 401 \r\nconnection: close\r\ncontent-length: ${body.length}\r\n\r\n${body}`);
      else if (proxy.drops(`${request}`)) client.destroy();
      else node.write(proxy.editRequest?.(`${request}`) ?? request);
    });
    node.setEncoding("latin1").on("data", async (response) => {
      const edited = await proxy.edit(response, number);
      if (edited === null) client.destroy();
      else client.write(edited, "latin1");
    });
    for (const socket of [client, node])
      socket.on("error", () => {}).on("close", () => [client.destroy(), node.destroy()]);
  });
  await once(server.listen(0, "127.0.0.1"), "listening");
  return Object.assign(proxy, { address: `127.0.0.1:${server.address().port}` });
}
