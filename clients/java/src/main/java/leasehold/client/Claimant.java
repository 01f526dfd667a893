package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;
import static leasehold.client.Acquisition.outage;

import java.lang.System.Logger.Level;
import java.security.SecureRandom;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Key;
import leasehold.client.Canceller.Tracker;
import leasehold.client.Failure.Kind;
import leasehold.client.Identity.Purpose;

/** Claims one resource of an {@link Acquisition}, with a new request id whenever a claim ends. */
final class Claimant {
  /** The cluster's limit for the wait of one claim. */
  private static final long WAIT_MAX = 24 * 3_600 * Clock.SECOND;

  /** After these refusals, the request id has no claim of this client. */
  private static final Set<String> NO_CLAIM = Set.of("ENDED", "WAIT_OVER", "REQUEST_REUSED");

  private static final SecureRandom RANDOM = new SecureRandom();

  private final Acquisition acquisition;
  private final ClientContext context;
  private final Cluster cluster;
  private final Options options;
  private final CallRunner calls;
  private final Deadline deadline;
  private final String resource;
  private final AtomicBoolean isInterrupted;
  private final long beganAt = Clock.now();

  /** Whether this thread runs the work of a lease that the claim would wait for. */
  private final boolean isNested;

  private long ttl;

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
    ttl = options.ttl() == 0 ? Options.TTL_DEFAULT : options.ttl();
    isNested = rivals().stream().anyMatch(claim -> claim.worker == Thread.currentThread());
    if (options.waitTime() > 0 && HeldLeases.runsUnderLock(resource)) {
      String problem = "leases are not reentrant, so its acquire waits until that lease ends";
      Log.write(
          Level.WARNING,
          "this process runs under `leasehold lock` for " + Json.quote(resource) + "; " + problem);
    }
    boolean isShort = isNested && acquisition.deadline.left() > cluster.timeout;
    deadline = isShort ? new Deadline(cluster.timeout) : acquisition.deadline;
    poll = options.waitTime() > 0 && !isNested ? new Poll(ttl, cluster.timeout) : null;
  }

  /** Claims the resource until it is granted, or refused because of other work. */
  Claim acquire() {
    try (Tracker cancels = context.canceller.track(resource)) {
      while (true) {
        long waitLeft = waitLeft();
        try {
          return claim(cancels);
        } catch (HeldException e) {
          if (waitLeft <= WAIT_MAX) {
            onHeld(e, cancels);
          }
        } catch (LeaseholdException e) {
          prepareRetry(e);
        }
      }
    }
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
    } else if (options.ttl() == 0 && ttlMax > 0 && ttlMax < ttl) {
      ttl = ttlMax;
      poll = poll == null ? null : new Poll(ttl, cluster.timeout);
    } else {
      throw e;
    }
  }

  /** Returns if the holder may have been a claim of this client that has ended since. */
  private void onHeld(HeldException held, Tracker cancels) {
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
  private Claim claim(Tracker cancels) {
    while (true) {
      context.checkOpen();
      String clusterId =
          cluster.awaitId(poll == null ? Purpose.TRY_LOCK : Purpose.WAIT, deadline, calls);
      var bytes = new byte[16];
      RANDOM.nextBytes(bytes);
      try {
        return claim(
            new Key(clusterId, resource, Base64.getEncoder().encodeToString(bytes)), cancels);
      } catch (LeaseholdException e) {
        if (!e.reason().equals("OTHER_CLUSTER")) {
          throw e;
        }
        cluster.pauseAfterConflict(e.getMessage(), deadline, calls);
      }
    }
  }

  /** Tries to get a lease with one request id. After a failure, it cancels the claim. */
  private Claim claim(Key key, Tracker cancels) {
    var waitEnd = new Deadline(min(waitLeft(), WAIT_MAX));
    Call call =
        new Call(cluster, key.clusterId(), "Acquire", () -> request(key, waitEnd), deadline)
            .polling(poll);
    cancels.restart();
    long token = 0;
    try {
      var claim = new Claim(context, key, options, calls.await(call).orThrow(), isInterrupted);
      token = claim.token;
      refresh(claim);
      context.renewer.add(claim);
      return claim;
    } catch (RuntimeException | Error e) {
      hasMetCancel = cancels.hasSeenCancel();
      withdraw(key, token, call, e);
      cancels.restart();
      throw e;
    }
  }

  /** Cancels a failed claim, if it may exist. {@code token} is 0 unless its grant has arrived. */
  private void withdraw(Key key, long token, Call call, Throwable error) {
    Failure failure = call.outcome.join().failure();
    long delay = max(options.lockDelay(), options.holdAtLeast());
    if (failure != null && NO_CLAIM.contains(failure.reason())) {
      String why = failure.metadata().getOrDefault("why", "");
      if (why.equals("expired") || why.equals("forced")) {
        context.own.block(resource, 0, delay, OwnClaims.UNUSED_GRANT);
      }
    } else if (call.unsettled() > 0) {
      boolean isRefused =
          failure != null && failure != Failure.CLOSED && failure.kind() == Kind.REFUSAL;
      var cancellation =
          context.canceller.cancel(
              key,
              true,
              false,
              token == 0 && delay > 0 && !isRefused,
              result -> {
                // A claim that was refused has never had a grant, and neither has one that is
                // absent.
                if (!isRefused && result.mayLeaveDelay()) {
                  context.own.block(resource, token, delay, OwnClaims.UNUSED_GRANT);
                }
              });
      if (isRefused || failure == null && !(error instanceof UnavailableException)) {
        acquisition.awaitCancellations(List.of(cancellation)); // So no attempt is granted later.
      }
    }
  }

  private Json request(Key key, Deadline waitEnd) {
    String kind = options.isShared() ? "SHARED" : options.slots() > 0 ? "SLOT" : "EXCLUSIVE";
    return new Json()
        .set("resource", resource)
        .set("holder", acquisition.holder)
        .set("requestId", key.requestId())
        .set("kind", "LEASE_KIND_" + kind)
        .set("slots", options.slots())
        .set("note", options.note())
        .setDuration("ttl", ttl)
        .setDuration("wait", poll == null ? 0 : max(waitEnd.left(), Clock.MILLISECOND))
        .setDuration("lockDelay", options.lockDelay())
        .setDuration("holdAtLeast", options.holdAtLeast());
  }

  /** Renews a new lease that has less than half of its ttl left, for example after a wait. */
  private void refresh(Claim claim) {
    Json request = new Json().set("requestIds", List.of(claim.requestId));
    for (long least = claim.ttl / 2; !claim.isRevoked(); least = claim.noticePeriod) {
      if (claim.validUntil() - Clock.now() > least) {
        return;
      } else if (deadline.isOver()) {
        break;
      }
      Outcome renewal =
          calls
              .await(new Call(cluster, claim.clusterId, "Renew", () -> request, deadline))
              .orThrow();
      Json result = renewal.response().messages("results").stream().findAny().orElseGet(Json::new);
      Failure failure = Renewer.failureOf(result, renewal.endpoint());
      Json lease = result.message("claim").message("lease");
      if (failure != null) {
        throw failure.toException();
      } else if (lease.number("token") != claim.token) {
        break;
      }
      claim.extend(renewal.sent(), lease);
    }
    throw new LeaseholdException("ENDED", "the grant was revoked or replaced", Map.of());
  }
}
