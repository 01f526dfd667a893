package leasehold.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.ArrayList;
import java.util.List;
import java.util.function.Function;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.StoreCalls.Result;

/**
 * Sends numbered writes in one call, and finds out the outcome of each.
 *
 * <p>Each attempt sends all writes in order. The store refuses a sequence that is not above its
 * mark, so each write is applied at most once, and never after a later one. The store remembers
 * only the last response. So if the response to several applied writes is lost, a retry of the
 * earlier ones is refused as stale, and their outcome stays unknown.
 */
final class WriteBatch {
  /** How long a refused retry waits for the responses to earlier attempts. */
  private static final long LATE_RESPONSE_WAIT = 200 * Clock.MILLISECOND;

  private final Supplier<List<Json>> requests;

  /** The best result of each write so far, or null. */
  private final Outcome[] best;

  /** For each write, the number of results that say that it may have been applied. */
  private final int[] doubts;

  private int sentAttempts;

  /** The attempts whose response had a result for each write. */
  private int answeredAttempts;

  /** {@code requests} builds the writes for each attempt. */
  WriteBatch(int size, Supplier<List<Json>> requests) {
    this.requests = requests;
    best = new Outcome[size];
    doubts = new int[size];
  }

  /** Returns whether a write has used up its sequence, so that no other attempt can apply it. */
  static boolean hasUsedSequence(Outcome outcome) {
    Failure failure = outcome.failure();
    return failure == null || failure.is("VERSION_MISMATCH") || failure.is("VALUE_TOO_LARGE");
  }

  /** Returns a result for each write. A lone write is a plain Write call. */
  List<Result> send(StoreCalls calls, Deadline deadline, IntPredicate mayRetry) {
    if (best.length == 1) {
      return List.of(calls.write(() -> requests.get().get(0), deadline, mayRetry));
    }
    Function<String, Request> request =
        id ->
            new Request(Service.STORES.path("WriteBatch"), "", () -> message(id))
                .withReview(this::review);
    return results(calls.send(request, deadline, CallRunner.uninterruptible(), mayRetry));
  }

  private Json message(String databaseId) {
    List<Json> writes = requests.get();
    writes.forEach(write -> write.set("databaseId", databaseId));
    synchronized (this) {
      sentAttempts++;
    }
    return new Json().set("writes", writes);
  }

  /** Records the results of an attempt. Returns the failure of a write that needs a retry. */
  private synchronized Outcome review(Outcome attempt) {
    if (attempt.failure() != null) {
      return attempt;
    }
    List<Outcome> outcomes = attempt.split("results", "written", best.length);
    answeredAttempts++;
    notifyAll();
    Failure retry = null;
    boolean hasRefusal = false;
    for (int at = 0; at < best.length; at++) {
      Outcome outcome = outcomes.get(at);
      doubts[at] += outcome.failure() == null || outcome.failure().mayBeApplied() ? 1 : 0;
      if (!isDefinite(at) || outcome.isDefinite() && !hasUsedSequence(best[at])) {
        best[at] = outcome;
      }
      retry = retry == null && !isDefinite(at) ? best[at].failure() : retry;
      hasRefusal |= !hasUsedSequence(best[at]);
    }
    if (retry != null) {
      // Other writes may have been applied. So the call counts each answered attempt as unsettled.
      return new Outcome(attempt.endpoint(), retry.asMaybeApplied());
    } else if (hasRefusal && answeredAttempts < sentAttempts) {
      awaitLateResponse();
    }
    return attempt;
  }

  private void awaitLateResponse() {
    try {
      NANOSECONDS.timedWait(this, LATE_RESPONSE_WAIT);
    } catch (InterruptedException e) {
      Thread.currentThread().interrupt(); // The outcome of the refused writes stays unknown.
    }
  }

  private boolean isDefinite(int at) {
    return best[at] != null && best[at].isDefinite();
  }

  private synchronized List<Result> results(Result call) {
    var results = new ArrayList<Result>();
    for (int at = 0; at < best.length; at++) {
      int unsettled = call.unsettled() - answeredAttempts + doubts[at];
      Outcome outcome = isDefinite(at) ? best[at] : call.outcome();
      if (!outcome.isDefinite() && unsettled == 0 && best[at] != null) {
        String reason = best[at].failure().reason();
        String message = outcome.failure().message();
        outcome = new Outcome(null, Failure.notApplied(Kind.FAULT, reason, message));
      }
      results.add(new Result(outcome, unsettled));
    }
    return results;
  }
}
