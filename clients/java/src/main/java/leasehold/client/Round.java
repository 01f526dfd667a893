package leasehold.client;

import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.Canceller.Cancellation;

/**
 * Try-locks for several resources of an {@link Acquisition}, sent in one batch. Each names the one
 * before it as its predecessor, so the cluster grants a prefix of them. Two callers therefore never
 * both fail on free resources.
 */
final class Round implements AutoCloseable {
  private final Acquisition acquisition;
  private final List<Claimant> claimants = new ArrayList<>();
  private final List<ClaimRequest> requests = new ArrayList<>();

  /** The number of requests that their claimants have taken over. The last one may have failed. */
  private int taken;

  private LeaseholdException failure;

  Round(Acquisition acquisition, List<String> resources, AtomicBoolean isInterrupted) {
    this.acquisition = acquisition;
    resources.forEach(name -> claimants.add(new Claimant(acquisition, name, isInterrupted)));
  }

  /** Adds the granted prefix to the claims, and releases later grants. Returns its length. */
  int run(List<Claim> claims) {
    prepare();
    try {
      if (!Thread.currentThread().isInterrupted()) {
        acquisition.context.together(() -> requests.forEach(request -> request.call.start()));
      }
      while (taken < requests.size()) {
        int at = taken++;
        claims.add(claimants.get(at).receive(requests.get(at)));
      }
    } catch (LeaseholdException e) {
      failure = e;
      // An attempt that is given up needs a Cancel, and its refusal is usually about to arrive.
      rest().forEach(request -> acquisition.calls.await(request.call));
    } finally {
      // The caller must not wait for a resource while it holds a later one.
      var cancellations = new ArrayList<Cancellation>();
      acquisition.context.together(
          () -> rest().forEach(request -> request.withdraw().ifPresent(cancellations::add)));
      acquisition.awaitCancellations(cancellations);
    }
    return failure == null ? taken : taken - 1;
  }

  /** Returns why the claim after the granted prefix has failed, or null if it was not tried. */
  LeaseholdException failure() {
    return failure == null || failure.reason().equals("PREDECESSOR_NOT_HELD") ? null : failure;
  }

  /** Treats the {@link #failure} like that of an ordinary try-lock, which may claim again. */
  Claim recover() {
    return claimants.get(taken - 1).acquireAfter(failure);
  }

  @Override
  public void close() {
    claimants.forEach(Claimant::close);
  }

  private void prepare() {
    String clusterId = claimants.get(0).awaitId();
    var retries = new Limiter(Call.RETRYING_MAX, acquisition.context.cluster.threads);
    for (Claimant claimant : claimants) {
      ClaimRequest request = claimant.prepare(clusterId);
      request.call.retryingThrough(retries);
      if (!requests.isEmpty()) {
        request.follow(requests.get(requests.size() - 1));
      }
      requests.add(request);
    }
  }

  /** Returns the requests after the first failure. */
  private List<ClaimRequest> rest() {
    return requests.subList(taken, requests.size());
  }
}
