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
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Lane;

/**
 * A request with all its attempts. It tries one endpoint after another, until an attempt has a
 * definite response or the deadline has passed. A slow attempt stays open while the next one
 * starts, except in a long poll.
 */
final class Call {
  private static final long HEDGE_MIN = Clock.SECOND;
  static final long HEDGE_MAX = 5 * Clock.SECOND;
  static final long ATTEMPT_MAX = 60 * Clock.SECOND;
  private static final long TIMER_LAG_MAX = 100 * Clock.MILLISECOND;

  /** Thousands of calls can fail at once, and their retries must not use all CPU time. */
  static final int RETRYING_MAX = 128;

  /** It never completes exceptionally. */
  final CompletableFuture<Outcome> outcome = new CompletableFuture<>();

  private final Cluster cluster;
  private final String id;
  private final Request request;
  private final Deadline deadline;
  private IntPredicate mayRetry = unsettled -> true;
  private boolean outlastsRejections;

  /** Null unless this call is a long poll. */
  private Poll poll;

  private Lane firstPollLane;

  /** The call needs a permit from this limiter for its first retry. It may be null. */
  private Limiter retries;

  private final List<Attempt> open = new ArrayList<>();
  private Endpoint previous;
  private long hedge;
  private int unsettled;
  private Future<?> timer;
  private int timerNumber;
  private long timerDueAt;

  /** The attempt that the timer waits for; null during a backoff. */
  private Attempt latest;

  /** The last fault of each endpoint, oldest first. */
  private final Map<Endpoint, Failure> faults = new LinkedHashMap<>();

  private final Causes causes = new Causes();
  private int faultCount;
  private long firstFaultAt;

  /** Only servers with this id accept the call. {@code message} builds each attempt's message. */
  Call(Cluster cluster, String id, String method, Supplier<Json> message, Deadline deadline) {
    this(cluster, id, cluster.service.request(method, id, message), deadline);
  }

  Call(Cluster cluster, String id, Request request, Deadline deadline) {
    this.cluster = cluster;
    this.id = id;
    this.request = request;
    this.deadline = deadline;
    hedge = 3 * cluster.roundTrip;
  }

  /** Returns the delay after this many consecutive faults: 20 ms to 500 ms, with jitter. */
  static long backoff(int faults, Failure last) {
    long delay = min(10 * Clock.MILLISECOND << min(faults, 6), 500 * Clock.MILLISECOND);
    delay -= ThreadLocalRandom.current().nextLong(delay / 2);
    return max(delay, min(last.retryAfter(), Clock.SECOND));
  }

  /**
   * Makes this call a long poll with one open attempt at a time. If the resource may be free, the
   * first attempt may join a batch.
   */
  Call polling(Poll state, boolean mayBeFree) {
    poll = state;
    firstPollLane = mayBeFree ? Lane.FIRST_WAIT : Lane.NEW_WAIT;
    return this;
  }

  /** Makes the retries wait for a permit, which the call keeps until it ends. */
  Call retryingThrough(Limiter limiter) {
    retries = limiter;
    return this;
  }

  /** The condition gets the result of {@link #unsettled}. */
  Call retryingIf(IntPredicate condition) {
    mayRetry = condition;
    return this;
  }

  /** Makes the call go on even if all servers reject the client, because that may pass. */
  Call outlastingRejections() {
    outlastsRejections = true;
    return this;
  }

  Call startingAfter(Endpoint endpoint) {
    previous = endpoint;
    return this;
  }

  /** It does nothing if the call has already started. */
  synchronized Call start() {
    if (!outcome.isDone() && cluster.calls.add(this)) {
      send(cluster.after(previous), firstPollLane);
    }
    return this;
  }

  /** Does the work of the timer's thread, in case that thread could not start or has died. */
  synchronized void runOverdueTimer() {
    if (System.nanoTime() - timerDueAt > TIMER_LAG_MAX) {
      onTimer(timerNumber);
    }
  }

  synchronized void abort() {
    if (!outcome.isDone()) {
      finish(new Outcome(previous, Failure.CLOSED));
    }
  }

  /** Returns the number of attempts that have had an effect, or may still have one. */
  synchronized int unsettled() {
    return unsettled;
  }

  /** Returns the error for a call without a definite response. */
  synchronized Failure summary() {
    String reason = "UNREACHABLE";
    for (Failure fault : faults.values()) {
      reason = fault.isFault() ? fault.reason() : "UNREACHABLE";
    }
    String method = request.path().substring(request.path().lastIndexOf('/') + 1);
    String message = method + " got no definite answer" + causes;
    return unsettled > 0
        ? Failure.unknown(Kind.FAULT, message)
        : Failure.notApplied(Kind.FAULT, reason, message);
  }

  /** The lane applies only to a poll. */
  private void send(Endpoint endpoint, Lane pollLane) {
    previous = endpoint;
    if (!id.equals(cluster.identity.id())) {
      String message = "the client has left the " + cluster.service.group + " " + id;
      finish(
          new Outcome(
              endpoint, Failure.notApplied(Kind.REJECTION, cluster.service.conflict, message)));
      return;
    }
    long limit =
        poll == null
            ? min(cluster.timeout, ATTEMPT_MAX)
            : poll.nextTimeout(endpoint, deadline.left() - cluster.timeout);
    Attempt attempt =
        cluster.transport.post(endpoint, poll == null ? Lane.CALL : pollLane, request, limit);
    latest = attempt;
    open.add(attempt);
    unsettled++;
    hedge = min(max(hedge, HEDGE_MIN), hedgeMax());
    schedule(poll == null ? hedge : HEDGE_MIN);
    attempt.outcome.thenAccept(result -> onOutcome(attempt, result));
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
    if (result.isDefinite()) {
      if (!faults.isEmpty()) {
        cluster.preferred = attempt.endpoint;
      }
      if (poll == null) {
        cluster.roundTrip = took;
      }
      finish(result);
      return;
    }
    if (poll != null && poll.hasWaited(attempt.endpoint, failure, took)) {
      // The claim has waited at this node, so the earlier faults were no outage.
      cluster.preferred = faults.isEmpty() ? cluster.preferred : attempt.endpoint;
      faults.clear();
      causes.clear();
      faultCount = 0;
      if (failure.kind() == Kind.DEADLINE && !deadline.isOver()) {
        send(attempt.endpoint, Lane.IMMEDIATE);
        return;
      }
    }
    boolean isFinal = isRejectedByAll(attempt.endpoint, failure);
    record(attempt.endpoint, failure);
    long backoff = backoff(faultCount, failure);
    if (isFinal || poll != null && poll.isShutOut(failure, backoff)) {
      finish(result);
    } else if (attempt == latest) {
      latest = null;
      schedule(backoff);
    }
  }

  /**
   * Returns whether no endpoint has accepted the client since this one last rejected it. For a
   * bearer token, a node that fails counts too, unless it got as far as looking for the leader.
   */
  private boolean isRejectedByAll(Endpoint endpoint, Failure rejection) {
    // A waiter outlasts a conflict of cluster ids, and so keeps its place if the conflict passes.
    if (rejection.kind() != Kind.REJECTION
        || outlastsRejections
        || poll != null && rejection.isConflict()) {
      return false;
    }
    boolean isToken = rejection.is("NOT_AUTHENTICATED");
    return haveAllFailed()
        && faults.keySet().iterator().next() == endpoint
        && faults.get(endpoint).is(rejection.reason())
        && faults.values().stream()
            .allMatch(fault -> isToken ? !fault.is("NO_LEADER") : fault.is(rejection.reason()));
  }

  private boolean haveAllFailed() {
    List<Endpoint> endpoints = cluster.endpoints();
    faults.keySet().retainAll(endpoints);
    return faults.size() == endpoints.size();
  }

  private void record(Endpoint endpoint, Failure fault) {
    long now = System.nanoTime();
    firstFaultAt = faultCount++ == 0 ? now : firstFaultAt;
    faults.remove(endpoint);
    faults.put(endpoint, fault);
    causes.add(endpoint, fault);
    cluster.recordFault(endpoint, id, fault);
    if (!deadline.isOver() && haveAllFailed() && now - firstFaultAt > cluster.timeout) {
      cluster.warn(summary());
    }
  }

  private synchronized void onTimer(int number) {
    if (number != timerNumber || outcome.isDone()) {
      return;
    }
    long now = System.nanoTime();
    if (now - timerDueAt > HEDGE_MIN) {
      deadline.excuse(now - timerDueAt);
    }
    boolean isOver = deadline.isOver();
    if (latest != null && poll != null && !isOver) {
      schedule(HEDGE_MIN); // The poll has its own timeout. This timer only measures pauses.
      return;
    } else if (latest != null) {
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
      }
      hedge *= 2;
    }
    if (!isOver && mayRetry.test(unsettled)) {
      retry();
      return;
    }
    cluster.preferred = cluster.after(previous);
    if (isOver || open.isEmpty()) {
      finish(new Outcome(previous, summary()));
    } else {
      schedule(Clock.NEVER);
    }
  }

  private synchronized void retry() {
    Limiter limiter = retries;
    retries = null;
    if (limiter != null) {
      latest = null;
      schedule(Clock.NEVER);
      limiter.submit(
          outcome,
          () -> {
            retry();
            return outcome;
          });
    } else if (!outcome.isDone()) {
      send(cluster.after(previous), Lane.NEW_WAIT);
    }
  }

  private void schedule(long delay) {
    if (timer != null) {
      timer.cancel(false);
    }
    int number = ++timerNumber;
    long now = System.nanoTime();
    timerDueAt = now + max(min(delay, deadline.left()), 0);
    timer = cluster.threads.after(timerDueAt - now, () -> onTimer(number));
  }

  private void finish(Outcome result) {
    List<Attempt> unanswered = List.copyOf(open);
    open.clear();
    cluster.calls.remove(this);
    if (timer != null) {
      timer.cancel(false);
    }
    outcome.complete(result);
    unanswered.forEach(Attempt::abort);
  }
}
