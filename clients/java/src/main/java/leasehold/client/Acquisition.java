package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;

import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.Base64;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Failure.Kind;

/** One acquire, of one or more resources. It runs in the application's thread. */
final class Acquisition {
  // The cluster's limits for a waiting claim.
  private static final long WAITING_TTL_MAX = 30 * Clock.SECOND;
  private static final long WAIT_MAX = 24 * 3_600 * Clock.SECOND;

  /** After these refusals, the request id has no claim of this client. */
  private static final Set<String> NO_CLAIM = Set.of("ENDED", "WAIT_OVER", "REQUEST_REUSED");

  private static final SecureRandom RANDOM = new SecureRandom();

  /** Completes when the acquire has ended, and has begun to cancel its unused claims. */
  final CompletableFuture<Boolean> ended = new CompletableFuture<>();

  final CallRunner calls = new CallRunner();

  private final ClientContext context;
  private final Renewer renewer;
  private final String holder;
  private final Options options;
  private final long timeout;
  private final long waitEnds;
  private long ttl;
  private AtomicBoolean isInterrupted;

  Acquisition(ClientContext context, Renewer renewer, String holder, Options options) {
    this.context = context;
    this.renewer = renewer;
    this.holder = holder;
    this.options = options;
    timeout = context.cluster.timeout;
    waitEnds = System.nanoTime() + options.waitTime();
    ttl = options.ttl() == 0 ? Options.TTL_DEFAULT : options.ttl();
  }

  /** Acquires the resources in this order. No claim of the result has a stop notice. */
  List<Claim> acquireAll(List<String> resources) {
    while (true) {
      var claims = new ArrayList<Claim>();
      isInterrupted = new AtomicBoolean();
      boolean isHandedOver = false;
      try {
        for (String resource : resources) {
          claims.add(acquire(resource));
        }
        isHandedOver = claims.stream().allMatch(Claim::handOver);
        if (isHandedOver) {
          return claims;
        }
      } finally {
        if (!isHandedOver) {
          awaitCancellations(claims.stream().map(Claim::discard).toList());
        }
      }
      // A lease got a stop notice while the client waited for another. Starting over keeps the
      // order.
      if (System.nanoTime() - waitEnds >= timeout) {
        String message = "the leases on " + resources + " could not be kept until all were granted";
        throw Failure.unknown(Kind.FAULT, message).toException();
      }
    }
  }

  /** Claims the resource until it is granted, or refused because of another claim. */
  private Claim acquire(String resource) {
    long began = System.nanoTime();
    long waitTime = max(waitEnds - began, 0);
    List<Cancellation> ownClaims = context.canceller.pending(resource);
    boolean hasMissedGrant = false;
    while (true) {
      long left = waitTime - (System.nanoTime() - began);
      try {
        return claim(resource, min(max(left, 0), WAIT_MAX));
      } catch (LeaseholdException e) {
        long overdue = System.nanoTime() - began - waitTime;
        long ttlMax = Long.parseLong(e.metadata().getOrDefault("ttl_max_ms", "0"));
        boolean isTimeout = e instanceof UnavailableException || e.reason().equals("WAIT_OVER");
        if (e.reason().equals("ENDED") || e.reason().equals("REQUEST_REUSED")) {
          // Also after "wait over", because an outage may have kept the claim from its turn. An id
          // counts as reused after a rotation to another principal.
          hasMissedGrant = true;
          if (overdue >= timeout) {
            throw missedGrant(resource, "");
          }
        } else if (e.reason().equals("GRACE_PERIOD") && overdue < 0) {
          sleep(min(-overdue, Clock.SECOND));
        } else if (options.ttl() == 0 && ttlMax > 0 && ttlMax * Clock.MILLISECOND < ttl) {
          ttl = ttlMax * Clock.MILLISECOND;
        } else if (isTimeout && left > WAIT_MAX) {
          continue;
        } else if (!(e instanceof HeldException held)) {
          throw e;
        } else if (!ownClaims.isEmpty()) {
          // The holder may be an earlier claim of this client, whose Cancel an outage has delayed.
          Failure failure = Canceller.awaitAll(ownClaims, timeout);
          if (failure != null && failure.isFault()) {
            throw failure.toException();
          }
          ownClaims = List.of();
        } else if (hasMissedGrant && e.reason().equals("IN_LOCK_DELAY")) {
          throw missedGrant(resource, "; " + e.getMessage());
        } else {
          throw explain(resource, held);
        }
      }
    }
  }

  private static LeaseholdException missedGrant(String resource, String consequence) {
    String message = "the claim on " + resource + " ended before its grant had arrived";
    return Failure.unknown(Kind.FAULT, message + consequence).toException();
  }

  /** Tries to get a lease with one request id. After a failure, it cancels the claim. */
  private Claim claim(String resource, long waitTime) {
    long claimWaitEnds = System.nanoTime() + waitTime;
    context.findCluster(waitTime + timeout, calls::run);
    var bytes = new byte[16];
    RANDOM.nextBytes(bytes);
    String requestId = Base64.getEncoder().encodeToString(bytes);
    Call call =
        context.call(
            "Acquire",
            () -> request(resource, requestId, claimWaitEnds),
            max(claimWaitEnds - System.nanoTime(), 0) + timeout);
    if (options.waitTime() > 0) {
      call.polling(max(min(ttl, WAITING_TTL_MAX) / 6, Clock.SECOND / 2));
    }
    try {
      var claim = new Claim(context, resource, requestId, options, calls.run(call), isInterrupted);
      refresh(claim);
      renewer.add(claim);
      context.survey();
      return claim;
    } catch (RuntimeException e) {
      boolean isRefusal = e instanceof LeaseholdException && !(e instanceof UnavailableException);
      Failure failure = call.outcome.join().failure();
      if (call.unsettled() > 0 && (failure == null || !NO_CLAIM.contains(failure.reason()))) {
        var cancel = context.canceller.cancel(resource, requestId, true, false);
        if (isRefusal && !context.isClosed) {
          awaitCancellations(List.of(cancel)); // So no attempt is granted after the refusal.
        }
      }
      throw e;
    }
  }

  private Json request(String resource, String requestId, long claimWaitEnds) {
    long left = max(claimWaitEnds - System.nanoTime(), Clock.MILLISECOND);
    String kind = options.isShared() ? "SHARED" : options.slots() > 0 ? "SLOT" : "EXCLUSIVE";
    return new Json()
        .set("resource", resource)
        .set("holder", holder)
        .set("requestId", requestId)
        .set("kind", "LEASE_KIND_" + kind)
        .set("slots", options.slots())
        .set("note", options.note())
        .setDuration("ttl", ttl)
        .setDuration("wait", options.waitTime() > 0 ? left : 0)
        .setDuration("lockDelay", options.lockDelay())
        .setDuration("holdAtLeast", options.holdAtLeast());
  }

  /** Renews a new lease that has less than half of its ttl left, for example after a wait. */
  private void refresh(Claim claim) {
    long deadline = System.nanoTime() + timeout;
    Json request = new Json().set("requestIds", List.of(claim.requestId));
    for (long least = claim.ttl / 2; !claim.isRevoked(); least = claim.noticePeriod) {
      if (claim.validUntil() - Clock.now() > least) {
        return;
      }
      Outcome renewal =
          calls.run(context.call("Renew", () -> request, deadline - System.nanoTime()));
      Json result = renewal.response().messages("results").stream().findAny().orElseGet(Json::new);
      Failure failure = Renewer.failureOf(result, renewal.endpoint());
      Json lease = result.message("claim").message("lease");
      if (failure != null) {
        throw failure.toException();
      } else if (lease.number("token") != claim.token || deadline - System.nanoTime() <= 0) {
        break;
      }
      claim.extend(renewal.sent(), lease);
    }
    throw new LeaseholdException("ENDED", "the grant was revoked or replaced", Map.of());
  }

  /** Adds the holder to a refusal, if it can be read quickly. */
  private HeldException explain(String resource, HeldException refusal) {
    var metadata = new HashMap<>(refusal.metadata());
    String message = refusal.getMessage();
    if (refusal.reason().equals("WAIT_OVER")) {
      message = resource + " was not acquired within " + Clock.format(options.waitTime());
      Json request = new Json().set("resource", resource);
      Outcome read = calls.await(context.call("Get", () -> request, min(timeout, Clock.SECOND)));
      Json state = read.failure() == null ? read.response().message("state") : new Json();
      if (state.has("lease")) {
        metadata.put("holder", state.message("lease").text("holder"));
        metadata.put("token", state.message("lease").text("token"));
        message += ": it is held by " + metadata.get("holder");
        message += " with token " + metadata.get("token");
      } else if (state.has("lockDelayEndsIn")) {
        message += ": its lock-delay lasts " + Clock.format(state.duration("lockDelayEndsIn"));
      }
    }
    if (renewer.claims().stream()
        .anyMatch(it -> it.resource.equals(resource) && it.loss() == null)) {
      metadata.put("same_client", "true");
      message += "; this client already holds it, and leases are not reentrant";
    }
    return new HeldException(refusal.reason(), message, metadata);
  }

  /** Without a response, or in an interrupted thread, the Cancels continue in the background. */
  private void awaitCancellations(List<Cancellation> cancellations) {
    Canceller.awaitAll(cancellations, Thread.currentThread().isInterrupted() ? 0 : timeout);
  }

  private static void sleep(long nanos) {
    try {
      TimeUnit.NANOSECONDS.sleep(nanos);
    } catch (InterruptedException e) {
      throw Threads.interrupted(e);
    }
  }
}
