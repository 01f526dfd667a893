// Calls the fence in the application's PostgreSQL transaction. The rules are in the SQL functions.

import { inBackground } from "./background.js";
import { badField } from "./checks.js";
import type { Claim } from "./claim.js";
import type { Logger } from "./config.js";
import { Deadline } from "./deadline.js";
import { LeaseholdError, LeaseLostError } from "./errors.js";
import { list, type ResourceStatus } from "./list.js";

const FENCE = "select coalesce(leasehold.fence_leases($1), '[]') as leasehold";
const PRUNE =
  "select cast(leasehold.prune_at_commit(request ->> 'prefix', request ->> 'held') as text) as leasehold " +
  "from cast(cast($1 as text) as jsonb) as request";
const ABORT = "select leasehold.abort_transaction($1) as leasehold";
const ABORT_ARGUMENT = "see the error of lease.fence";

const REJECTION_TAG = /\[leasehold (LH001|LH003) token=(\d+) limit=(\d+)\]/g;
/** The properties in which errors keep their causes: the standard one, and those of Sequelize, TypeORM and Prisma. */
const CAUSE_KEYS = ["cause", "original", "driverError", "meta", "driverAdapterError"];

const LIST_TIMEOUT_MAX = 2000;
const ABORT_TIMEOUT = 5000;

/** The part of node-pg's `Client` and `PoolClient` that the fence uses. */
export interface PostgresClient {
  query(config: { text: string; values: string[] }): Promise<{ rows: unknown[] }>;
  on(event: "error", listener: (error: Error) => void): unknown;
  end?(): unknown;
  /** Only a `Pool` has this property. */
  readonly totalCount?: never;
}

/**
 * Runs `sql` in the application's transaction, with `argument` as the parameter `$1`. It resolves to the driver's result:
 * an array of rows, `{ rows }` or `[rows, metadata]`, where each row is an object. It must reject with the driver's
 * error, which it may wrap.
 */
export type StatementRunner = (sql: string, argument: string) => PromiseLike<unknown>;

/** The library's access to the application's transaction. */
interface Session {
  run: StatementRunner;
  /** The last resort after a failed abort. */
  preventCommit?: () => unknown;
}

/** The clients that have the listener of {@link logConnectionError}. */
const watched = new WeakSet<PostgresClient>();

/** See `Lease.fence`. */
export async function fence(claims: readonly Claim[], database: PostgresClient | StatementRunner): Promise<void> {
  const { logger } = claims[0].context.settings;
  const session = typeof database === "function" ? functionSession(database) : clientSession(database, logger);
  try {
    await runSteps(claims, session);
  } catch (error) {
    await abort(session, logger);
    throw error;
  }
}

async function runSteps(claims: readonly Claim[], session: Session): Promise<void> {
  for (const claim of claims) claim.check();
  const prefixes = await runFence(claims, session);
  if (prefixes.length > 0) await prune(claims, session, prefixes);
  // A lease that is valid while its mark is locked is the current one, even if the database has lost marks.
  for (const claim of claims) claim.check();
}

function functionSession(run: StatementRunner): Session {
  // A transaction of Knex or postgres.js is a function too.
  if ("raw" in run || "unsafe" in run) throw badConnection("a query builder");
  return { run };
}

function clientSession(client: PostgresClient, logger: Logger): Session {
  if (typeof client?.query !== "function" || typeof client.on !== "function")
    throw badConnection(`of type ${typeof client}, without the methods query and on`);
  if (client.totalCount !== undefined) throw badConnection("a Pool, whose queries can each use another connection");
  logConnectionError(client, logger);
  const types = { getTypeParser: () => String }; // The application's type parsers must not apply.
  return {
    run(text, argument) {
      const config = { text, values: [argument], types };
      return client.query(config);
    },
    preventCommit: () => client.end?.(),
  };
}

/** The error does not show the value, because it may contain a password. */
function badConnection(got: string): LeaseholdError {
  const allowed =
    "a function (sql, argument) that runs one statement in the transaction, or a client of node-pg " +
    'after `db = await pool.connect()` and `await db.query("begin")`';
  return badField("the connection", got, allowed);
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

/** Returns the prefixes of the prune that is due, if any. */
async function runFence(claims: readonly Claim[], session: Session): Promise<string[]> {
  let result: unknown;
  try {
    result = await session.run(FENCE, fenceArgument(claims));
  } catch (error) {
    throw translateError(claims, error);
  }
  const value = findValue(result);
  if (typeof value === "string" && value.startsWith("[")) return JSON.parse(value);
  const got = result === undefined ? "undefined" : 'a value without a JSON array in the column "leasehold"';
  const allowed =
    "the driver's result, with rows as objects; the function must run the statement, and return its promise";
  throw badField("the result of the function for fence", got, allowed);
}

function fenceArgument(claims: readonly Claim[]): string {
  const leases = claims.map(({ fencedAs, token, ttl, options, context }) => ({
    resource: fencedAs,
    token,
    ttl_ms: Math.round(ttl),
    is_shared: !!options.shared,
    client: options.shared ? context.id : undefined,
  }));
  return JSON.stringify(leases);
}

/** Returns the column `leasehold` of the first row, in each form of result that {@link StatementRunner} names. */
function findValue(result: unknown): unknown {
  if (Array.isArray(result)) return findValue(result[0]);
  if (!isObject(result)) return undefined;
  return result.leasehold ?? findValue(result.rows);
}

/** Makes the transaction fail, so that the application cannot commit it. */
async function abort(session: Session, logger: Logger): Promise<void> {
  try {
    await new Deadline(ABORT_TIMEOUT).wait(Promise.resolve(session.run(ABORT, ABORT_ARGUMENT)));
  } catch (error) {
    // Each error of the database aborts the transaction. Other errors of a function mostly mean a closed connection.
    if (isDatabaseError(error) || !session.preventCommit) return;
  }
  // For example, node-pg drops a statement that is still queued at its query_timeout.
  if (session.preventCommit) void session.preventCommit();
  else
    logger.warn("the transaction of a failed fence may still commit, because the function has not reported its abort");
}

/** Only the errors that node-pg has received from the server have a severity. */
const isDatabaseError = (error: unknown) => isObject(error) && "severity" in error;

/** Returns the error for the application. If the database has rejected a token, that lease is lost. */
function translateError(claims: readonly Claim[], error: unknown): unknown {
  const causes = withCauses(error);
  const tags = causes.flatMap(({ message }) =>
    typeof message === "string" ? [...message.matchAll(REJECTION_TAG)] : [],
  );
  for (const [, code, token, limit] of tags) {
    const claim = claims.find((it) => `${it.token}` === token);
    if (claim) return loseRejectedLease(claim, code, limit, error);
  }
  const states = causes.flatMap(({ code, originalCode }) => [code, originalCode]);
  const isOldSchema = tags.length === 0 && (states.includes("LH001") || states.includes("LH003"));
  if (isOldSchema || states.includes("42883") || states.includes("3F000")) {
    const message =
      "the database has no fence, or an older one than this library needs; run `leasehold data install-sql URL`";
    return new LeaseholdError("FENCE_NOT_INSTALLED", message, {}, { cause: error });
  }
  return error;
}

/** Marks the lease as lost, and returns the loss. `limit` is the mark for LH001, and the floor for LH003. */
function loseRejectedLease(claim: Claim, code: string, limit: string, cause: unknown): LeaseLostError {
  const isStale = code === "LH001";
  const subject = `fencing token ${claim.token} of ${JSON.stringify(claim.fencedAs)}`;
  const message = isStale ? `stale ${subject} (highest seen: ${limit})` : `${subject} is below the floor ${limit}`;
  const metadata = { resource: claim.fencedAs, token: `${claim.token}`, [isStale ? "mark_token" : "floor"]: limit };
  const loss = new LeaseLostError(isStale ? "STALE_TOKEN" : "BELOW_FLOOR", message, metadata, { cause });
  claim.loseToStorage("the database", loss);
  return loss;
}

/** Returns the error and all errors that it wraps, the outermost first. */
function withCauses(error: unknown): Record<string, unknown>[] {
  // The loop also visits what it adds, but nothing twice.
  const found = new Set([error].filter(isObject));
  for (const wrapper of found) {
    for (const cause of CAUSE_KEYS.map((key) => wrapper[key]).filter(isObject)) found.add(cause);
  }
  return [...found];
}

const isObject = (value: unknown): value is Record<string, unknown> => typeof value === "object" && value !== null;

/** Sends the live leases under the first prefix that this client may list. */
async function prune(claims: readonly Claim[], session: Session, prefixes: readonly string[]): Promise<void> {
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
    await session.run(PRUNE, JSON.stringify({ prefix, held: Object.fromEntries(tokens) }));
    return;
  }
  context.settings.logger.warn(warning);
}
