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
  /** Completes when the acquire has ended, and has begun to cancel its unused claims. */
  final CompletableFuture<Boolean> ended = new CompletableFuture<>();

  final CallRunner calls = CallRunner.interruptible(this::onTick);
  final ClientContext context;
  final String holder;
  final Options options;
  final Deadline waitEnd;
  final Deadline deadline;

  private Claimant current;

  Acquisition(ClientContext context, String holder, Options options) {
    this.context = context;
    this.holder = holder;
    this.options = options;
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
        for (String resource : resources) {
          if (!claims.isEmpty() && deadline.isOver()) {
            throw outage(
                "the timeout passed after %s of %s leases"
                    .formatted(claims.size(), resources.size()));
          }
          current = new Claimant(this, resource, isInterrupted);
          claims.add(current.acquire());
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

  private void onTick() {
    current.warnIfBehindOwnLease();
  }
}
