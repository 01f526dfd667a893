// The messages of proto/leasehold in proto3's JSON, with the fields that this client uses. Default values are omitted.

import { badField } from "./checks.js";
import { HeldError, LeaseholdError, LeaseLostError, UnavailableError, VersionMismatchError } from "./errors.js";

export const LEASE_SERVICE = "/leasehold.lease.v1.LeaseService/";

/** A lease, or an event of a watch. */
export interface WireLease {
  token?: string;
  holder?: string;
  ttl?: string;
  validFor?: string;
  proof?: string;
  kind?: string;
  leaseKind?: string;
  slot?: number;
  fencedAs?: string;
  note?: string;
  isRevoked?: boolean;
}

export interface WireError {
  code?: string | number;
  reason?: string;
  message?: string;
  metadata?: Record<string, string>;
  retryAfter?: string;
}

export interface ResourceState {
  resource: string;
  lease?: WireLease;
  otherLeases?: WireLease[];
  holderCount?: string;
  queueLength?: string;
  lockDelayEndsIn?: string;
}

export interface GetResponse {
  state?: ResourceState;
  revision?: string;
}

export interface RenewResponse {
  results?: { claim?: { lease?: WireLease; waiting?: object }; refused?: WireError }[];
}

export const encodeDuration = (ms?: number) => (ms ? `${(ms / 1000).toFixed(6)}s` : undefined);
export const decodeDuration = (text = "0s") => Number.parseFloat(text) * 1000;

/** Converts a token or a version. Rounding would merge two tokens, so it refuses unsafe integers. */
export function decodeInteger(field: string, digits = "0"): number {
  if (Number.isSafeInteger(Number(digits))) return Number(digits);
  throw badField(field, digits, "at most 2^53 - 1, because JavaScript would round it; use another client library");
}

/** The error of one attempt. It becomes an `Error` in the application's call, which then has a useful stack. */
export interface Failure {
  /**
   * A refusal is definite. After a rejection, another server may still accept the client. The others are faults: the
   * server has reported the end of the timeout, has not responded, or has failed in another way.
   */
  kind: "refusal" | "rejection" | "deadline" | "silence" | "fault";
  reason: string;
  message: string;
  mayBeApplied: boolean;
  metadata?: Record<string, string>;
  retryAfter?: number;
}

export const notApplied = (kind: Failure["kind"], reason: string, message: string): Failure => ({
  kind,
  reason,
  message,
  mayBeApplied: false,
});

export const unknown = (kind: Failure["kind"], message: string): Failure => ({
  kind,
  reason: "OUTCOME_UNKNOWN",
  message,
  mayBeApplied: true,
});

export const CLOSED: Failure = {
  kind: "refusal",
  reason: "CLOSED",
  message: "the client is closed",
  mayBeApplied: true,
};

/** Ends the calls for a cluster or a database that the client has left. */
export const SWITCHED: Failure = {
  kind: "fault",
  reason: "OTHER_CLUSTER",
  message: "the cluster was restored or replaced during the call",
  mayBeApplied: true,
};

/** Ends the attempt of an Acquire in a Batch, if its claim waits in the queue. */
export const QUEUED = unknown("deadline", "the claim waits in the queue");

/** Status codes by name, and by number as in the result of one item. */
const FAULT_CODES = "canceled 1 unknown 2 deadline_exceeded 4 internal 13 unavailable 14 data_loss 15".split(" ");
const REJECTIONS = ["NOT_AUTHENTICATED", "OTHER_CLUSTER", "WRONG_DATABASE"];

/** Classifies a server's error by its code, because a newer server can send any reason. */
export function decodeFailure(error: WireError, server: string): Failure {
  const { code, reason, metadata } = error;
  let message = error.message ?? "";
  if (!reason) {
    if (code === "out_of_range" || code === "invalid_argument") return notApplied("refusal", "BAD_FIELD", message);
    if (code === "unauthenticated") return notApplied("fault", "UNREACHABLE", `${server} needs TLS; set LEASEHOLD_CA`);
    if (code === "unimplemented")
      return notApplied("fault", "UNREACHABLE", `${server} is the wrong server: ${message}`);
    return unknown(code === "deadline_exceeded" ? "deadline" : "fault", `${server}: ${message}`);
  }
  const mayBeApplied = metadata?.applied !== "no";
  const retryAfter = decodeDuration(error.retryAfter);
  // A grace period can last for hours, so only an acquire that waits retries it. The result of a write in a batch has no
  // `retryAfter`.
  const mayPass = reason === "QUEUE_FULL" || (retryAfter > 0 && reason !== "GRACE_PERIOD");
  const isFault = FAULT_CODES.includes(`${code}`) || (!mayBeApplied && mayPass);
  const kind = REJECTIONS.includes(reason) ? "rejection" : isFault ? "fault" : "refusal";
  if (kind !== "refusal") message = `${server}: ${message} (${reason})`;
  return { kind, reason, message, mayBeApplied, metadata, retryAfter };
}

/** Returns why one item of a request has not succeeded. A newer server can send a result that is no error either. */
export function itemFailure(error: WireError | undefined, server: string): Failure {
  return error ? decodeFailure(error, server) : unknown("fault", `${server} sent an unknown result`);
}

/** Returns why the result of a renewal has no claim. */
export function renewalFailure(response: RenewResponse, at: number, server: string): Failure | undefined {
  const result = response.results?.[at];
  if (result?.claim?.lease || result?.claim?.waiting) return undefined;
  return itemFailure(result?.refused, server);
}

export const isFault = ({ kind }: Failure) => kind !== "refusal" && kind !== "rejection";

const ERRORS: Record<string, typeof LeaseholdError> = {
  HELD: HeldError,
  WAIT_OVER: HeldError,
  IN_LOCK_DELAY: HeldError,
  STALE_TOKEN: LeaseLostError,
  BELOW_FLOOR: LeaseLostError,
  VERSION_MISMATCH: VersionMismatchError,
};

export function toError(failure: Failure): LeaseholdError {
  const Class = isFault(failure) ? UnavailableError : (ERRORS[failure.reason] ?? LeaseholdError);
  return new Class(failure.reason, failure.message, failure.metadata);
}
