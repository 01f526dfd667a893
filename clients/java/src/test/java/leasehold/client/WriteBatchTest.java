package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.UnaryOperator;
import java.util.stream.IntStream;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** Concurrent writes under one lease. */
@ExtendWith(LeaseholdExtension.class)
class WriteBatchTest {
  private Proxy proxy;
  private Store store;
  private FencedStore data;

  @BeforeEach
  void connect(TestCluster cluster, Leasehold client) throws Exception {
    proxy = new Proxy(cluster.environment().get("LEASEHOLD_STORE"));
    store = new Store(cluster.config().stores(proxy.address()).timeout(HOUR));
    data = store.fenced(client.request("a").ttl(HOUR).acquire());
  }

  @AfterEach
  void disconnect() throws Exception {
    store.close();
    proxy.close();
  }

  @Test
  void theyShareARequestKeepTheirOrderAndHaveTheirOwnResults() throws Exception {
    var writes =
        writeTogether(
            it -> it, List.of(append("a"), List.of(append("b").get(0).expecting(0)), append("c")));
    assertTrue(writes.get(0).get() < writes.get(2).get());
    assertInstanceOf(VersionMismatchException.class, errorOf(writes.get(1)));
    assertEquals("ac", data.get("log").orElseThrow().text());
    assertTrue(proxy.count("WriteBatch") > 0);
  }

  @Test
  void afterALostResponseEachIsAppliedOnceAndOnlyTheLastIsConfirmed() throws Exception {
    var writes = writeTogether(it -> null, List.of(append("a"), append("b"), append("c")));
    assertEquals("OUTCOME_UNKNOWN", errorOf(writes.get(0)).reason());
    assertEquals("OUTCOME_UNKNOWN", errorOf(writes.get(1)).reason());
    long revision = writes.get(2).get();
    Entry log = data.get("log").orElseThrow();
    assertEquals(List.of("abc", revision), List.of(log.text(), log.version()));
  }

  @Test
  void theFaultOfOneIsRetriedAndTheOthersKeepTheirResults() throws Exception {
    Json full =
        new Json()
            .set("code", 8)
            .set("reason", "QUEUE_FULL")
            .set("metadata", new Json().set("applied", "no"));
    var writes =
        writeTogether(
            it -> Proxy.replaceResults(it, "results", Map.of(1, full)),
            List.of(append("a"), append("b")));
    assertTrue(writes.get(0).get() < writes.get(1).get());
    assertEquals("ab", data.get("log").orElseThrow().text());
    assertTrue(proxy.count("WriteBatch") > 1);
  }

  @Test
  void aBatchStaysWithinTheLimitsOfTheStore() throws Exception {
    var all = new ArrayList<>(Collections.nCopies(260, append("x")));
    var many = IntStream.range(0, 600).mapToObj(n -> Mutation.delete("k" + n)).toList();
    all.addAll(Collections.nCopies(2, many));
    all.addAll(Collections.nCopies(6, List.of(Mutation.put("large", new byte[1 << 20]))));
    for (Future<Long> write : writeTogether(it -> it, all)) {
      try {
        write.get();
      } catch (ExecutionException e) {
        // A stall of the machine causes a hedged attempt, which may hide a response.
        assertEquals("OUTCOME_UNKNOWN", errorOf(write).reason());
      }
    }
    assertEquals(260, data.get("log").orElseThrow().value().length);
    assertTrue(data.get("large").isPresent());
  }

  /** Queues the writes in order behind another one, and edits the first response to a batch. */
  private List<Future<Long>> writeTogether(UnaryOperator<String> edit, List<List<Mutation>> all) {
    var gate = new CompletableFuture<Void>();
    var isEdited = new AtomicBoolean();
    proxy.edit =
        (connection, response) -> {
          if (response.contains("\"mark\"")) {
            gate.join();
          }
          boolean isFirst = response.contains("\"results\"") && !isEdited.getAndSet(true);
          return isFirst ? edit.apply(response) : response;
        };
    Support.inThread(() -> data.write());
    await(() -> proxy.count("Write") > 0);
    var writes = new ArrayList<Future<Long>>();
    for (List<Mutation> mutations : all) {
      var write = new FutureTask<>(() -> data.write(mutations.toArray(Mutation[]::new)));
      var thread = new Thread(write);
      thread.start();
      await(() -> thread.getState() == Thread.State.WAITING);
      writes.add(write);
    }
    gate.complete(null);
    return writes;
  }

  private static List<Mutation> append(String text) {
    return List.of(Mutation.append("log", text.getBytes(UTF_8)));
  }

  private static LeaseholdException errorOf(Future<Long> write) {
    return (LeaseholdException) assertThrows(ExecutionException.class, write::get).getCause();
  }
}
