package leasehold.client;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Failure.Kind;

/**
 * One acquire, of one or more resources. It runs in the application's thread. All its steps share
 * one deadline: the wait plus the request timeout.
 */
final class Acquisition {
  /** The least size of a round after one that has stopped early. */
  private static final int WINDOW_MIN = 16;

  /** Completes when the acquire has ended, and has begun to cancel its unused claims. */
  final CompletableFuture<Boolean> ended = new CompletableFuture<>();

  final CallRunner calls = CallRunner.interruptible(this::onTick);
  final ClientContext context;
  final String holder;
  final Options options;
  final Deadline waitEnd;
  final Deadline deadline;

  /** The cluster's limit can lower the default ttl. */
  long ttl;

  /** The largest number of claims in the next round. */
  private int window = Batcher.ITEMS_MAX;

  /** The running acquire of one resource, or null. */
  private Claimant current;

  Acquisition(ClientContext context, String holder, Options options) {
    this.context = context;
    this.holder = holder;
    this.options = options;
    ttl = options.ttl() == 0 ? Options.TTL_DEFAULT : options.ttl();
    waitEnd = new Deadline(options.waitTime());
    deadline = new Deadline(options.waitTime() + context.cluster.timeout);
  }

  /** Acquires the resources in this order. No claim of the result has a stop notice. */
  List<Claim> acquireAll(List<String> resources) {
    while (true) {
      var claims = new ArrayList<Claim>();
      var isInterrupted = new AtomicBoolean();
      boolean isHandedOver = false;
      try {
        while (claims.size() < resources.size()) {
          if (!claims.isEmpty() && deadline.isOver()) {
            throw outage(
                "the timeout passed after %s of %s leases"
                    .formatted(claims.size(), resources.size()));
          }
          acquireNext(resources.subList(claims.size(), resources.size()), claims, isInterrupted);
        }
        isHandedOver = claims.stream().allMatch(Claim::handOver);
        if (isHandedOver) {
          return claims;
        }
      } finally {
        if (!isHandedOver) {
          var cancellations = new ArrayList<Cancellation>();
          context.together(() -> claims.forEach(claim -> cancellations.add(claim.discard())));
          awaitCancellations(cancellations);
        }
      }
      // A lease got a stop notice while the client waited for another. Starting over keeps the
      // order.
      if (deadline.isOver()) {
        throw outage(
            "the leases on "
                + resources.stream().map(Json::quote).toList()
                + " could not be kept until all were granted");
      }
    }
  }

  /** After the deadline, an interrupt or a close, the Cancels continue in the background. */
  void awaitCancellations(List<Cancellation> cancellations) {
    if (!Thread.currentThread().isInterrupted() && !calls.isAborted()) {
      long timeout = Math.min(context.cluster.timeout, deadline.left());
      Canceller.awaitAll(cancellations, calls, timeout);
    }
  }

  static LeaseholdException outage(String message) {
    return Failure.unknown(Kind.FAULT, message).toException();
  }

  /** Adds the leases on the first one or more of the remaining resources to the claims. */
  private void acquireNext(List<String> rest, List<Claim> claims, AtomicBoolean isInterrupted) {
    if (rest.size() == 1) {
      claims.add(acquireOne(rest.get(0), isInterrupted));
      return;
    }
    List<String> names = rest.subList(0, Math.min(window, rest.size()));
    try (var round = new Round(this, names, isInterrupted)) {
      int granted = round.run(claims);
      window = Math.min(Math.max(WINDOW_MIN, 2 * granted), Batcher.ITEMS_MAX);
      if (round.failure() != null) {
        boolean mayWait = options.waitTime() > 0 && !deadline.isOver();
        claims.add(mayWait ? acquireOne(names.get(granted), isInterrupted) : round.recover());
      }
    }
  }

  private Claim acquireOne(String resource, AtomicBoolean isInterrupted) {
    try (var claimant = new Claimant(this, resource, isInterrupted)) {
      current = claimant;
      return claimant.acquire();
    } finally {
      current = null;
    }
  }

  private void onTick() {
    if (current != null) {
      current.warnIfBehindOwnLease();
    }
  }
}
