package leasehold.client;

import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.TTL;
import static leasehold.client.Support.assertFails;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** The database is a stub here. The tests with a real one are in tests/system. */
@ExtendWith(LeaseholdExtension.class)
class SqlFenceTest {
  private static final String DENIAL =
      "{\"code\":\"permission_denied\",\"reason\":\"NOT_ALLOWED\",\"message\":\"denied\"}";

  /** Only the abort fails its transaction, as if all other errors came from the driver. */
  private static final class Database implements StatementRunner<Exception> {
    final List<String> arguments = new ArrayList<>();
    final Callable<String> fence;
    boolean isAborted;

    Database(Callable<String> fence) {
      this.fence = fence;
    }

    static Database failingWith(Exception error) {
      return new Database(
          () -> {
            throw error;
          });
    }

    /** Fences with a database that asks for a prune of "a/" or "a/b/". Returns its arguments. */
    static List<String> prunesOf(Lease lease) throws Exception {
      var database = new Database(() -> "[\"a/\", \"a/b/\"]");
      lease.fence(database);
      return database.arguments.subList(1, database.arguments.size());
    }

    @Override
    public String run(String sql, String argument) throws Exception {
      arguments.add(argument);
      if (isAborted) {
        throw new SQLException("current transaction is aborted", "25P02");
      } else if (sql.contains("abort_transaction")) {
        isAborted = !Thread.currentThread().isInterrupted();
        throw isAborted ? new SQLException(argument, "LH009") : new InterruptedException();
      }
      return sql.contains("fence_leases") ? fence.call() : "";
    }
  }

  private static RuntimeException wrapped(String message, String state) {
    return new RuntimeException("the query has failed", new SQLException(message, state));
  }

  private static String pruneOf(String prefix, Lease lease) {
    return "{\"prefix\":\"%s\",\"held\":{\"a/b/c\":%s}}".formatted(prefix, lease.token());
  }

  @Test
  void aRejectionLosesOnlyTheLeaseInItsTag(Leasehold client) {
    record Rejection(String code, String reason, String key) {}
    for (var rejection :
        List.of(
            new Rejection("LH001", "STALE_TOKEN", "mark_token"),
            new Rejection("LH003", "BELOW_FLOOR", "floor"))) {
      String name = rejection.code + " [leasehold LH001 token=0 limit=5]";
      LeaseSet set = client.request(List.of(rejection.code, name)).acquireAll();
      String token = Long.toString(set.get(name).token());
      String tag = " [leasehold %s token=%s limit=11]".formatted(rejection.code, token);
      Exception cause = wrapped(name + tag, null);
      var database = Database.failingWith(cause);

      var loss = assertThrows(LeaseLostException.class, () -> set.fence(database));

      assertEquals(rejection.reason, loss.reason());
      assertEquals(Map.of("resource", name, "token", token, rejection.key, "11"), loss.metadata());
      assertSame(cause, loss.getCause());
      assertTrue(database.isAborted);
      assertThrows(LeaseLostException.class, set.get(name)::check);
      set.get(rejection.code).check();
    }
  }

  @Test
  void otherErrorsAbortTheTransactionAndAreThrownUnchanged(Leasehold client) {
    Lease lease = client.request("a").acquire();
    for (Exception error :
        List.of(
            new SQLException("token " + lease.token() + " of a", "40001"),
            wrapped("[leasehold LH001 token=0 limit=5]", "LH001"),
            new IllegalStateException())) {
      var database = Database.failingWith(error);
      assertSame(error, assertThrows(Exception.class, () -> lease.fence(database)));
      assertTrue(database.isAborted);
    }
    lease.check();
  }

  @Test
  void aMissingOrOlderFenceNamesTheRemedy(Leasehold client) {
    Lease lease = client.request("a").acquire();
    for (String state : List.of("42883", "3F000", "LH001", "LH003")) {
      var database = Database.failingWith(wrapped("a message without a tag", state));
      var error = assertFails(LeaseholdException.class, "install-sql", () -> lease.fence(database));
      assertEquals("FENCE_NOT_INSTALLED", error.reason());
    }
    lease.check();
  }

  @Test
  void aLeaseThatEndsDuringTheFenceAbortsTheTransaction(Leasehold client) {
    Lease lease = client.request("a").acquire();
    var database =
        new Database(
            () -> {
              lease.release();
              return "[]";
            });

    assertThrows(LeaseLostException.class, () -> lease.fence(database));
    assertTrue(database.isAborted);
  }

  @Test
  void aReleasedLeaseAbortsTheTransactionEvenOnAnInterruptedThread(Leasehold client) {
    Lease lease = client.request("a").acquire();
    lease.release();
    var database = Database.failingWith(new SQLException("the fence has run"));
    Thread.currentThread().interrupt();

    assertThrows(LeaseLostException.class, () -> lease.fence(database));
    assertTrue(Thread.interrupted());
    assertTrue(database.isAborted);
  }

  @Test
  void aFunctionThatDoesNotReturnTheResultFailsTheFence(Leasehold client) {
    Lease lease = client.request("a").acquire();
    for (String result : new String[] {null, "", "1", "[", "a row"}) {
      var database = new Database(() -> result);
      assertFails(IllegalArgumentException.class, "return its value", () -> lease.fence(database));
      assertTrue(database.isAborted);
    }
  }

  @Test
  void theHoldersOfASharedTokenFenceAsDifferentClients(TestCluster cluster, Leasehold client)
      throws Exception {
    try (var other = new Leasehold(cluster.config());
        Lease first = client.request("a").shared().acquire();
        Lease second = other.request("a").shared().acquire()) {
      var database = new Database(() -> "[]");
      for (Lease lease : List.of(first, first, second)) {
        lease.fence(database);
      }

      assertEquals(database.arguments.get(0), database.arguments.get(1));
      assertNotEquals(database.arguments.get(0), database.arguments.get(2));
      assertFalse(database.arguments.get(0).contains("has_begun"));
    }
  }

  @Test
  void aPruneWorksOnAnInterruptedThread(Leasehold client) throws Exception {
    Lease lease = client.request("a/b/c").acquire();
    Thread.currentThread().interrupt();

    assertEquals(List.of(pruneOf("a/", lease)), Database.prunesOf(lease));
    assertTrue(Thread.interrupted());
  }

  @Test
  void aPruneUsesTheNextPrefixAfterADenial(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()));
        Lease lease = client.request("a/b/c").acquire()) {
      var isDenied = new AtomicBoolean();
      String denial = "HTTP/1.1 403 \r\ncontent-length: " + DENIAL.length() + "\r\n\r\n" + DENIAL;
      proxy.edit =
          (connection, response) ->
              response.contains("/proto") && !isDenied.getAndSet(true) ? denial : response;

      assertEquals(List.of(pruneOf("a/b/", lease)), Database.prunesOf(lease));
    }
  }

  @Test
  void aFenceSucceedsWithoutAPruneIfTheClusterDoesNotAnswer(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()).timeout(HOUR));
        Lease lease = client.request("a/b/c").ttl(TTL).acquire()) {
      proxy.drops = request -> request.contains("/List");

      assertEquals(List.of(), Database.prunesOf(lease));
    }
  }
}
