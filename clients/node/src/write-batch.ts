// Sends numbered writes in one request, and finds out the outcome of each.
//
// Each attempt sends all writes in order. The store refuses a sequence that is not above its high-water mark. So each
// write is applied at most once, and never after a later write, even if attempts interleave.
//
// The store remembers only the last response for each resource. So if a response is lost, a retry gets the result of the
// last write again, and the earlier writes are refused as stale. Their outcome stays unknown.

import { type CallOptions, callWhenReady } from "./call.js";
import type { Cluster } from "./cluster.js";
import { STORE_SERVICE } from "./service.js";
import type { Outcome } from "./transport.js";
import { type Failure, itemFailure, notApplied, type WireError } from "./wire.js";

/** How long a refused retry waits for the response to an earlier attempt, which may have applied the writes. */
const LATE_RESPONSE_WAIT = 200;

type Written = { revision?: string };
type BatchResponse = { results?: { written?: Written; failed?: WireError }[] };
type WriteOutcome = { response: Written; failure?: undefined } | { failure: Failure };

export interface WriteResult {
  outcome: WriteOutcome;
  /** The number of attempts that may have applied the write. */
  unsettled: number;
}

/** Whether the refusal uses up the write's sequence number, so that all attempts get the same response. */
export const usesUpSequence = ({ reason }: Failure) => reason === "VERSION_MISMATCH" || reason === "VALUE_TOO_LARGE";

/** What the responses have said about one write. */
class Evidence {
  /** The best definite response. */
  answer?: WriteOutcome;
  /** The number of responses which say that their attempt has not applied the write. */
  notApplied = 0;
  lastFault?: Failure;

  get isFinal(): boolean {
    return !!this.answer && (!this.answer.failure || usesUpSequence(this.answer.failure));
  }

  /** Returns the failure if a retry may get another response. */
  record(outcome: WriteOutcome): Failure | undefined {
    const { failure } = outcome;
    if (this.isFinal) return undefined;
    if (failure && !failure.mayBeApplied) this.notApplied++;
    if (failure && failure.kind !== "refusal") {
      this.lastFault = failure;
      return failure;
    }
    if (!failure || !this.answer || usesUpSequence(failure)) this.answer = outcome;
    return undefined;
  }

  /** Gets the failure and the unsettled attempts of the whole call. Without a failure, each write has an answer. */
  result(failure: Failure | undefined, unsettledAttempts: number): WriteResult {
    const unsettled = unsettledAttempts - this.notApplied;
    if (this.answer) return { outcome: this.answer, unsettled };
    const cause = failure as Failure;
    if (unsettled > 0 || !cause.mayBeApplied || !this.lastFault) return { outcome: { failure: cause }, unsettled };
    return { outcome: { failure: notApplied(cause.kind, this.lastFault.reason, cause.message) }, unsettled };
  }
}

/** Returns one result for each of the `count` messages. A lone write is a plain Write. */
export async function sendWrites(
  stores: Cluster,
  count: number,
  messages: () => object[],
  limits: Pick<CallOptions<unknown>, "deadline" | "mayRetry">,
): Promise<WriteResult[]> {
  const writes = (databaseId: string) => messages().map((message) => ({ ...message, databaseId }));
  if (count === 1) {
    const message = (databaseId: string) => writes(databaseId)[0];
    return [await callWhenReady<Written>(stores, { ...limits, path: `${STORE_SERVICE}Write`, message })];
  }
  const evidence = Array.from({ length: count }, () => new Evidence());
  const validate = (outcome: Outcome<BatchResponse>): Failure | undefined => {
    if (outcome.failure) return undefined;
    const { endpoint, response } = outcome;
    const faults = evidence.map((it, at) => {
      const { written, failed } = response.results?.[at] ?? {};
      return it.record(written ? { response: written } : { failure: itemFailure(failed, endpoint.address) });
    });
    const fault = faults.find(Boolean);
    if (fault?.reason === stores.service.conflict) stores.survey.suspect(endpoint);
    // The attempt counts as unsettled, because it may have applied other writes. `Evidence` corrects that for each.
    return fault && { ...fault, mayBeApplied: true };
  };
  const { outcome, unsettled } = await callWhenReady<BatchResponse>(stores, {
    ...limits,
    path: `${STORE_SERVICE}WriteBatch`,
    message: (databaseId) => ({ writes: writes(databaseId) }),
    validate,
    lateResponseWait: () => (evidence.every((it) => it.isFinal) ? 0 : LATE_RESPONSE_WAIT),
  });
  return evidence.map((it) => it.result(outcome.failure, unsettled));
}
