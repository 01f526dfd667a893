package leasehold.client;

import java.io.IOException;
import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.Deque;
import java.util.HashMap;
import java.util.Map;
import java.util.function.Predicate;
import javax.net.ssl.SSLContext;

/** The pool of a client's idle connections. It also chooses the TLS files for new connections. */
final class Connections {
  /** How long the client uses its previous TLS files after the new ones have failed. */
  private static final long FALLBACK = 10 * Clock.SECOND;

  private static final long IDLE_MAX = 30 * Clock.SECOND;
  private static final int IDLE_PER_ENDPOINT_MAX = 64;

  /** Limits the handshakes that one silent node causes at the others. */
  private static final long DISCARD_INTERVAL = 5 * Clock.SECOND;

  private final Threads threads;

  /** The connection that was used last comes first, so that the others expire. */
  private final Map<Endpoint, Deque<Connection>> idle = new HashMap<>();

  private SSLContext latest;

  /** The last TLS files that got a response; null before that, and without TLS. */
  private SSLContext proven;

  private boolean hasResponded;
  private boolean hasWarned;
  private long failedAt = System.nanoTime() - FALLBACK;
  private long discardedAt = System.nanoTime() - DISCARD_INTERVAL;
  private boolean isSweepScheduled;
  private boolean isClosed;

  Connections(Threads threads) {
    this.threads = threads;
  }

  /** Returns an idle connection, or one that is not connected yet. */
  synchronized Connection take(Endpoint endpoint, SSLContext current) throws IOException {
    if (latest != current) {
      latest = current;
      hasWarned = false;
      failedAt = System.nanoTime() - FALLBACK;
    }
    SSLContext tls = proven != null && System.nanoTime() - failedAt < FALLBACK ? proven : latest;
    Deque<Connection> candidates = idle.get(endpoint);
    for (Connection next; candidates != null && (next = candidates.poll()) != null; next.close()) {
      if (next.tls == tls && !next.isStale()) {
        return next;
      }
    }
    return new Connection(endpoint, tls);
  }

  /** Takes a connection back after a complete response. */
  synchronized void put(Connection connection) {
    Deque<Connection> others = idle.computeIfAbsent(connection.endpoint, it -> new ArrayDeque<>());
    if (isClosed || !connection.staysOpen() || others.size() == IDLE_PER_ENDPOINT_MAX) {
      connection.close();
    } else {
      others.push(connection);
      scheduleSweep();
    }
  }

  synchronized boolean hasResponded() {
    return hasResponded;
  }

  synchronized void recordResponse(Connection connection) {
    if (connection.tls == latest) {
      hasResponded = true;
      proven = latest;
    }
  }

  /**
   * Records a broken connection or handshake. The client then alternates between its new and its
   * previous TLS files, because the new ones may be expired, or the servers may not trust them yet.
   */
  synchronized void recordBreak(Connection connection, Failure failure) {
    boolean areNew = connection.tls == latest && proven != null && proven != latest;
    failedAt = System.nanoTime() - (areNew ? 0 : FALLBACK);
    if (areNew && !hasWarned) {
      hasWarned = true;
      Log.write(
          Level.WARNING, "the new TLS files have failed; trying the old: " + failure.message());
    }
  }

  /**
   * Drops the idle connections after a timeout, because a NAT or a load balancer may have lost them
   * all.
   */
  synchronized void discard(Endpoint silent) {
    boolean areAllDue = System.nanoTime() - discardedAt >= DISCARD_INTERVAL;
    discardedAt = areAllDue ? System.nanoTime() : discardedAt;
    closeIf(connection -> areAllDue || connection.endpoint == silent);
  }

  synchronized void close() {
    isClosed = true;
    closeIf(connection -> true);
  }

  private void scheduleSweep() {
    if (!isSweepScheduled && !idle.isEmpty()) {
      isSweepScheduled = true;
      threads.after(IDLE_MAX / 3, this::sweep);
    }
  }

  private synchronized void sweep() {
    isSweepScheduled = false;
    closeIf(connection -> System.nanoTime() - connection.idleSince > IDLE_MAX);
    scheduleSweep();
  }

  private void closeIf(Predicate<Connection> condition) {
    for (Deque<Connection> connections : idle.values()) {
      for (Connection connection : connections.stream().filter(condition).toList()) {
        connections.remove(connection);
        connection.close();
      }
    }
    idle.values().removeIf(Deque::isEmpty);
  }
}
