package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static leasehold.client.Support.BINARY;
import static leasehold.client.Support.assertFails;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import java.util.Optional;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(LeaseholdExtension.class)
class StoreTest {
  private static final byte[] X = "x".getBytes(UTF_8);

  @Test
  void aWriteAppliesAllItsMutationsOrNone(Leasehold client, Store store) {
    Lease lease = client.request("a").acquire();
    FencedStore data = store.fenced(lease);
    long version = data.write(Mutation.put("empty", "").expecting(0), Mutation.put("gone", X));
    data.delete("gone");
    assertThrows(
        VersionMismatchException.class,
        () -> data.write(Mutation.put("gone", X), Mutation.put("empty", X).expecting(0)));

    Entry entry = data.list("").get(0);
    assertEquals(List.of(entry), store.list("a", ""));
    assertEquals(
        List.of("empty", "", version, lease.token()),
        List.of(entry.key(), entry.text(), entry.version(), entry.token()));
    assertEquals(Optional.empty(), data.get("gone"));
  }

  @Test
  void aClosedStoreKeepsWhatItKnowsAboutItsServers(TestCluster cluster, Leasehold client)
      throws Exception {
    try (var proxy = new Proxy(cluster.config().stores.get(0))) {
      var store = new Store(cluster.config().stores(proxy.address(), proxy.address()));
      FencedStore data = store.fenced(client.request("a").acquire());
      data.put("status", "running");
      store.close();
      proxy.drops = request -> request.contains("/Status");
      data.put("status", "saved");
      assertEquals("saved", data.get("status").orElseThrow().text());
    }
  }

  @Test
  void aListHasAllPages(Leasehold client, Store store) {
    FencedStore data = store.fenced(client.request("a").acquire());
    data.write(
        IntStream.range(0, 1_000).mapToObj(n -> Mutation.put("k" + n, X)).toArray(Mutation[]::new));
    data.put("last", X);
    assertEquals(1_001, data.list("").size());
  }

  @Test
  void aWriteWhoseResponseIsLostIsAppliedOnce(TestCluster cluster, Leasehold client)
      throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_STORE"));
        var store = new Store(cluster.config().stores(proxy.address()))) {
      var dropsNext = new AtomicBoolean();
      proxy.edit = (n, it) -> it.contains("\"mark\"") && dropsNext.getAndSet(false) ? null : it;
      Lease lease = client.request("a").acquire();

      store.fenced(lease).write();
      dropsNext.set(true);
      store.fenced(lease).append("log", X);
      assertFalse(dropsNext.getAndSet(true));
      // A grant has no sequence numbers, so its write is not retried.
      assertThrows(UnavailableException.class, () -> store.fenced(lease.grant()).append("log", X));
      assertEquals("xx", store.get("a", "log").orElseThrow().text());
    }
  }

  @Test
  void aRefusedRetryDoesNotClaimThatTheDataIsUnchanged(TestCluster cluster, Leasehold client)
      throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_STORE"));
        var store = new Store(cluster.config().stores(proxy.address()))) {
      Lease lease = client.request("a").acquire();
      var takeOver = new FutureTask<>(() -> cluster.takeOver("a"));
      proxy.edit =
          (connection, response) -> {
            if (!response.contains("revision")) {
              return response;
            }
            takeOver.run();
            return null;
          };
      assertFails(
          UnavailableException.class, "may have been", () -> store.fenced(lease).put("k", X));
      assertEquals("STALE_TOKEN", assertThrows(LeaseLostException.class, lease::check).reason());
    }
  }

  @Test
  void storesWithDifferentDatabasesAreRefusedButADeadOneIsNot(TestCluster cluster) {
    String own = cluster.environment().get("LEASEHOLD_STORE");
    try (var other = TestCluster.start();
        var mixed =
            new Store(cluster.config().stores(own, other.environment().get("LEASEHOLD_STORE")));
        var degraded = new Store(cluster.config().stores("127.0.0.1:1", own))) {
      assertFails(LeaseholdException.class, "different databases", () -> mixed.get("a", "k"));
      assertEquals(Optional.empty(), degraded.get("a", "k"));
    }
  }

  @Test
  void onceRecordsOnlyWorkThatHasReturned(Leasehold client, Store store) {
    FencedStore data = store.fenced(client.request("a").acquire());
    assertThrows(NumberFormatException.class, () -> data.once("monday", () -> Long.parseLong("")));
    assertTrue(data.once("monday", () -> {}));
    assertFalse(data.once("monday", () -> Long.parseLong("")));
  }

  @Test
  void aGrantCarriesTheTokenAndTheKindToAnotherProcess(
      TestCluster cluster, Leasehold client, Store store) throws Exception {
    Grant shared = Grant.fromJson(client.request("book").shared().acquire().grant().toJson());
    assertEquals(Optional.empty(), store.fenced(shared).get("k"));
    assertFails(IllegalStateException.class, "shared", () -> store.fenced(shared).put("k", X));

    String java = ProcessHandle.current().info().command().orElseThrow();
    String classes = System.getProperty("java.class.path");
    String output =
        Support.run(
            cluster.environment(),
            BINARY,
            "lock",
            "pool",
            "--slots",
            "2",
            "--",
            java,
            "-cp",
            classes,
            Child.class.getName());
    Grant grant = Grant.fromJson(output.substring(output.indexOf('{')));
    assertEquals(grant.token(), store.get("pool#0", "k").orElseThrow().token());
    store.fenced(client.request("pool").slots(2).acquire()).write();
    assertThrows(LeaseLostException.class, () -> store.fenced(grant).put("k", X));
  }

  @Test
  void aPlainReadUnderTheLockCommandShutsOutTheEarlierHolder(
      TestCluster cluster, Leasehold client, Store store) throws Exception {
    Lease old = client.request("a").acquire();
    FencedStore late = store.fenced(old.grant());
    late.put("k", X);
    old.release();
    String java = ProcessHandle.current().info().command().orElseThrow();
    String classes = System.getProperty("java.class.path");
    Support.run(
        cluster.environment(),
        BINARY,
        "lock",
        "a",
        "--",
        java,
        "-cp",
        classes,
        Reader.class.getName());
    assertThrows(LeaseLostException.class, () -> late.put("k", X));
  }

  @Test
  void aGrantWithoutAClusterIdUsesTheConfiguredOne(TestCluster cluster, Leasehold client) {
    String json = client.request("a").acquire().grant().toJson().replace("cluster_id", "unknown");
    try (var store = new Store(cluster.config().clusterId("other-0123456789abcdef"))) {
      var error =
          assertThrows(
              LeaseholdException.class, () -> store.fenced(Grant.fromJson(json)).put("k", X));
      assertEquals("WRONG_CLUSTER", error.reason());
    }
  }

  static final class Reader {
    public static void main(String[] arguments) {
      Store.fromEnv().list("a", "");
    }
  }

  static final class Child {
    public static void main(String[] arguments) {
      Store.fromEnv().fenced(Grant.fromEnv()).put("k", "v");
      System.out.println(Grant.fromEnv().toJson());
    }
  }
}
