package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;
import static leasehold.client.Acquisition.outage;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Canceller.Tracker;
import leasehold.client.Identity.Purpose;

/** Claims one resource of an {@link Acquisition}, with a new request id whenever a claim ends. */
final class Claimant implements AutoCloseable {
  /** The cluster's limit for the wait of one claim. */
  private static final long WAIT_MAX = 24 * 3_600 * Clock.SECOND;

  private final Acquisition acquisition;
  private final ClientContext context;
  private final Cluster cluster;
  private final Options options;
  private final CallRunner calls;
  private final Deadline deadline;
  private final String resource;
  private final AtomicBoolean isInterrupted;
  private final Tracker cancels;

  /** Whether this thread runs the work of a lease that the claim would wait for. */
  private final boolean isNested;

  /** When {@link #acquire} began to wait. */
  private long beganAt = Clock.NEVER;

  /** Null for a try-lock. */
  private Poll poll;

  /** Whether a Cancel of another claim of this client was pending during the last claim. */
  private boolean hasMetCancel;

  Claimant(Acquisition acquisition, String resource, AtomicBoolean isInterrupted) {
    this.acquisition = acquisition;
    this.resource = resource;
    this.isInterrupted = isInterrupted;
    context = acquisition.context;
    cluster = context.cluster;
    options = acquisition.options;
    calls = acquisition.calls;
    isNested = rivals().stream().anyMatch(claim -> claim.worker == Thread.currentThread());
    boolean isShort = isNested && acquisition.deadline.left() > cluster.timeout;
    deadline = isShort ? new Deadline(cluster.timeout) : acquisition.deadline;
    poll = options.waitTime() > 0 && !isNested ? new Poll(acquisition.ttl, cluster.timeout) : null;
    cancels = context.canceller.track(resource);
  }

  /** Claims the resource until it is granted, or refused because of other work. */
  Claim acquire() {
    if (options.waitTime() > 0) {
      beganAt = Clock.now();
      warnIfUnderLock();
    }
    while (true) {
      long waitLeft = waitLeft();
      try {
        return claim();
      } catch (LeaseholdException e) {
        onFailure(e, waitLeft);
      }
    }
  }

  /** Like {@link #acquire}, after the failure of a try-lock in a {@link Round}. */
  Claim acquireAfter(LeaseholdException failure) {
    if (failure.reason().equals("OTHER_CLUSTER")) {
      cluster.pauseAfterConflict(failure.getMessage(), deadline, calls);
    } else {
      onFailure(failure, 0);
    }
    return acquire();
  }

  /** Waits until the endpoints allow a claim, and returns the id of their cluster. */
  String awaitId() {
    context.checkOpen();
    return cluster.awaitId(poll == null ? Purpose.TRY_LOCK : Purpose.WAIT, deadline, calls);
  }

  /** Returns a try-lock with a new request id, for {@link #receive}. */
  ClaimRequest prepare(String clusterId) {
    cancels.restart();
    return new ClaimRequest(acquisition, clusterId, resource, deadline);
  }

  /** Returns the lease of a request. After a failure, it cancels the claim. */
  Claim receive(ClaimRequest request) {
    try {
      return request.receive(isInterrupted);
    } catch (RuntimeException | Error e) {
      hasMetCancel = cancels.hasSeenCancel();
      List<Cancellation> pending = request.withdraw().stream().toList();
      if (request.isRefused() || request.isGranted() && !(e instanceof UnavailableException)) {
        acquisition.awaitCancellations(pending); // So no attempt is granted later.
      }
      cancels.restart();
      throw e;
    }
  }

  @Override
  public void close() {
    cancels.close();
  }

  /** Logs once for each lease of this client that has kept this waiter waiting for long. */
  void warnIfBehindOwnLease() {
    long since = Clock.now() - cluster.timeout;
    if (poll == null || beganAt > since) {
      return;
    }
    for (Claim claim : rivals()) {
      if (claim.takeWarning(since)) {
        String message =
            "an acquire has waited for %s, while this client holds %s; leases are not reentrant, so"
                + " the work of that lease must not wait for this acquire";
        Log.write(Level.WARNING, message.formatted(Clock.format(cluster.timeout), claim));
      }
    }
  }

  private void warnIfUnderLock() {
    if (HeldLeases.runsUnderLock(resource)) {
      String problem = "leases are not reentrant, so its acquire waits until that lease ends";
      Log.write(
          Level.WARNING,
          "this process runs under `leasehold lock` for " + Json.quote(resource) + "; " + problem);
    }
  }

  /** Returns the valid leases of this client on the resource, except slots beside a slot. */
  private List<Claim> rivals() {
    return context.own.on(resource).stream()
        .filter(claim -> (options.slots() == 0 || claim.options.slots() == 0) && claim.isValid())
        .toList();
  }

  private long waitLeft() {
    return poll == null ? 0 : max(acquisition.waitEnd.left(), 0);
  }

  /** Returns if a new claim may succeed, and throws otherwise. */
  private void onFailure(LeaseholdException e, long waitLeftAtStart) {
    if (!(e instanceof HeldException held)) {
      prepareRetry(e);
    } else if (waitLeftAtStart <= WAIT_MAX) {
      onHeld(held);
    }
  }

  private void prepareRetry(LeaseholdException e) {
    long ttlMax = Long.parseLong(e.metadata().getOrDefault("ttl_max_ms", "0")) * Clock.MILLISECOND;
    if (e.reason().equals("ENDED") || e.reason().equals("REQUEST_REUSED")) {
      // Also after "wait over", because an outage may have kept the claim from its turn. An id
      // counts as reused after a rotation to another principal.
      if (deadline.isOver()) {
        throw outage(Json.quote(resource) + " was not acquired: " + OwnClaims.UNUSED_GRANT);
      } else if (poll != null && "expired".equals(e.metadata().get("why"))) {
        String cause = ", because its claim has expired; it queues again";
        Log.write(
            Level.WARNING, "a waiter for " + Json.quote(resource) + " has lost its place" + cause);
      }
    } else if (e.reason().equals("GRACE_PERIOD") && waitLeft() > 0) {
      calls.sleep(min(waitLeft(), Clock.SECOND));
    } else if (options.ttl() == 0 && ttlMax > 0 && ttlMax < acquisition.ttl) {
      acquisition.ttl = ttlMax;
      poll = poll == null ? null : new Poll(ttlMax, cluster.timeout);
    } else {
      throw e;
    }
  }

  /** Returns if the holder may have been a claim of this client that has ended since. */
  private void onHeld(HeldException held) {
    var refusal = new Refusal(context.own, resource, options, held);
    if (held.reason().equals("WAIT_OVER")) {
      refusal.addState(readState());
    }
    // In this order, a lease that another thread ends now is seen as valid, or its Cancel is seen.
    List<Claim> claims = context.own.on(resource);
    boolean isHeldHere = claims.stream().anyMatch(Claim::isValid);
    // A valid lease explains the refusal, unless the new one could be held beside it.
    boolean isExplained =
        isHeldHere && (options.slots() == 0 && !options.isShared() || deadline.isOver());
    if (!isExplained && (hasMetCancel || cancels.hasSeenCancel())) {
      Failure failure =
          Canceller.awaitAll(cancels.pending(), calls, min(deadline.left(), cluster.timeout));
      if (failure == null && !deadline.isOver()) {
        return;
      }
      String cause = failure == null ? "" : ": " + failure.message();
      throw outage(
          "an earlier claim of this client may still block " + Json.quote(resource) + cause);
    }
    LeaseholdException error = refusal.explain(claims, isHeldHere);
    if (isNested) {
      Log.write(Level.WARNING, "a nested acquire has failed: " + error.getMessage());
      Log.flush();
    }
    throw error;
  }

  /** Returns an empty message unless the resource can be read quickly. */
  private Json readState() {
    Json request = new Json().set("resource", resource);
    var soon = new Deadline(min(cluster.timeout, Clock.SECOND));
    Outcome read =
        calls.await(new Call(cluster, cluster.identity.id(), "Get", () -> request, soon));
    return read.failure() == null ? read.response().message("state") : new Json();
  }

  /** Tries to get a lease from the client's cluster, and from its successor after a restore. */
  private Claim claim() {
    while (true) {
      ClaimRequest request = prepare(awaitId());
      if (poll != null) {
        boolean mayBeFree = cancels.isAlone() && rivals().isEmpty();
        request.waitFor(min(waitLeft(), WAIT_MAX), poll, mayBeFree);
      }
      try {
        return receive(request);
      } catch (LeaseholdException e) {
        if (!e.reason().equals("OTHER_CLUSTER")) {
          throw e;
        }
        cluster.pauseAfterConflict(e.getMessage(), deadline, calls);
      }
    }
  }
}
