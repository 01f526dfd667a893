package leasehold.client;

import java.lang.System.Logger.Level;
import java.util.List;

/** The nodes or the stores that a client tries in turn. Any node serves each request. */
final class Cluster {
  private static final long WARNING_INTERVAL = 60 * Clock.SECOND;

  final Transport transport;
  final List<Endpoint> endpoints;

  /** The limit for a request with all its retries. */
  final long timeout;

  /** The endpoint for the first attempt of a call. */
  volatile Endpoint preferred;

  /** The duration of the last ordinary call. */
  volatile long roundTrip;

  private long warnedAt = System.nanoTime() - WARNING_INTERVAL;

  /** {@code variable} is the name of the setting that has the addresses. */
  Cluster(ClientConfig config, List<String> addresses, String variable) {
    var credentials = new Credentials(config);
    if (addresses.isEmpty() || addresses.size() > 64) {
      throw Checks.invalid(
          "the number of addresses", addresses.size(), "1 to 64; set " + variable + "=host:port");
    } else if (String.join("", addresses).contains("@")) {
      throw Checks.invalid("an endpoint", "a URL with a user name or password", "host:port");
    }
    endpoints = addresses.stream().map(text -> new Endpoint(text, credentials.usesTls())).toList();
    preferred = endpoints.get(0);
    timeout = config.timeout;
    transport = new Transport(credentials);
  }

  /** Returns the endpoint for a retry, or for a first attempt if {@code previous} is null. */
  Endpoint after(Endpoint previous) {
    return previous == null
        ? preferred
        : endpoints.get((endpoints.indexOf(previous) + 1) % endpoints.size());
  }

  /** Logs an outage at most once a minute, because a waiter may never report it. */
  synchronized void warn(Failure outage) {
    if (System.nanoTime() - warnedAt >= WARNING_INTERVAL) {
      warnedAt = System.nanoTime();
      Log.write(Level.WARNING, "the cluster is unavailable; retrying: " + outage.message());
    }
  }
}
