package leasehold.client;

import java.lang.System.Logger.Level;
import java.util.Collection;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.function.Consumer;

/**
 * Ends claims in the background. A Cancel outlasts an outage, because lease time stands still
 * without a leader, and so the claim does not expire.
 */
final class Canceller {
  private static final long RETRY_MAX = 24 * 3_600 * Clock.SECOND;

  /** Identifies a claim. */
  record Key(String clusterId, String resource, String requestId) {}

  /** What a Cancel has found. */
  enum Result {
    /** The Cancel has ended the claim, an earlier attempt of it has, or there was no claim. */
    ENDED,
    /** The claim had ended before. */
    HAD_ENDED,
    /** The claim has expired, perhaps only after the Cancel had begun. */
    EXPIRED,
    /** The client has left the claim's cluster. */
    LEFT,
    /** The claim may remain. */
    FAILED;

    /** Returns whether a lock-delay may apply, although the Cancel has asked to skip it. */
    boolean mayLeaveDelay() {
      return this != ENDED && this != LEFT;
    }
  }

  /** A Cancel in progress. */
  static final class Cancellation {
    private final Call call;
    private final CompletableFuture<Result> result = new CompletableFuture<>();

    private Cancellation(Call call) {
      this.call = call;
    }

    /** Waits for the response. Returns null, or why the end of the claim is not confirmed. */
    Failure await(CallRunner runner, long timeout) {
      runner.await(result, timeout);
      // A closed client gives up its last Cancels after the timeout, which is an outage too.
      Failure failure = call.outcome.isDone() ? call.outcome.join().failure() : Failure.CLOSED;
      if (failure == Failure.CLOSED) {
        return call.summary();
      }
      return failure == null || failure.isConflict() ? null : failure;
    }

    /** Returns whether the claim had definitely ended before this Cancel. */
    boolean hadEnded() {
      return result.getNow(null) == Result.HAD_ENDED || result.getNow(null) == Result.LEFT;
    }
  }

  /** The Cancels of one resource. The entry exists while it has a Cancel or a {@link Tracker}. */
  private static final class Entry {
    final Set<Cancellation> pending = new HashSet<>();
    long finished;
    int trackers;
  }

  /** Lets an acquire see each Cancel for its resource, even one that has finished meanwhile. */
  final class Tracker implements AutoCloseable {
    private final String resource;
    private final Entry entry;
    private long seen;

    private Tracker(String resource, Entry entry) {
      this.resource = resource;
      this.entry = entry;
      entry.trackers++;
      seen = entry.finished;
    }

    /** Forgets the Cancels that have finished. */
    void restart() {
      synchronized (Canceller.this) {
        seen = entry.finished;
      }
    }

    /** Returns whether a Cancel was pending at any time since the restart. */
    boolean hasSeenCancel() {
      synchronized (Canceller.this) {
        return seen != entry.finished || !entry.pending.isEmpty();
      }
    }

    /** Returns whether no other acquire of this client wants the resource. */
    boolean isAlone() {
      synchronized (Canceller.this) {
        return entry.trackers == 1;
      }
    }

    List<Cancellation> pending() {
      synchronized (Canceller.this) {
        return List.copyOf(entry.pending);
      }
    }

    @Override
    public void close() {
      synchronized (Canceller.this) {
        entry.trackers--;
        dropIfUnused(resource, entry);
      }
    }
  }

  private final Cluster cluster;
  private final Limiter retries;
  private final Map<String, Entry> entries = new HashMap<>();

  Canceller(Cluster cluster) {
    this.cluster = cluster;
    retries = new Limiter(Call.RETRYING_MAX, cluster.threads);
  }

  /**
   * Starts a Cancel. {@code onResult} runs before the Cancel stops being pending. With {@code
   * mayBeAbsent}, the result tells a claim that never existed from one that had ended.
   */
  Cancellation cancel(
      Key claim,
      boolean workStopped,
      boolean isAbandoned,
      boolean mayBeAbsent,
      Consumer<Result> onResult) {
    Json request =
        new Json()
            .set("requestId", claim.requestId)
            .set("workStopped", workStopped)
            .set("isAbandoned", isAbandoned);
    Call call =
        new Call(cluster, claim.clusterId, "Cancel", () -> request, new Deadline(RETRY_MAX))
            .outlastingRejections()
            .retryingThrough(retries);
    var cancellation = new Cancellation(call);
    synchronized (this) {
      entries.computeIfAbsent(claim.resource, name -> new Entry()).pending.add(cancellation);
    }
    call.outcome
        .thenCompose(outcome -> interpret(claim, call, outcome, mayBeAbsent))
        .exceptionally(malformedResponse -> Result.ENDED)
        .thenAccept(
            result -> {
              onResult.accept(result);
              remove(claim.resource, cancellation);
              cancellation.result.complete(result);
            });
    call.start();
    return cancellation;
  }

  synchronized Tracker track(String resource) {
    return new Tracker(resource, entries.computeIfAbsent(resource, name -> new Entry()));
  }

  synchronized List<Cancellation> pending() {
    return entries.values().stream().flatMap(entry -> entry.pending.stream()).toList();
  }

  /** Gives up all Cancels. */
  void abort() {
    pending().forEach(cancellation -> cancellation.call.abort());
  }

  /** Waits for these Cancels, for this long in total. Returns null or the first failure. */
  static Failure awaitAll(Collection<Cancellation> cancellations, CallRunner runner, long timeout) {
    var deadline = new Deadline(timeout);
    Failure first = null;
    for (Cancellation cancellation : cancellations) {
      Failure failure = cancellation.await(runner, deadline.left());
      first = first == null ? failure : first;
    }
    return first;
  }

  private synchronized void remove(String resource, Cancellation ended) {
    Entry entry = entries.get(resource);
    entry.pending.remove(ended);
    entry.finished++;
    dropIfUnused(resource, entry);
  }

  private void dropIfUnused(String resource, Entry entry) {
    if (entry.trackers == 0 && entry.pending.isEmpty()) {
      entries.remove(resource);
    }
  }

  private CompletableFuture<Result> interpret(
      Key claim, Call cancel, Outcome outcome, boolean mayBeAbsent) {
    Failure failure = outcome.failure();
    if (failure != null && failure.isConflict()) {
      return CompletableFuture.completedFuture(Result.LEFT);
    } else if (failure != null) {
      if (failure != Failure.CLOSED) {
        String problem = "a claim on " + Json.quote(claim.resource) + " remains until it expires: ";
        Log.write(Level.WARNING, problem + failure.message());
      }
      return CompletableFuture.completedFuture(Result.FAILED);
    } else if (outcome.response().flag("wasLive")) {
      return CompletableFuture.completedFuture(Result.ENDED);
    } else if (cancel.unsettled() == 1 && !mayBeAbsent) {
      return CompletableFuture.completedFuture(Result.HAD_ENDED);
    }
    // An earlier attempt without a response may have ended the claim. Only the refusal of a renewal
    // says why it has ended.
    Json request = new Json().set("requestIds", List.of(claim.requestId));
    return new Call(cluster, claim.clusterId, "Renew", () -> request, new Deadline(cluster.timeout))
        .start()
        .outcome
        .thenApply(
            renewal ->
                switch (whyEnded(renewal)) {
                  case "forced", "released" -> Result.HAD_ENDED;
                  case "expired" -> Result.EXPIRED;
                  default -> Result.ENDED;
                });
  }

  private static String whyEnded(Outcome renewal) {
    Json response = renewal.failure() == null ? renewal.response() : new Json();
    return response.messages("results").stream()
        .map(result -> result.message("refused").message("metadata").text("why"))
        .findAny()
        .orElse("");
  }
}
