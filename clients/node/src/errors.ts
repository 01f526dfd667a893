/** A refusal or a fault. The subclasses are the failures that programs usually handle. */
export class LeaseholdError extends Error {
  override name = "LeaseholdError";

  constructor(
    /** The stable name of the error, such as `HELD`, `BAD_FIELD` or `NOT_ALLOWED`. A newer server can send others. */
    readonly reason: string,
    message: string,
    /** The details, such as `holder` and `token` for `HELD`. */
    readonly metadata: Readonly<Record<string, string>> = {},
    options?: { cause?: unknown },
  ) {
    super(message, options);
  }
}

/**
 * The cluster has responded that the resource is not free. An outage never causes this error. The reason is `HELD`,
 * `WAIT_OVER` or `IN_LOCK_DELAY`.
 */
export class HeldError extends LeaseholdError {
  override name = "HeldError";
}

/** There was no definite response within the client's timeout. A later call may succeed. A write may be applied. */
export class UnavailableError extends LeaseholdError {
  override name = "UnavailableError";
}

/**
 * The work under a lease must stop. The message has the cause. The reason is `LEASE_LOST`, or `STALE_TOKEN` or
 * `BELOW_FLOOR` if the store or the database has refused the token. For the signal of a lease that is still valid, it
 * is `STOP_NOTICE`.
 */
export class LeaseLostError extends LeaseholdError {
  override name = "LeaseLostError";
}

/** A key does not have its `expectedVersion`, so the write has changed no data. */
export class VersionMismatchError extends LeaseholdError {
  override name = "VersionMismatchError";
}

export const outcomeUnknown = (message: string) => new UnavailableError("OUTCOME_UNKNOWN", message);
