package leasehold.client;

import java.lang.System.Logger.Level;
import java.net.http.HttpClient;
import java.time.Duration;
import java.util.Objects;
import java.util.stream.Stream;
import javax.net.ssl.SSLContext;

/**
 * The connection pools of a client. They use HTTP/1.1, because a hedged request then gets another
 * connection. With HTTP/2, it would stay on the silent one.
 */
final class Connections {
  /** How long the client uses its previous TLS files after the new ones have failed. */
  private static final long FALLBACK = 10 * Clock.SECOND;

  // A discarded pool keeps a thread until it is garbage collected, so discards are rare.
  private static final long DISCARD_INTERVAL = 5 * Clock.SECOND;
  private static final long DISCARD_INTERVAL_IN_OUTAGE = 60 * Clock.SECOND;

  /** The pools for one version of the TLS files. */
  static final class Pools {
    private final SSLContext tls;
    private HttpClient calls;
    private HttpClient renewals;
    private boolean hasWarned;

    private Pools(SSLContext tls) {
      this.tls = tls;
    }

    /**
     * Renewals have their own pool, so that they do not meet the many idle connections of calls.
     */
    synchronized HttpClient client(boolean isRenewal) {
      if (isRenewal) {
        return renewals = renewals == null ? newClient() : renewals;
      }
      return calls = calls == null ? newClient() : calls;
    }

    private synchronized void discard() {
      calls = null;
      renewals = null;
    }

    /** Before Java 21, only the garbage collector ends an HttpClient. */
    private synchronized void close() {
      for (Object client : new Object[] {calls, renewals}) {
        if (client instanceof AutoCloseable) {
          try {
            HttpClient.class.getMethod("shutdownNow").invoke(client);
          } catch (ReflectiveOperationException e) {
            throw new IllegalStateException(e);
          }
        }
      }
      discard();
    }

    private HttpClient newClient() {
      return HttpClient.newBuilder()
          .version(HttpClient.Version.HTTP_1_1)
          .proxy(HttpClient.Builder.NO_PROXY)
          .connectTimeout(Duration.ofSeconds(10))
          .executor(Threads.UNLIMITED)
          .sslContext(tls)
          .build();
    }
  }

  private Pools latest;

  /** The last pools that got a response; null before the first response. */
  private Pools proven;

  private long failedAt = System.nanoTime() - FALLBACK;
  private long discardedAt = System.nanoTime() - DISCARD_INTERVAL_IN_OUTAGE;
  private boolean hasRespondedSinceDiscard;

  synchronized Pools pools(SSLContext tls) {
    if (latest == null || latest.tls != tls) {
      latest = new Pools(tls);
      failedAt = System.nanoTime() - FALLBACK;
    }
    return proven != null && System.nanoTime() - failedAt < FALLBACK ? proven : latest;
  }

  synchronized boolean hasResponded() {
    return proven != null;
  }

  synchronized void recordResponse(Pools pools) {
    hasRespondedSinceDiscard = true;
    if (pools == latest) {
      proven = pools;
    }
  }

  /**
   * Records a broken connection or handshake. The client then alternates between its new and its
   * previous TLS files, because the new ones may be expired, or the servers may not trust them yet.
   */
  synchronized void recordBreak(Pools pools, Failure failure) {
    boolean areNew = pools == latest && proven != null && proven != latest;
    failedAt = System.nanoTime() - (areNew ? 0 : FALLBACK);
    if (areNew && !pools.hasWarned) {
      pools.hasWarned = true;
      Log.write(
          Level.WARNING, "the new TLS files have failed; trying the old: " + failure.message());
    }
  }

  /**
   * Drops the idle connections after a timeout, because a NAT or a load balancer may have lost them
   * all.
   */
  synchronized void discard() {
    long interval = hasRespondedSinceDiscard ? DISCARD_INTERVAL : DISCARD_INTERVAL_IN_OUTAGE;
    if (System.nanoTime() - discardedAt >= interval) {
      discardedAt = System.nanoTime();
      hasRespondedSinceDiscard = false;
      inUse().forEach(Pools::discard);
    }
  }

  synchronized void close() {
    inUse().forEach(Pools::close);
  }

  private Stream<Pools> inUse() {
    return Stream.of(latest, proven).filter(Objects::nonNull);
  }
}
