package leasehold.client;

import static java.lang.Math.max;

import java.security.SecureRandom;
import java.util.ArrayList;
import java.util.Base64;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Canceller.Key;
import leasehold.client.Failure.Kind;

/** The Acquire call for one request id. Its owner either receives the lease, or withdraws it. */
final class ClaimRequest {
  /** After these refusals, the request id has no claim of this client. */
  private static final Set<String> NO_CLAIM = Set.of("ENDED", "WAIT_OVER", "REQUEST_REUSED");

  private static final SecureRandom RANDOM = new SecureRandom();

  /** The result for one claim in the response to a Renew. */
  private record Renewal(Outcome outcome, Json result) {}

  final Call call;

  private final Acquisition acquisition;
  private final ClientContext context;
  private final Options options;
  private final Key key;
  private final Deadline deadline;
  private final long ttl;

  /** Null for a try-lock. */
  private Deadline waitEnd;

  private String predecessorId = "";

  /** The next request of the round, or null. */
  private ClaimRequest successor;

  /** A renewal that {@link #refresh} has not applied yet, or null. */
  private Renewal renewal;

  /** Prepares a try-lock with a new request id. */
  ClaimRequest(Acquisition acquisition, String clusterId, String resource, Deadline deadline) {
    var id = new byte[16];
    RANDOM.nextBytes(id);
    this.acquisition = acquisition;
    this.deadline = deadline;
    context = acquisition.context;
    options = acquisition.options;
    ttl = acquisition.ttl;
    key = new Key(clusterId, resource, Base64.getEncoder().encodeToString(id));
    call = new Call(context.cluster, clusterId, "Acquire", this::message, deadline);
  }

  /** Lets the claim wait in the queue. See {@link Call#polling}. */
  void waitFor(long wait, Poll poll, boolean mayBeFree) {
    waitEnd = new Deadline(wait);
    call.polling(poll, mayBeFree);
  }

  /** Makes the cluster refuse this try-lock unless the other one was granted. */
  void follow(ClaimRequest predecessor) {
    predecessorId = predecessor.key.requestId();
    predecessor.successor = this;
  }

  /** Waits for the grant, and starts its renewals. */
  Claim receive(AtomicBoolean isInterrupted) {
    Outcome granted = acquisition.calls.await(call).orThrow();
    var claim = new Claim(context, key, options, granted, isInterrupted);
    refresh(claim);
    context.renewer.add(claim);
    return claim;
  }

  /** Returns whether the cluster has refused the claim. The call must have ended. */
  boolean isRefused() {
    Failure failure = call.outcome.join().failure();
    return failure != null && failure != Failure.CLOSED && failure.kind() == Kind.REFUSAL;
  }

  /** Returns whether the grant has arrived. The call must have ended. */
  boolean isGranted() {
    return call.outcome.join().failure() == null;
  }

  /** Ends the call, and cancels the claim if it may exist. */
  Optional<Cancellation> withdraw() {
    call.abort();
    Outcome outcome = call.outcome.join();
    Failure failure = outcome.failure();
    long delay = max(options.lockDelay(), options.holdAtLeast());
    if (failure != null && NO_CLAIM.contains(failure.reason())) {
      String why = failure.metadata().getOrDefault("why", "");
      if (why.equals("expired") || why.equals("forced")) {
        context.own.block(key.resource(), 0, delay, OwnClaims.UNUSED_GRANT);
      }
      return Optional.empty();
    } else if (call.unsettled() == 0) {
      return Optional.empty();
    }
    boolean isRefused = isRefused();
    long token = isGranted() ? outcome.response().message("lease").number("token") : 0;
    return Optional.of(
        context.canceller.cancel(
            key,
            true,
            false,
            !isGranted() && delay > 0 && !isRefused,
            result -> {
              // A claim that was refused has never had a grant, and neither has one that is absent.
              if (!isRefused && result.mayLeaveDelay()) {
                context.own.block(key.resource(), token, delay, OwnClaims.UNUSED_GRANT);
              }
            }));
  }

  /** It omits the default values, because a batch repeats each field a thousand times. */
  private Json message() {
    String kind =
        options.isShared() ? "LEASE_KIND_SHARED" : options.slots() > 0 ? "LEASE_KIND_SLOT" : "";
    Json message =
        new Json()
            .set("resource", key.resource())
            .set("holder", acquisition.holder)
            .set("requestId", key.requestId())
            .setText("predecessorId", predecessorId)
            .setText("kind", kind)
            .setText("note", options.note())
            .setDuration("ttl", ttl)
            .setDuration("wait", waitEnd == null ? 0 : max(waitEnd.left(), Clock.MILLISECOND))
            .setDuration("lockDelay", options.lockDelay())
            .setDuration("holdAtLeast", options.holdAtLeast());
    return options.slots() == 0 ? message : message.set("slots", options.slots());
  }

  /** Renews a new lease that has less than half of its ttl left, for example after a wait. */
  private void refresh(Claim claim) {
    long now = claim.receivedAt;
    for (long least = claim.ttl / 2; !claim.isRevoked(); least = claim.noticePeriod) {
      if (claim.validUntil() - now > least) {
        return;
      } else if (renewal == null && deadline.isOver()) {
        break;
      } else if (renewal == null) {
        renewWithSuccessors();
      }
      Renewal latest = renewal;
      renewal = null;
      Failure failure = Renewer.failureOf(latest.result, latest.outcome.endpoint());
      Json lease = latest.result.message("claim").message("lease");
      if (failure != null) {
        throw failure.toException();
      } else if (lease.number("token") != claim.token) {
        break;
      }
      claim.extend(latest.outcome.sent(), lease);
      now = Clock.now();
    }
    throw new LeaseholdException("ENDED", "the grant was revoked or replaced", Map.of());
  }

  /** The later grants of a round are as old as this one, and could expire while they take turns. */
  private void renewWithSuccessors() {
    var granted = new ArrayList<ClaimRequest>();
    for (var it = this;
        it != null && it.call.outcome.isDone() && it.isGranted();
        it = it.successor) {
      granted.add(it);
    }
    List<String> ids = granted.stream().map(it -> it.key.requestId()).toList();
    Json request = new Json().set("requestIds", ids);
    var renew = new Call(context.cluster, key.clusterId(), "Renew", () -> request, deadline);
    Outcome outcome = acquisition.calls.await(renew).orThrow();
    List<Json> results = outcome.response().messages("results");
    for (int at = 0; at < granted.size(); at++) {
      granted.get(at).renewal =
          new Renewal(outcome, at < results.size() ? results.get(at) : new Json());
    }
  }
}
