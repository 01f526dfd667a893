package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;

import java.lang.System.Logger.Level;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.concurrent.TimeUnit;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Lane;

/**
 * Renews all leases of a client in batches, and triggers their stop notices and expiries. It has a
 * thread while there is a lease, and never waits for a response.
 */
final class Renewer {
  private static final int BATCH_MAX = 1_000;
  private static final long COMMIT_DELAY_MAX = 250 * Clock.MILLISECOND;

  /** When a lease is renewed next. A response that extends the lease resets it. */
  private static final class Schedule {
    final Claim claim;
    long sendAt;

    /** The latest attempt; null before the first. */
    Batch batch;

    boolean hasFailed;
    int faults;

    Schedule(Claim claim) {
      this.claim = claim;
      reset();
    }

    /** The first attempt is sent early, because the node may delay it until it is due. */
    void reset() {
      sendAt = dueAt() - commitDelay();
      batch = null;
      faults = 0;
    }

    long dueAt() {
      return claim.renewAt();
    }

    long commitDelay() {
      return min(claim.ttl / 100, COMMIT_DELAY_MAX);
    }
  }

  /** One attempt to renew some leases. */
  private static final class Batch {
    final List<Schedule> schedules = new ArrayList<>();
    final Endpoint endpoint;
    final boolean isRetry;
    long commitDelay = COMMIT_DELAY_MAX;
    long limit;

    Batch(Endpoint endpoint, boolean isRetry) {
      this.endpoint = endpoint;
      this.isRetry = isRetry;
    }

    String clusterId() {
      return schedules.get(0).claim.clusterId;
    }

    Json request() {
      var ids = schedules.stream().map(schedule -> schedule.claim.requestId).toList();
      return new Json().set("requestIds", ids).setDuration("maxCommitDelay", commitDelay);
    }
  }

  private final ClientContext context;
  private final List<Schedule> schedules = new ArrayList<>();
  private boolean isRunning;
  private long visitAt;

  Renewer(ClientContext context) {
    this.context = context;
  }

  /** Returns why the result of a renewal has no claim, or null. */
  static Failure failureOf(Json result, Endpoint endpoint) {
    Json claim = result.message("claim");
    if (claim.has("lease") || claim.has("waiting")) {
      return null;
    }
    return result.has("refused")
        ? Failure.decode(result.message("refused"), endpoint)
        : Failure.unknown(Kind.FAULT, endpoint + " sent an unknown result of a renewal");
  }

  synchronized void add(Claim claim) {
    context.checkOpen();
    if (!isRunning) {
      Threads threads = context.cluster.threads;
      context.pauses.restart();
      isRunning = threads.keepReserve(true) && threads.tryStart(this::run);
      if (!isRunning) {
        threads.keepReserve(false);
        throw Failure.unreachable("this process cannot start the threads for a lease")
            .toException();
      }
    }
    if (!context.cluster.identity.addLease(claim.clusterId)) {
      String message = "the client has left the cluster that granted " + claim;
      throw Failure.notApplied(Kind.REFUSAL, "OTHER_CLUSTER", message).toException();
    }
    context.own.add(claim);
    claim.startCauses(context.pauses.total());
    var schedule = new Schedule(claim);
    schedules.add(schedule);
    visitBy(schedule.sendAt);
  }

  /** Returns the claims, which may include some that have just ended. */
  synchronized List<Claim> claims() {
    return schedules.stream().map(schedule -> schedule.claim).toList();
  }

  /** Lets the thread end at once if no lease is left. */
  synchronized void wakeUp() {
    visitBy(0);
  }

  private void visitBy(long instant) {
    if (instant < visitAt) {
      visitAt = instant;
      notifyAll();
    }
  }

  private void run() {
    renewUntilIdle();
    context.stopIfDrained(context.cluster.timeout);
  }

  /** Survives a passing OutOfMemoryError, because the application would otherwise get no notice. */
  private synchronized void renewUntilIdle() {
    Throwable failure = null;
    while (!schedules.isEmpty()) {
      try {
        if (failure != null) {
          TimeUnit.NANOSECONDS.timedWait(this, Pauses.TICK);
          Log.write(Level.ERROR, "the renewals were interrupted by " + failure);
          failure = null;
        }
        long now = Clock.now();
        if (now >= visitAt) {
          visit(now);
        }
        // Each wait releases the lock, so that responses are applied.
        if (!schedules.isEmpty()) {
          TimeUnit.NANOSECONDS.timedWait(this, max(visitAt - Clock.now(), 1));
        }
      } catch (Throwable e) {
        failure = e;
      }
    }
    isRunning = false;
    context.cluster.threads.keepReserve(false);
  }

  private void visit(long now) {
    long paused = context.pauses.total();
    Log.resume();
    if (Shutdown.hasBegun()) {
      schedules.forEach(schedule -> schedule.claim.stopIfWorkerExits());
    }
    schedules.removeIf(schedule -> schedule.claim.nextTransition(now) == Clock.NEVER);
    List<Batch> batches = batch(now);
    long next = now + Pauses.TICK;
    for (Schedule schedule : schedules) {
      next = min(next, schedule.claim.nextTransition(now));
      next = schedule.claim.isRenewable(now) ? min(next, schedule.sendAt) : next;
    }
    visitAt = next;
    for (Batch batch : batches) {
      // All valid leases belong to the client's cluster, because it cannot switch while it has one.
      var request = Service.NODES.request("Renew", batch.clusterId(), batch::request);
      context
          .cluster
          .transport
          .post(batch.endpoint, Lane.IMMEDIATE, request, batch.limit)
          .outcome
          .thenAccept(outcome -> onOutcome(batch, outcome, paused));
    }
  }

  /** Batches the renewals that are due, with those that are due within a twelfth of their ttl. */
  private List<Batch> batch(long now) {
    var batches = new ArrayList<Batch>();
    if (schedules.stream().noneMatch(it -> it.sendAt <= now && it.claim.isRenewable(now))) {
      return batches;
    }
    var silent = new HashSet<Endpoint>();
    var byPreviousEndpoint = new HashMap<Endpoint, Batch>();
    for (Schedule schedule : schedules) {
      Claim claim = schedule.claim;
      boolean isRetry = schedule.batch != null;
      if (schedule.sendAt > now + (isRetry ? 0 : claim.ttl / 12) || !claim.isRenewable(now)) {
        continue;
      }
      long timeout = min(claim.ttl / 6, Call.HEDGE_MAX);
      long delay = isRetry ? 0 : max(min(schedule.commitDelay(), schedule.dueAt() - now), 0);
      Endpoint previous = isRetry ? schedule.batch.endpoint : null;
      if (isRetry && !schedule.hasFailed) {
        Failure silence = Failure.silence(previous, timeout);
        claim.recordFailedRenewal(previous, silence);
        if (silent.add(previous)) {
          context.cluster.recordFault(previous, claim.clusterId, silence);
        }
      }
      Batch batch = byPreviousEndpoint.get(previous);
      if (batch == null || batch.schedules.size() == BATCH_MAX) {
        batch = new Batch(context.cluster.after(previous), isRetry);
        byPreviousEndpoint.put(previous, batch);
        batches.add(batch);
      }
      batch.schedules.add(schedule);
      batch.commitDelay = min(batch.commitDelay, delay);
      batch.limit = max(batch.limit, min(claim.ttl, Call.ATTEMPT_MAX));
      schedule.batch = batch;
      schedule.hasFailed = false;
      schedule.sendAt = now + delay + timeout;
    }
    return batches;
  }

  /** Applies a response even if later attempts have begun. */
  private synchronized void onOutcome(Batch batch, Outcome outcome, long pausedBeforeSending) {
    List<Json> results =
        outcome.failure() == null ? outcome.response().messages("results") : List.of();
    if (outcome.failure() != null) {
      context.cluster.recordFault(batch.endpoint, batch.clusterId(), outcome.failure());
    }
    long now = Clock.now();
    long next = Clock.NEVER;
    long backoff = 0;
    for (int i = 0; i < batch.schedules.size(); i++) {
      Schedule schedule = batch.schedules.get(i);
      Claim claim = schedule.claim;
      Json result = results.size() == batch.schedules.size() ? results.get(i) : new Json();
      Failure failure =
          outcome.failure() == null ? failureOf(result, batch.endpoint) : outcome.failure();
      if (failure == null) {
        Json lease = result.message("claim").message("lease");
        if (claim.confirm(outcome.sent(), pausedBeforeSending, lease, now)) {
          schedule.reset();
          if (batch.isRetry) {
            context.cluster.preferred = batch.endpoint;
          }
        }
      } else if (schedule.batch == batch || failure.is("ENDED")) {
        claim.recordFailedRenewal(batch.endpoint, failure);
        schedule.faults++;
        // All leases of the batch get the same backoff, so that they are retried together.
        backoff = backoff == 0 ? Call.backoff(schedule.faults, failure) : backoff;
        schedule.hasFailed = true;
        schedule.sendAt = now + min(backoff, claim.ttl / 12);
      }
      next = claim.isRenewable(now) ? min(next, schedule.sendAt) : next;
    }
    visitBy(next);
  }
}
