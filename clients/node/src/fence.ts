// Calls the fence in the application's PostgreSQL transaction. The rules are in the SQL functions.

import { inBackground } from "./background.js";
import { badField } from "./checks.js";
import type { Claim } from "./claim.js";
import type { Logger } from "./config.js";
import { LeaseholdError, LeaseLostError } from "./errors.js";
import { list, type ResourceStatus } from "./list.js";

const LIST_TIMEOUT_MAX = 2000;

/** The part of node-pg's `Client` and `PoolClient` that the fence uses. */
export interface PostgresClient {
  query(config: { text: string; values: string[] }): Promise<{ rows: unknown[] }>;
  on(event: "error", listener: (error: Error) => void): unknown;
  /** Only a `Pool` has this property. */
  readonly totalCount?: never;
}

/** The clients that have the listener of {@link logConnectionError}. */
const watched = new WeakSet<PostgresClient>();

/** See `Lease.fence`. */
export async function fence(claims: readonly Claim[], client: PostgresClient): Promise<void> {
  for (const claim of claims) claim.check();
  checkClient(client);
  logConnectionError(client, claims[0].context.settings.logger);
  const leases = claims.map(({ fencedAs, token, ttl, options }) => ({
    resource: fencedAs,
    token,
    ttl_ms: Math.round(ttl),
    is_shared: !!options.shared,
  }));
  let prefixes: string | null;
  try {
    prefixes = await select(client, "select leasehold.fence_leases($1)", JSON.stringify(leases));
  } catch (error) {
    throw translate(claims, error as Error);
  }
  if (prefixes !== null) await prune(claims, client, JSON.parse(prefixes));
}

/** The error does not show the value, because it may contain a password. */
function checkClient(client: PostgresClient): void {
  const allowed =
    'a client of node-pg in a transaction; call `db = await pool.connect()` and `await db.query("begin")` first';
  if (typeof client?.query !== "function" || typeof client.on !== "function")
    throw badField("the connection", `of type ${typeof client}, without the methods query and on`, allowed);
  if (client.totalCount !== undefined)
    throw badField("the connection", "a Pool, whose queries can each use another connection", allowed);
}

/**
 * After a fence, PostgreSQL ends the session of a paused holder. node-pg then emits "error", which ends a process that
 * has no listener. With a listener, only the next query fails. It stays, because node-pg reports no end of a transaction.
 */
function logConnectionError(client: PostgresClient, logger: Logger): void {
  if (watched.has(client)) return;
  watched.add(client);
  let isLogged = false; // A second event reports the closed socket.
  client.on("error", ({ message }) => {
    if (isLogged) return;
    isLogged = true;
    inBackground(() => logger.warn(`a connection to PostgreSQL has ended: ${message}`));
  });
}

/** Returns the error for the application. If the database has refused a token, that lease is lost. */
function translate(claims: readonly Claim[], cause: Error & { code?: string }): Error {
  if (cause.code === "42883" || cause.code === "3F000") {
    const message = "the database has no fence, or an old one; run `leasehold data install-sql URL`";
    return new LeaseholdError("FENCE_NOT_INSTALLED", message, {}, { cause });
  }
  if (cause.code !== "LH001" && cause.code !== "LH003") return cause;
  const token = /token (\d+) of /.exec(cause.message)?.[1];
  const claim = claims.find((it) => `${it.token}` === token);
  if (!claim) return cause;
  const loss = new LeaseLostError(cause.code === "LH001" ? "STALE_TOKEN" : "BELOW_FLOOR", cause.message, {}, { cause });
  claim.loseToStorage("the database", loss);
  return loss;
}

/** Sends the live leases under the first prefix that this client may list. */
async function prune(claims: readonly Claim[], client: PostgresClient, prefixes: readonly string[]): Promise<void> {
  const { context } = claims[0];
  // The transaction is idle meanwhile, and the database ends it after one ttl.
  const deadline = context.deadline(claims.reduce((least, { ttl }) => Math.min(least, ttl / 4), LIST_TIMEOUT_MAX));
  let warning = "";
  for (const prefix of prefixes) {
    let resources: ResourceStatus[];
    try {
      resources = await list(context, prefix, deadline);
    } catch (error) {
      if (!(error instanceof LeaseholdError)) throw error;
      warning = `the marks of ${JSON.stringify(prefix)} were not pruned: ${error.message}`;
      if (error.reason !== "NOT_ALLOWED") break;
      warning += "; the client needs the permission `inspect`";
      continue;
    }
    const tokens = resources.flatMap(({ resource, holder }) => (holder ? [[resource, holder.token]] : []));
    await select(
      client,
      "select leasehold.prune_at_commit($1, $2)",
      prefix,
      JSON.stringify(Object.fromEntries(tokens)),
    );
    return;
  }
  context.settings.logger.warn(warning);
}

/** Returns the only value of the result. The application's type parsers do not apply. */
async function select(client: PostgresClient, text: string, ...values: string[]): Promise<string | null> {
  const config = { text, values, rowMode: "array", types: { getTypeParser: () => String } };
  const { rows } = await client.query(config);
  return (rows as (string | null)[][])[0][0];
}
