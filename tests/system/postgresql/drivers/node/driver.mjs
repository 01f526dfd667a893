// Runs the commands of test_libraries.py with the Node library and node-pg.

import { createRequire } from "node:module";
import { createInterface } from "node:readline";
import { Client, LeaseLostError } from "../../../../../clients/node/dist/index.js";

const pg = createRequire(import.meta.url)("pg"); // Only `require` reads NODE_PATH.
const [variant, host, port, user] = process.argv.slice(2);
const usesFunction = variant === "node-function";
const client = new Client();
let held;
let db;

/** A client that the fence gets has no listener for "error", because the fence must keep the process alive. */
async function connection() {
  if (!db) {
    const opened = new pg.Client({ host, port, user, database: "postgres" });
    if (usesFunction) opened.on("error", (error) => console.error(`the connection has ended: ${error}`));
    await opened.connect();
    db = opened;
  }
  return db;
}

async function query(text) {
  const result = await (await connection()).query({ text, rowMode: "array", types: { getTypeParser: () => String } });
  return result.rows[0]?.[0] ?? undefined;
}

/** Returns an array of rows and wraps errors, as `$queryRawUnsafe` of Prisma does. */
async function runAsPrisma(sql, argument) {
  try {
    return (await (await connection()).query(sql, [argument])).rows;
  } catch ({ code, message }) {
    const wrapper = new Error(`Raw query failed. Code: \`${code}\`. Message: \`${message}\``);
    throw Object.assign(wrapper, { code: "P2010", meta: { code, message } });
  }
}

const commands = {
  async acquire(ttl, kind, ...names) {
    await held?.abandon().catch((error) => console.error(`the previous lease: ${error}`));
    const options = { ttl: Number(ttl), wait: 60_000, ...{ shared: { shared: true }, slot: { slots: 2 } }[kind] };
    held = await (names.length > 1 ? client.acquireAll(names, options) : client.acquire(names[0], options));
    return held.token ?? held.get(names[0]).token;
  },
  async begin() {
    try {
      await query("begin");
    } catch (error) {
      console.error(`reconnecting after: ${error}`);
      void db?.end();
      db = undefined;
      await query("begin");
    }
  },
  fence: async () => held.fence(usesFunction ? runAsPrisma : await connection()),
  sql: query,
  commit: () => query("commit"),
  rollback: () => query("rollback"),
  check: () => held.check(),
  release: () => held.release(),
};

for await (const line of createInterface({ input: process.stdin })) {
  const [command, ...fields] = line.split("\t");
  let answer;
  try {
    const value = await commands[command](...fields);
    answer = value === undefined ? ["ok"] : ["ok", value];
  } catch (error) {
    const { code } = error.meta ?? error;
    const state = /^[0-9A-Z]{5}$/.test(code) && code !== "EPIPE" ? code : "-";
    answer = error instanceof LeaseLostError ? ["lost", error.message] : ["error", state, error.message];
  }
  console.log(answer.join("\t").replaceAll("\n", " "));
}
process.exit();
