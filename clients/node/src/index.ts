/**
 * Leases with fencing tokens, from a Leasehold cluster. Start at {@link Client}. All durations are in milliseconds.
 *
 * @packageDocumentation
 */

export { Client, type Stats } from "./client.js";
export type { ClientConfig, Logger } from "./config.js";
export { HeldError, LeaseholdError, LeaseLostError, UnavailableError, VersionMismatchError } from "./errors.js";
export type { PostgresClient, StatementRunner } from "./fence.js";
export { type Grant, grantFromEnv } from "./grant.js";
export { Lease, LeaseSet } from "./lease.js";
export type { ResourceStatus } from "./list.js";
export type { Holder } from "./observe.js";
export type { AcquireOptions } from "./options.js";
export { type Entry, FencedStore, type Mutation, Store, type Value } from "./store.js";
