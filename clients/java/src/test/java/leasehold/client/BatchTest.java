package leasehold.client;

import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.await;
import static leasehold.client.Support.inThread;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.AfterEach;
import org.junit.jupiter.api.BeforeEach;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** Acquires and Cancels that share a request. */
@ExtendWith(LeaseholdExtension.class)
class BatchTest {
  private Proxy proxy;

  /** It calls the node through the proxy. */
  private Leasehold client;

  @BeforeEach
  void connect(TestCluster cluster) throws Exception {
    proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
    client = new Leasehold(cluster.config().endpoints(proxy.address()).timeout(HOUR));
  }

  @AfterEach
  void disconnect() throws Exception {
    proxy.drops = request -> false;
    client.abandonAll();
    client.close();
    proxy.close();
  }

  @Test
  void aLoneCallIsUnary() {
    client.request("a").acquire().release();
    client.request("a").waitForever().acquire().release();
    assertEquals(0, proxy.count("Batch"));
  }

  @Test
  void aSetIsAcquiredAndReleasedWithOneRequestEach(Leasehold other) {
    allowOneRequest();
    LeaseSet set = client.request(names(300)).ttl(HOUR).acquireAll();
    assertEquals(300, other.list("").size());
    allowOneRequest();
    set.release();
    assertEquals(List.of(), other.list(""));
  }

  @Test
  void aSetThatExceedsTheSizeOfAMessageIsAcquired() {
    LeaseRequest request = client.request(names(1_000)).ttl(HOUR).note("\"".repeat(1_024));
    assertEquals(1_000, request.acquireAll().leases().size());
  }

  @Test
  void aLaterGrantIsReleasedBeforeTheWaitForAnEarlierResource(Leasehold other) throws Exception {
    // The node grants all three, but the client sees a refusal of the second.
    var rival = new CompletableFuture<Future<Lease>>();
    allowOneRequest();
    proxy.edit =
        (connection, response) -> {
          if (!response.contains("\"acquires\"") || rival.isDone()) {
            return response;
          }
          rival.complete(inThread(other.request("b").waitForever()::acquire));
          await(() -> other.list("b").get(0).queueLength() == 1);
          proxy.drops = request -> false;
          Json held = new Json().set("code", 10).set("reason", "HELD");
          return Proxy.replaceResults(response, "acquires", Map.of(1, held));
        };
    var set = inThread(client.request(List.of("a", "b", "c")).waitForever()::acquireAll);
    Lease second = rival.get().get();
    await(() -> other.list("b").get(0).queueLength() == 1);
    assertEquals(List.of("a", "b"), other.list("").stream().map(ResourceStatus::resource).toList());
    second.release();
    assertEquals(3, set.get().leases().size());
  }

  @Test
  void aRefusalBecauseOfThePredecessorStartsANewRound() {
    var isRefused = new AtomicBoolean();
    Json refusal = new Json().set("code", 9).set("reason", "PREDECESSOR_NOT_HELD");
    proxy.edit =
        (connection, response) ->
            response.contains("\"acquires\"") && !isRefused.getAndSet(true)
                ? Proxy.replaceResults(response, "acquires", Map.of(1, refusal))
                : response;
    assertEquals(4, client.request(names(4)).lockDelay(HOUR).acquireAll().leases().size());
    assertTrue(isRefused.get());
  }

  @Test
  void grantsThatArriveWithLittleTimeLeftShareARenewal() {
    proxy.edit =
        (connection, response) ->
            response.contains("\"acquires\"")
                ? response.replace("\"validFor\":\"3", "\"validFor\":\"1")
                : response;
    LeaseSet set = client.request(names(20)).ttl(HOUR).acquireAll();
    assertTrue(set.leases().stream().allMatch(lease -> lease.remaining().toMinutes() > 30));
    // A stall of the machine can add hedged attempts.
    long renewals = proxy.count("Renew");
    assertTrue(renewals > 0 && renewals < 10, renewals + " renewals");
  }

  @Test
  void concurrentCallsShareRequestsAndHaveTheirOwnResults(Leasehold other) throws Exception {
    Lease held = other.request("held").acquire();
    client.get("held");
    // All connections for calls are in use, so the next attempts must meet in the queue.
    var gate = new CompletableFuture<Void>();
    proxy.edit = (connection, response) -> gate.thenApply(open -> response).join();
    for (int count = 0; count < Endpoint.CALLS_MAX; count++) {
      inThread(() -> client.get("held"));
    }
    await(() -> proxy.count("Get") > Endpoint.CALLS_MAX);
    var free = new ArrayList<Future<Lease>>();
    for (String name : names(20)) {
      free.add(inThread(client.request(name).waitForever()::acquire));
    }
    var waiter = inThread(client.request("held").waitForever()::acquire);
    await(() -> client.stats().waiting() == 21);
    var refused = inThread(client.request("held")::tryAcquire);
    gate.complete(null);

    for (int at = 0; at < free.size(); at++) {
      assertEquals(names(20).get(at), other.list(free.get(at).get().resource()).get(0).resource());
    }
    assertTrue(refused.get().isEmpty());
    assertTrue(proxy.count("Batch") > 0);
    await(() -> other.list("held").get(0).queueLength() == 1);
    assertFalse(waiter.isDone());
    held.release();
    assertTrue(waiter.get().token() > held.token());
  }

  /** Drops all Acquires and Cancels after the next request, and so also hedged attempts. */
  private void allowOneRequest() {
    var isUsed = new AtomicBoolean();
    proxy.drops = request -> request.contains(Service.NODES.path("")) && isUsed.getAndSet(true);
  }

  private static List<String> names(int count) {
    return IntStream.range(0, count).mapToObj("set/%04d"::formatted).toList();
  }
}
