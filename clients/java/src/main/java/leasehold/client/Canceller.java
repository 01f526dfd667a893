package leasehold.client;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.Collection;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;

/**
 * Ends claims in the background. A Cancel outlasts an outage, because lease time stands still
 * without a leader, and so the claim does not expire.
 */
final class Canceller {
  /** Thousands of leases can be lost at once, and their retries must not use all CPU time. */
  private static final int RUNNING_MAX = 128;

  private static final long RETRY_MAX = 24 * 3_600 * Clock.SECOND;

  /** A Cancel in progress. */
  final class Cancellation {
    private final Call call;
    private final CompletableFuture<Boolean> hadEnded;

    private Cancellation(Call call, String requestId) {
      this.call = call;
      hadEnded = call.outcome.thenCompose(outcome -> findEarlierEnd(call, outcome, requestId));
    }

    /** Waits for the response. Returns null, or why the end of the claim is not confirmed. */
    Failure await(long timeout) {
      if (timeout > 0) {
        Threads.within(timeout, hadEnded).join();
      }
      return call.outcome.isDone() ? call.outcome.join().failure() : call.summary();
    }

    /** Returns whether the claim had definitely ended before this Cancel. */
    boolean hadEnded() {
      return hadEnded.getNow(false);
    }
  }

  private final Cluster cluster;
  private final Limiter limiter = new Limiter(RUNNING_MAX);

  /** The pending Cancels of each resource. */
  private final Map<String, List<Cancellation>> pending = new HashMap<>();

  Canceller(Cluster cluster) {
    this.cluster = cluster;
  }

  Cancellation cancel(String resource, String requestId, boolean workStopped, boolean isAbandoned) {
    Json request =
        new Json()
            .set("requestId", requestId)
            .set("workStopped", workStopped)
            .set("isAbandoned", isAbandoned);
    var call = new Call(cluster, Transport.LEASE_SERVICE + "Cancel", () -> request, RETRY_MAX);
    var cancellation = new Cancellation(call, requestId);
    synchronized (this) {
      pending.computeIfAbsent(resource, name -> new ArrayList<>()).add(cancellation);
    }
    call.outcome.thenAccept(outcome -> onOutcome(resource, cancellation, outcome.failure()));
    limiter.submit(() -> call.start().outcome);
    return cancellation;
  }

  synchronized List<Cancellation> pending(String resource) {
    return List.copyOf(pending.getOrDefault(resource, List.of()));
  }

  synchronized List<Cancellation> pending() {
    return pending.values().stream().flatMap(List::stream).toList();
  }

  /** Waits for these Cancels, for this long in total. Returns null or the first failure. */
  static Failure awaitAll(Collection<Cancellation> cancellations, long timeout) {
    long deadline = System.nanoTime() + timeout;
    Failure first = null;
    for (Cancellation cancellation : cancellations) {
      Failure failure = cancellation.await(deadline - System.nanoTime());
      first = first == null ? failure : first;
    }
    return first;
  }

  private synchronized void onOutcome(String resource, Cancellation ended, Failure failure) {
    pending.get(resource).remove(ended);
    pending.remove(resource, List.of());
    if (failure != null && failure != Failure.CLOSED) {
      String problem = "a claim on " + resource + " remains until it expires: ";
      Log.write(Level.WARNING, problem + failure.message());
    }
  }

  /**
   * An earlier attempt without a response may have ended the claim. Then only the refusal of a
   * renewal says whether another client has ended it.
   */
  private CompletableFuture<Boolean> findEarlierEnd(
      Call cancel, Outcome outcome, String requestId) {
    boolean wasGone = outcome.failure() == null && !outcome.response().flag("wasLive");
    if (!wasGone || cancel.unsettled() == 1) {
      return CompletableFuture.completedFuture(wasGone);
    }
    Json request = new Json().set("requestIds", List.of(requestId));
    return new Call(cluster, Transport.LEASE_SERVICE + "Renew", () -> request, cluster.timeout)
        .start()
        .outcome
        .thenApply(
            renewal ->
                renewal.failure() == null
                    && renewal.response().messages("results").stream()
                        .map(result -> result.message("refused").message("metadata").text("why"))
                        .anyMatch(why -> why.equals("forced") || why.equals("released")));
  }
}
