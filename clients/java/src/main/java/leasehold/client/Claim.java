package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;

import java.lang.System.Logger.Level;
import java.util.Base64;
import java.util.HexFormat;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Canceller.Key;
import leasehold.client.Canceller.Result;
import leasehold.client.Failure.Kind;

/**
 * The state machine of a granted claim: valid, then perhaps with a stop notice, then lost or ended.
 * No transition is undone. Each query reads the clock, so it is correct even after a pause.
 */
final class Claim {
  /** How a lease ends. */
  enum Ending {
    LOSS,
    ABANDON,
    RELEASE
  }

  /** How long a lease without maxHold is renewed after its client was closed. */
  private static final long HOLD_AFTER_CLOSE = 120 * Clock.SECOND;

  final ClientContext context;
  final String resource;
  final String requestId;
  final String fencedAs;
  final String clusterId;
  final long token;
  final int slot;
  final Options options;
  final long ttl;
  final long noticePeriod;

  // These futures complete under the lock, so their dependents must be asynchronous.

  /** Completes when the work must stop. The value says whether the application has ended it. */
  final CompletableFuture<Boolean> stopped = new CompletableFuture<>();

  /** Completes at a loss, but not if the application has ended the lease. */
  final CompletableFuture<Failure> lost = new CompletableFuture<>();

  /** The thread of {@link LeaseRequest#run}, while the work runs. */
  volatile Thread worker;

  final long receivedAt = Clock.now();

  /** Whether a lease of the same acquire has had a stop notice, or was lost. */
  private final AtomicBoolean isInterrupted;

  private long validUntil;
  private long renewAt;
  private long renewUntil = Clock.NEVER;

  /** Why the renewals stop at {@link #renewUntil}. */
  private String whyRenewalsStop;

  private String proof = "";
  private boolean isRevoked;

  /** Whether the application has received the lease. */
  private boolean isInUse;

  private boolean hasWarnedOfWaiter;
  private String notice;
  private Failure loss;
  private boolean isLossRecorded;
  private Cancellation cancellation;
  private boolean isEndedByApplication;

  /** The causes of a loss: what has happened since the last confirmed renewal was sent. */
  private final Causes failures = new Causes();

  private long pausedBefore;
  private String causesAtEnd;

  Claim(
      ClientContext context,
      Key key,
      Options options,
      Outcome granted,
      AtomicBoolean isInterrupted) {
    Json lease = granted.response().message("lease");
    this.context = context;
    resource = key.resource();
    requestId = key.requestId();
    this.options = options;
    this.isInterrupted = isInterrupted;
    fencedAs = lease.has("fencedAs") ? lease.text("fencedAs") : resource;
    clusterId = key.clusterId();
    token = lease.number("token");
    slot = (int) lease.number("slot");
    ttl = lease.duration("ttl");
    noticePeriod = min(options.notice() == 0 ? ttl / 10 : options.notice(), ttl / 3);
    extend(granted.sent(), lease);
  }

  /**
   * Applies a response, and returns whether it extends the lease.
   *
   * <p>The cluster applied the request after it was sent, so the lease lasts {@code validFor} from
   * then. Only nine tenths of that count, because a time service can slow the {@link Clock} by a
   * twelfth. The cluster's rounding can add 2 ms.
   */
  synchronized boolean extend(long sent, Json lease) {
    if (lease.flag("isRevoked")) {
      isRevoked = true;
      stopRenewals(0, "it was revoked");
    }
    long validFor = lease.duration("validFor");
    long until = sent + validFor / 10 * 9 - 2 * Clock.MILLISECOND - Clock.RESOLUTION;
    if (until <= validUntil) {
      return false;
    }
    validUntil = until;
    renewAt = sent + validFor - ttl * 2 / 3;
    proof = lease.has("proof") ? lease.text("proof") : proof;
    return true;
  }

  /** Applies the lease in a renewal's result, unless the lease is lost. See {@link #extend}. */
  synchronized boolean confirm(long sent, long pausedBeforeSending, Json lease, long now) {
    if (remaining(now) == 0) {
      return false;
    } else if (lease.number("token") != token) {
      // The cluster had forgotten the request id, and a late Acquire has made a new claim with it.
      finish("another claim has replaced it", Ending.LOSS);
      return false;
    }
    boolean isExtended = extend(sent, lease);
    if (isExtended) {
      startCauses(pausedBeforeSending);
    }
    if (isRevoked && !isInUse) {
      // The acquire still waits for another resource. It starts over when it finds this loss.
      finish("it was revoked", Ending.LOSS);
    }
    remaining(now);
    return isExtended;
  }

  synchronized void startCauses(long pausedSoFar) {
    failures.clear();
    pausedBefore = pausedSoFar;
  }

  synchronized void recordFailedRenewal(Endpoint endpoint, Failure failure) {
    if (loss != null) {
      return;
    } else if (isInUse) {
      context.failedRenewals.incrementAndGet();
    }
    if (failure.is("ENDED")) {
      loseToCluster(failure.metadata());
    } else {
      failures.add(endpoint, failure);
    }
  }

  /** Gives the lease to the application, and starts maxHold. Returns false after a stop notice. */
  synchronized boolean handOver() {
    long now = Clock.now();
    remaining(now);
    isInUse = !stopped.isDone();
    if (isInUse && options.maxHold() > 0) {
      String why = "its maxHold of " + Clock.format(options.maxHold()) + " has passed";
      stopRenewals(now + options.maxHold() - Clock.RESOLUTION, why);
    }
    if (isInUse) {
      HeldLeases.add(this);
    }
    return isInUse;
  }

  /** Ends a lease that the application has never received. */
  synchronized Cancellation discard() {
    isInUse = false;
    end(Ending.RELEASE);
    return cancellation;
  }

  /** Ends the lease for the application. Returns null if the lease had ended in another way. */
  synchronized Cancellation end(Ending how) {
    if (cancellation == null && update(Clock.now())) {
      isEndedByApplication = true;
      causesAtEnd = causes();
      finish("this process has ended it", how);
    }
    return isEndedByApplication ? cancellation : null;
  }

  /** The work may still run after the client was closed, so the lease stays for a limited time. */
  synchronized void onClose() {
    long now = Clock.now();
    if (update(now)) {
      sendNotice("the client was closed");
      if (options.maxHold() == 0) {
        stopRenewals(now + HOLD_AFTER_CLOSE, "the client was closed two minutes ago");
      }
    }
  }

  /** A shutdown hook may wait for the work for ever, if the work itself has called exit. */
  void stopIfWorkerExits() {
    Thread thread = worker;
    if (thread != null && isRenewable(Clock.now()) && Shutdown.hasTrapped(thread)) {
      stopRenewals(0, "its work has called System.exit");
    }
  }

  /** Returns true at most once, if the application has had this lease since that instant. */
  synchronized boolean takeWarning(long since) {
    boolean isDue = isInUse && !hasWarnedOfWaiter && receivedAt <= since;
    hasWarnedOfWaiter |= isDue;
    return isDue;
  }

  /** The argument is the metadata of the refusal ENDED. */
  synchronized void loseToCluster(Map<String, String> ended) {
    if (update(Clock.now())) {
      String why = ended.getOrDefault("why", "unknown");
      finish("the cluster has ended it (" + why + ")" + causes(), Ending.LOSS);
    }
  }

  /** The claim stays until it is ended or runs out, because other threads may still work. */
  synchronized void loseToStorage(String storage, Failure refusal) {
    update(Clock.now());
    invalidate(refusal, storage + " has refused its token: " + refusal.message(), Ending.LOSS);
  }

  /** Records and returns the loss that the response to a release has shown. */
  synchronized Failure loseAtRelease() {
    String why = "the cluster had ended it before the release" + causesAtEnd;
    recordLoss(why);
    return lostBecause(why);
  }

  /** Records and returns a loss if a stop notice has interrupted the work, and otherwise null. */
  synchronized Failure noticeAsLoss() {
    if (notice == null) {
      return null;
    }
    recordLoss(notice);
    return lostBecause(notice);
  }

  /** Returns how long the lease is still valid, or 0. */
  synchronized long remaining(long now) {
    return update(now) && loss == null ? validUntil - now : 0;
  }

  /** Returns null while the lease is valid. */
  synchronized Failure loss() {
    if (cancellation == null) {
      update(Clock.now());
    }
    return loss;
  }

  boolean isValid() {
    return loss() == null;
  }

  /** Triggers what is due. Returns the instant of the next transition, or NEVER after the last. */
  synchronized long nextTransition(long now) {
    if (!update(now)) {
      return Clock.NEVER;
    }
    return stopped.isDone() ? validUntil : min(validUntil - noticePeriod, renewUntil);
  }

  synchronized boolean isRenewable(long now) {
    return now < renewUntil;
  }

  synchronized long validUntil() {
    return validUntil;
  }

  /** Returns the instant at which a third of the ttl has passed since the last renewal. */
  synchronized long renewAt() {
    return renewAt;
  }

  synchronized boolean isRevoked() {
    return isRevoked;
  }

  synchronized boolean isInUse() {
    return isInUse;
  }

  synchronized boolean isEndedByApplication() {
    return isEndedByApplication;
  }

  /** Returns the grant with its newest proof. */
  synchronized Grant grant() {
    String hex = HexFormat.of().formatHex(Base64.getDecoder().decode(proof));
    return new Grant(fencedAs, token, clusterId, hex, options.isShared());
  }

  /** Hides the request id, because any client that knows it can end the lease. */
  @Override
  public String toString() {
    return Json.quote(fencedAs) + " with token " + Long.toUnsignedString(token);
  }

  /** Triggers the stop notice or the expiry. Returns whether the client still keeps the claim. */
  private boolean update(long now) {
    if (cancellation != null) {
      return false;
    } else if (now >= validUntil) {
      finish(whyNotRenewed(now), Ending.LOSS);
      return false;
    } else if (!stopped.isDone() && (now >= validUntil - noticePeriod || now >= renewUntil)) {
      sendNotice(whyNotRenewed(now));
    }
    return true;
  }

  private void sendNotice(String why) {
    if (!stopped.isDone()) {
      notice = why;
      isInterrupted.set(true);
      if (isInUse) {
        Log.write(Level.WARNING, "stop notice: " + attributes(why));
      }
      stopped.complete(false);
    }
  }

  private synchronized void stopRenewals(long instant, String why) {
    if (instant < renewUntil) {
      renewUntil = instant;
      whyRenewalsStop = why;
    }
  }

  /** Invalidates the lease, and only then tells the cluster. */
  private void finish(String why, Ending how) {
    invalidate(lostBecause(why), why, how);
    boolean isReleased = how == Ending.RELEASE;
    boolean workStopped = !isInUse || isReleased && options.holdAtLeast() == 0;
    boolean isAbandoned = isInUse && (!isReleased || isInterrupted.get());
    boolean isGivenUp = isEndedByApplication && isInUse && !isLossRecorded;
    String cause = isInUse ? OwnClaims.LOST_LEASE : OwnClaims.UNUSED_GRANT;
    cancellation =
        context.canceller.cancel(
            new Key(clusterId, resource, requestId),
            workStopped,
            isAbandoned,
            false,
            result -> {
              // The application expects the delay after a valid lease that it has ended itself.
              boolean isExpected =
                  isGivenUp && result != Result.HAD_ENDED && result != Result.FAILED;
              if (!isExpected
                  && (result.mayLeaveDelay() || !workStopped && result == Result.ENDED)) {
                long held = Clock.now() - receivedAt;
                long delay = max(options.lockDelay(), options.holdAtLeast() - held);
                context.own.block(
                    resource, token, delay + (result == Result.FAILED ? ttl : 0), cause);
              }
            });
    context.own.remove(this);
  }

  /** The first cause wins. */
  private void invalidate(Failure cause, String why, Ending how) {
    if (loss != null) {
      return;
    } else if (how == Ending.LOSS) {
      isInterrupted.set(true);
      recordLoss(why);
    }
    loss = cause;
    stopRenewals(0, why);
    HeldLeases.remove(this);
    context.cluster.identity.removeLease();
    stopped.complete(isEndedByApplication);
    if (!isEndedByApplication) {
      lost.complete(cause);
    }
  }

  private void recordLoss(String why) {
    if (isInUse && !isLossRecorded) {
      isLossRecorded = true;
      context.losses.incrementAndGet();
      Log.write(Level.ERROR, "lease lost: " + attributes(why));
    }
  }

  private String whyNotRenewed(long now) {
    return (now >= renewUntil ? whyRenewalsStop : "no renewal was confirmed in time") + causes();
  }

  private String causes() {
    var text = new StringBuilder();
    long paused = context.pauses.total() - pausedBefore;
    // A pause that is short in relation to the ttl would only distract from the real cause.
    if (paused >= ttl / 10) {
      text.append("; this process was paused for ").append(Clock.format(paused));
    }
    return text.append(failures).toString();
  }

  private Failure lostBecause(String why) {
    String message = "the lease on " + this + " is over: " + why;
    return Failure.notApplied(Kind.REFUSAL, "LEASE_LOST", message);
  }

  /** The reason is quoted too, because it can contain a name or an operator's text. */
  private String attributes(String why) {
    return "resource=%s token=%s reason=%s"
        .formatted(Json.quote(fencedAs), Long.toUnsignedString(token), Json.quote(why));
  }
}
