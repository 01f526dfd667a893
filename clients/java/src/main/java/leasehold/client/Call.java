package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;

import java.util.ArrayList;
import java.util.LinkedHashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.ThreadLocalRandom;
import java.util.function.Function;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Attempt;
import leasehold.client.Transport.Lane;

/**
 * A request with all its attempts. It tries one endpoint after another, until an attempt has a
 * definite response or the timeout has passed. A slow attempt stays open while the next one starts.
 */
final class Call {
  private static final long HEDGE_MIN = Clock.SECOND;
  static final long HEDGE_MAX = 5 * Clock.SECOND;
  static final long ATTEMPT_MAX = 60 * Clock.SECOND;

  /** It never completes exceptionally. */
  final CompletableFuture<Outcome> outcome = new CompletableFuture<>();

  private final Cluster cluster;
  private final String path;
  private final Supplier<Json> request;
  private long deadline;
  private long pollInterval;
  private IntPredicate mayRetry = unsettled -> true;
  private Function<Outcome, Outcome> validate = Function.identity();

  private final List<Attempt> open = new ArrayList<>();
  private Endpoint previous;
  private long hedge;
  private int unsettled;
  private Future<?> timer;
  private int timerNumber;
  private long timerDueAt;
  private boolean hasPaused;

  /** The attempt that the timer waits for; null during a backoff. */
  private Attempt latest;

  /** The last fault of each endpoint, oldest first. */
  private final Map<Endpoint, Failure> faults = new LinkedHashMap<>();

  private final Causes causes = new Causes();
  private int faultCount;
  private long firstFaultAt;

  /** {@code request} builds the message of each attempt. The timeout starts now. */
  Call(Cluster cluster, String path, Supplier<Json> request, long timeout) {
    this.cluster = cluster;
    this.path = path;
    this.request = request;
    deadline = System.nanoTime() + timeout;
    hedge = 3 * cluster.roundTrip;
  }

  /** Returns the delay after this many consecutive faults: 20 ms to 500 ms, with jitter. */
  static long backoff(int faults, Failure last) {
    long delay = min(10 * Clock.MILLISECOND << min(faults, 6), 500 * Clock.MILLISECOND);
    delay -= ThreadLocalRandom.current().nextLong(delay / 2);
    return max(delay, min(last.retryAfter(), Clock.SECOND));
  }

  /**
   * Makes this call a long poll. Each attempt lasts two intervals, so two attempts overlap, and a
   * waiting claim survives a silent node.
   */
  Call polling(long interval) {
    pollInterval = interval;
    return this;
  }

  /** The condition gets the result of {@link #unsettled}. */
  Call retryingIf(IntPredicate condition) {
    mayRetry = condition;
    return this;
  }

  /** Sets a function that can turn the outcome of an attempt into another. */
  Call validating(Function<Outcome, Outcome> validation) {
    validate = validation;
    return this;
  }

  Call startingAfter(Endpoint endpoint) {
    previous = endpoint;
    return this;
  }

  synchronized Call start() {
    if (!outcome.isDone()) {
      send();
    }
    return this;
  }

  /** Starts the call, and returns its response or throws. An interrupt does not end the wait. */
  Outcome run() {
    return start().outcome.join().orThrow();
  }

  synchronized void abort() {
    finish(new Outcome(previous, Failure.CLOSED));
  }

  /** Returns the number of attempts that have had an effect, or may still have one. */
  synchronized int unsettled() {
    return unsettled;
  }

  /** Returns the nanoseconds until the deadline, which a pause of the process can move. */
  synchronized long timeLeft() {
    return deadline - System.nanoTime();
  }

  /** Returns the error for a call without a definite response. */
  synchronized Failure summary() {
    String reason = "UNREACHABLE";
    for (Failure fault : faults.values()) {
      reason = fault.isFault() ? fault.reason() : "UNREACHABLE";
    }
    String message = path.substring(path.lastIndexOf('/') + 1) + " got no definite answer" + causes;
    return unsettled > 0
        ? Failure.unknown(Kind.FAULT, message)
        : Failure.notApplied(Kind.FAULT, reason, message);
  }

  private void send() {
    boolean isPoll = pollInterval > 0;
    long limit = isPoll ? 2 * pollInterval : min(cluster.timeout, ATTEMPT_MAX);
    previous = cluster.after(previous);
    Lane lane = !isPoll ? Lane.CALL : open.size() < 2 ? Lane.NEW_WAIT : Lane.WAIT;
    Attempt attempt = cluster.transport.post(previous, lane, path, request, limit);
    latest = attempt;
    open.add(attempt);
    unsettled++;
    hedge = min(max(hedge, HEDGE_MIN), hedgeMax());
    // A poll has no response while it waits, so a single one may never have arrived.
    schedule(!isPoll ? hedge : open.size() > 1 ? pollInterval : min(pollInterval, HEDGE_MIN));
    attempt.outcome.thenAccept(result -> onOutcome(attempt, validate.apply(result)));
  }

  private long hedgeMax() {
    return min(cluster.timeout / 3, HEDGE_MAX);
  }

  private synchronized void onOutcome(Attempt attempt, Outcome result) {
    if (!open.remove(attempt)) {
      return;
    }
    Failure failure = result.failure();
    long took = System.nanoTime() - attempt.startedAt;
    if (failure != null && !failure.mayBeApplied()) {
      unsettled--;
    }
    if (failure == null || failure.kind() == Kind.REFUSAL) {
      if (!faults.isEmpty()) {
        cluster.preferred = attempt.endpoint;
      }
      if (pollInterval == 0) {
        cluster.roundTrip = took;
      }
      finish(result);
      return;
    }
    boolean isAnsweredPoll = pollInterval > 0 && failure.kind() != Kind.SILENCE;
    boolean hasRunOut = isAnsweredPoll && failure.kind() == Kind.DEADLINE;
    if (hasRunOut || isAnsweredPoll && took >= HEDGE_MIN && !failure.is("NO_LEADER")) {
      // The claim has waited at this node, so the earlier faults were no outage.
      faults.clear();
      causes.clear();
      faultCount = 0;
    }
    if (failure.kind() == Kind.REJECTION && isRejectedByAll(attempt.endpoint, failure)) {
      finish(result);
    } else if (!hasRunOut) {
      record(attempt.endpoint, failure);
      // After a broken poll, grants skip the claim until the next poll arrives.
      if (attempt == latest || isAnsweredPoll) {
        latest = null;
        schedule(backoff(faultCount, failure));
      }
    }
  }

  /**
   * Returns whether no endpoint has accepted the client since this one last rejected it. For a
   * bearer token, a node that fails counts too, unless it got as far as looking for the leader.
   */
  private boolean isRejectedByAll(Endpoint endpoint, Failure rejection) {
    boolean isToken = rejection.is("NOT_AUTHENTICATED");
    return faults.size() == cluster.endpoints.size()
        && faults.keySet().iterator().next() == endpoint
        && faults.get(endpoint).is(rejection.reason())
        && faults.values().stream()
            .allMatch(fault -> isToken ? !fault.is("NO_LEADER") : fault.is(rejection.reason()));
  }

  private void record(Endpoint endpoint, Failure fault) {
    long now = System.nanoTime();
    firstFaultAt = faultCount++ == 0 ? now : firstFaultAt;
    faults.remove(endpoint);
    faults.put(endpoint, fault);
    causes.add(endpoint, fault);
    boolean hasTimeLeft = deadline - now > 0;
    if (hasTimeLeft
        && faults.size() == cluster.endpoints.size()
        && now - firstFaultAt > cluster.timeout) {
      cluster.warn(summary());
    }
  }

  private synchronized void onTimer(int number) {
    if (number != timerNumber || outcome.isDone()) {
      return;
    }
    long now = System.nanoTime();
    if (!hasPaused && now - timerDueAt > HEDGE_MIN) {
      // The process was paused, which must not look like an outage.
      hasPaused = true;
      deadline += now - timerDueAt;
    }
    boolean isOver = now - deadline >= 0;
    if (latest != null && pollInterval > 0 && latest.isQueued && !isOver) {
      schedule(HEDGE_MIN); // Another poll would only lengthen the queue.
      return;
    } else if (latest != null && (pollInterval == 0 || isOver)) {
      long quiet = now - latest.endpoint.answeredAt;
      long waited = now - latest.startedAt;
      if (!isOver && quiet < hedge && (latest.isQueued || waited < hedgeMax())) {
        // The node answers other calls, so it is only busy. Another attempt would add to its load.
        schedule(hedge - quiet);
        return;
      }
      // A short last attempt is no sign of a silent endpoint.
      if (!isOver || !faults.containsKey(latest.endpoint)) {
        record(latest.endpoint, Failure.silence(latest.endpoint, waited));
        cluster.transport.connections.discard();
      }
      hedge *= 2;
    }
    if (!isOver && mayRetry.test(unsettled)) {
      send();
      return;
    }
    cluster.preferred = cluster.after(previous);
    if (isOver || open.isEmpty()) {
      finish(new Outcome(previous, summary()));
    } else {
      schedule(Clock.NEVER);
    }
  }

  private void schedule(long delay) {
    if (timer != null) {
      timer.cancel(false);
    }
    int number = ++timerNumber;
    long now = System.nanoTime();
    timerDueAt = now + max(min(delay, deadline - now), 0);
    timer = Threads.after(timerDueAt - now, () -> onTimer(number));
  }

  private void finish(Outcome result) {
    List<Attempt> unanswered = List.copyOf(open);
    open.clear();
    if (timer != null) {
      timer.cancel(false);
    }
    outcome.complete(result);
    unanswered.forEach(Attempt::abort);
  }
}
