package leasehold.client;

import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Lane;

/** The state that all leases and calls of one client share. */
final class ClientContext {
  private static final String STATUS = "/leasehold.lease.v1.ClusterService/Status";
  private static final long SURVEY_INTERVAL = 60 * Clock.SECOND;

  final Cluster cluster;
  final Canceller canceller;
  final Pauses pauses = new Pauses();
  final AtomicLong losses = new AtomicLong();
  final AtomicLong failedRenewals = new AtomicLong();
  volatile boolean isClosed;
  private long surveyedAt = System.nanoTime() - SURVEY_INTERVAL;

  ClientContext(ClientConfig config) {
    cluster = new Cluster(config, config.endpoints, "LEASEHOLD_ENDPOINTS");
    cluster.transport.clusterId = config.clusterId;
    canceller = new Canceller(cluster);
  }

  void checkOpen() {
    if (isClosed) {
      throw Failure.CLOSED.toException();
    }
  }

  /** Returns a call of the lease service, which is not started yet. */
  Call call(String method, Supplier<Json> request, long timeout) {
    checkOpen();
    return new Call(cluster, Transport.LEASE_SERVICE + method, request, timeout);
  }

  /** Reads with {@code run}, which starts a call and returns its response or throws. */
  Outcome read(String method, Json request, long timeout, Function<Call, Outcome> run) {
    findCluster(timeout, run);
    return run.apply(call(method, () -> request, timeout));
  }

  /** The first id is final, because leases of two clusters do not exclude each other. */
  void findCluster(long timeout, Function<Call, Outcome> run) {
    checkOpen();
    Transport transport = cluster.transport;
    if (transport.clusterId.isEmpty()) {
      var status = new Call(cluster, STATUS, Json::new, timeout);
      Json found = run.apply(status.validating(ClientContext::validateStatus)).response();
      synchronized (this) {
        if (transport.clusterId.isEmpty()) {
          transport.clusterId = found.text("clusterId");
        }
      }
    }
  }

  /**
   * Asks each endpoint for its role, in the background and at most once a minute. Calls then prefer
   * the leader, because a forwarded call takes a quarter longer.
   */
  synchronized void survey() {
    if (cluster.endpoints.size() == 1 || System.nanoTime() - surveyedAt < SURVEY_INTERVAL) {
      return;
    }
    surveyedAt = System.nanoTime();
    for (Endpoint endpoint : cluster.endpoints) {
      var attempt = cluster.transport.post(endpoint, Lane.RENEWAL, STATUS, Json::new, Clock.SECOND);
      attempt.outcome.thenAccept(
          status -> {
            if (status.failure() == null
                && status.response().text("role").equals("NODE_ROLE_LEADER")
                && status.response().text("clusterId").equals(cluster.transport.clusterId)) {
              cluster.preferred = endpoint;
            }
          });
    }
  }

  private static Outcome validateStatus(Outcome status) {
    Endpoint node = status.endpoint();
    Failure failure = status.failure();
    if (failure != null && failure.is("NOT_ALLOWED")) {
      // The node's message asks for "inspect" on all resources, but any permission is enough.
      String message =
          "%s has no permissions; the access file of %s must give it one, such as \"hold\""
              .formatted(failure.metadata().get("principal"), node);
      failure = new Failure(Kind.REFUSAL, "NOT_ALLOWED", message, failure.metadata(), false, 0);
    } else if (failure == null && status.response().text("role").equals("NODE_ROLE_REMOVED")) {
      failure = Failure.notApplied(Kind.FAULT, "NODE_REMOVED", node + " has left its cluster");
    } else if (failure == null && !status.response().has("clusterId")) {
      String message = node + " does not belong to a cluster yet; run `leasehold cluster init`";
      failure = Failure.notApplied(Kind.FAULT, "NO_LEADER", message);
    }
    return failure == null ? status : new Outcome(node, failure);
  }
}
