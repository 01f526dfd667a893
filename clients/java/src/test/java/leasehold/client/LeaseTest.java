package leasehold.client;

import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.TTL;
import static leasehold.client.Support.assertFails;
import static leasehold.client.Support.await;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertInstanceOf;
import static org.junit.jupiter.api.Assertions.assertNull;
import static org.junit.jupiter.api.Assertions.assertSame;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CountDownLatch;
import java.util.concurrent.FutureTask;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.stream.IntStream;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** What the conformance suite cannot see: threads, interrupts, and the methods that take work. */
@ExtendWith(LeaseholdExtension.class)
class LeaseTest {
  @Test
  void runReleasesAfterSuccessAndAbandonsAfterAnException(Leasehold client) {
    LeaseRequest request = client.request("a").lockDelay(HOUR);
    assertEquals("a", request.call(Lease::resource));
    assertTrue(request.tryRun(lease -> assertFalse(request.tryRun(again -> {}))));

    var failure = new IOException();
    Work<IOException> failing =
        lease -> {
          throw failure;
        };
    assertSame(failure, assertThrows(IOException.class, () -> request.run(failing)));
    assertEquals("IN_LOCK_DELAY", assertThrows(HeldException.class, request::acquire).reason());
    assertEquals(0, client.stats().losses());
  }

  @Test
  void aStopNoticeInterruptsTheWorkAndRunFails(Leasehold client) {
    LeaseRequest request = client.request("a").maxHold(Duration.ofMillis(1));
    var loss =
        assertFails(
            LeaseLostException.class,
            "maxHold",
            () -> request.run(lease -> new CountDownLatch(1).await()));
    assertInstanceOf(InterruptedException.class, loss.getCause());

    // This work ignores the interrupt, and returns.
    assertThrows(LeaseLostException.class, () -> request.run(Lease::awaitNotice));
    assertFalse(Thread.interrupted());
    assertEquals(2, client.stats().losses());
  }

  @Test
  void workThatHasSeenTheNoticeGetsNoLateInterrupt(Leasehold client) {
    Work<InterruptedException> work =
        lease -> {
          while (!lease.shouldStop()) {
            Thread.onSpinWait();
          }
          assertTrue(Thread.interrupted());
          Thread.sleep(5);
        };
    for (int round = 0; round < 20; round++) {
      LeaseRequest request = client.request("a").maxHold(Duration.ofMillis(5));
      assertNull(assertThrows(LeaseLostException.class, () -> request.run(work)).getCause());
    }
  }

  @Test
  void anInterruptedThreadCanWriteAndRelease(Leasehold client, Store store) {
    Lease lease = client.request("a").lockDelay(HOUR).acquire();
    Thread.currentThread().interrupt();
    store.fenced(lease).put("status", "saved");
    assertThrows(CancellationException.class, lease::awaitNotice);
    lease.release();

    assertTrue(Thread.interrupted());
    assertEquals("saved", store.get("a", "status").orElseThrow().text());
    assertEquals(List.of(), client.list(""));
  }

  @Test
  void anInterruptCancelsAWaitAndItsClaim(Leasehold client) throws Exception {
    client.request("b").acquire();
    var wait =
        new FutureTask<>(
            () -> {
              var request = client.request(List.of("a", "b")).ttl(HOUR).lockDelay(HOUR);
              assertThrows(CancellationException.class, request.waitForever()::acquireAll);
              return Thread.interrupted();
            });
    var thread = new Thread(wait);
    thread.start();
    await(() -> client.list("b").get(0).queueLength() == 1);
    thread.interrupt();

    assertTrue(wait.get());
    await(() -> client.list("").size() == 1 && client.list("b").get(0).queueLength() == 0);
  }

  @Test
  void closeAbandonsUnlessTheLeaseWasReleased(TestCluster cluster, Leasehold client) {
    try (Lease lease = client.request("a").lockDelay(HOUR).acquire()) {
      lease.release();
    }
    client.request(List.of("a", "b")).lockDelay(HOUR).acquireAll().close();
    assertEquals(
        "IN_LOCK_DELAY", assertThrows(HeldException.class, client.request("b")::acquire).reason());

    Lease lease = client.request("c").acquire();
    cluster.takeOver("c");
    assertThrows(LeaseLostException.class, lease::close);
  }

  @Test
  void closingASetReportsALossAfterAnotherMemberWasReleased(TestCluster cluster, Leasehold client)
      throws Exception {
    LeaseSet set = client.request(List.of("a", "b")).ttl(TTL).acquireAll();
    set.get("a").release();
    cluster.takeOver("b");
    await(() -> set.get("b").remaining().isZero());
    assertFails(LeaseLostException.class, "the lease on \"b\"", set::close);
  }

  @Test
  void workCanCloseItsOwnClientAndKeepsTheResourceUntilItEnds(
      TestCluster cluster, Leasehold other) {
    var client = new Leasehold(cluster.config());
    Work<RuntimeException> work =
        lease -> {
          client.close();
          assertTrue(lease.shouldStop() && Thread.interrupted());
          lease.check();
          assertEquals(Optional.empty(), other.request("a").tryAcquire());
        };
    assertFails(LeaseLostException.class, "closed", () -> client.request("a").run(work));
    assertTrue(other.request("a").tryAcquire().isPresent());
  }

  @Test
  void aListenerInheritsNothingFromTheFirstCaller(Leasehold client) throws Exception {
    var user = new InheritableThreadLocal<String>();
    var seen = new CompletableFuture<List<Object>>();
    var caller =
        new Thread(
            new ThreadGroup("requests"),
            () -> {
              user.set("alice");
              Lease lease = client.request("a").maxHold(Duration.ofMillis(1)).acquire();
              lease.onNotice(
                  () -> {
                    Thread own = Thread.currentThread();
                    seen.complete(
                        List.of(
                            "" + user.get(),
                            own.getContextClassLoader(),
                            own.getThreadGroup().getName()));
                  });
            });
    caller.setContextClassLoader(ClassLoader.getPlatformClassLoader());
    caller.start();
    assertEquals(List.of("null", Lease.class.getClassLoader(), "system"), seen.get());
  }

  @Test
  void anInterruptEndsTheWaitForAnOwnCancel(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()).timeout(HOUR))) {
      Lease first = client.request("a").acquire();
      proxy.drops = request -> request.contains("workStopped");
      first.claim.end(Claim.Ending.RELEASE);
      var acquire =
          new FutureTask<>(
              () -> assertThrows(CancellationException.class, client.request("a")::acquire));
      var thread = new Thread(acquire);
      thread.start();
      await(() -> Arrays.toString(thread.getStackTrace()).contains("Canceller.awaitAll"));
      thread.interrupt();
      acquire.get();
      proxy.drops = request -> false;
    }
  }

  @Test
  void anOutageNeverLooksLikeAHeldResource(TestCluster cluster) {
    try (var client = new Leasehold(cluster.config().timeout(Duration.ofSeconds(3)))) {
      LeaseRequest request = client.request("a");
      request.acquire().release();
      cluster.cutOff();
      assertThrows(UnavailableException.class, request::tryAcquire);
      assertThrows(UnavailableException.class, () -> request.tryRun(lease -> {}));
      assertThrows(
          UnavailableException.class, request.waitUpTo(Duration.ofMillis(100))::tryAcquire);
      cluster.reconnect();
    }
  }

  @Test
  void aWaiterThatMissedItsTurnInAnOutageGetsTheFreeResource(TestCluster cluster) throws Exception {
    Leasehold other = cluster.client();
    Lease first = other.request("a").acquire();
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()))) {
      var wait = new FutureTask<>(client.request("a").waitUpTo(Duration.ofSeconds(3))::acquire);
      new Thread(wait).start();
      await(() -> other.list("a").get(0).queueLength() == 1);
      proxy.edit = (connection, response) -> null;
      await(() -> other.list("a").get(0).queueLength() == 0);
      first.release();
      proxy.edit = (connection, response) -> response;
      assertTrue(wait.get().token() > first.token());
    }
  }

  @Test
  void aClientIsNotRefusedByItsOwnDelayedCancel(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()))) {
      Lease first = client.request("a").acquire();
      var isRefused = new AtomicBoolean();
      proxy.drops = request -> request.contains("workStopped") && !isRefused.get();
      proxy.edit =
          (connection, response) -> {
            isRefused.compareAndSet(false, response.contains("HELD"));
            return response;
          };
      first.claim.end(Claim.Ending.RELEASE); // A release that does not wait for its timeout.

      assertTrue(client.request("a").tryAcquire().isPresent());
      assertTrue(isRefused.get());
    }
  }

  @Test
  void anOptionDoesNotChangeItsRequest(Leasehold client) {
    LeaseRequest write = client.request("a").note("kept");
    write.shared().waitForever().acquire();
    assertEquals(Optional.empty(), write.tryAcquire());
    assertEquals("kept", client.get("a").get(0).note());
  }

  @Test
  void aNestedRunLeavesTheInterruptOfTheOuterLease(Leasehold client) {
    Work<RuntimeException> work =
        outer -> {
          Work<RuntimeException> untilBothStop =
              inner -> {
                while (!inner.shouldStop() || !outer.shouldStop()) {
                  Thread.onSpinWait();
                }
              };
          LeaseRequest inner = client.request("inner").maxHold(Duration.ofMillis(1));
          assertThrows(LeaseLostException.class, () -> inner.run(untilBothStop));
          assertTrue(Thread.currentThread().isInterrupted());
        };
    LeaseRequest outer = client.request("outer").maxHold(Duration.ofSeconds(2));
    assertThrows(LeaseLostException.class, () -> outer.run(work));
    assertFalse(Thread.interrupted());
  }

  @Test
  void anInterruptEndsTheWaitOfAnObserverInAnOutage(TestCluster cluster, Leasehold client) {
    cluster.cutOff();
    Thread.currentThread().interrupt();
    assertThrows(CancellationException.class, client.observe("a")::next);
    assertTrue(Thread.interrupted());
  }

  @Test
  void listenersAreCalledAtANoticeAndALossButNotAtARelease(TestCluster cluster, Leasehold client) {
    var events = new CompletableFuture<String>();
    Lease released = client.request("released").acquire();
    released.onNotice(() -> events.complete("notice after a release"));
    released.onLoss(loss -> events.complete("loss after a release"));
    released.release();

    LeaseSet set = client.request(List.of("a", "b")).ttl(TTL).acquireAll();
    var notice = new CompletableFuture<Void>();
    set.onNotice(() -> notice.complete(null));
    set.get("b").onLoss(loss -> events.complete(loss.getMessage()));
    cluster.revoke("b");
    notice.join();
    assertTrue(set.shouldStop() && !set.get("a").shouldStop());
    assertTrue(events.join().contains("revoked"), events.join());
    assertThrows(LeaseLostException.class, set::release);
    assertEquals(List.of(), client.get("a"));
  }

  @Test
  void resourcesAreAcquiredInTheByteOrderOfUtf8(Leasehold client) {
    // In UTF-16, the order of these two is the opposite.
    List<String> names = List.of("\uFF21", "\uD83D\uDE00");
    LeaseSet set = client.request(List.of(names.get(1), names.get(0))).acquireAll();
    assertEquals(names, set.leases().stream().map(Lease::resource).toList());
    assertEquals(names, client.list("").stream().map(ResourceStatus::resource).toList());
  }

  @Test
  void getKnowsSlots(Leasehold client) {
    LeaseRequest request = client.request("pool").slots(2).note("here");
    List<Lease> leases = List.of(request.acquire(), request.acquire());
    List<Holder> holders = client.get("pool");
    assertEquals(List.of(0, 1), holders.stream().map(Holder::slot).toList());
    assertEquals(leases.get(1).token(), client.get("pool#1").get(0).token());
    assertEquals("here", holders.get(0).note());
  }

  @Test
  void listAndGetAgreeOnAHolder(TestCluster cluster, Leasehold client) {
    LeaseRequest request = client.request("p\u00f6\u00f6l").slots(2).note("\u00e9".repeat(200));
    Lease first = request.acquire();
    request.acquire();
    first.release();
    cluster.revoke(first.resource());
    Holder holder = client.get(first.resource()).get(0);
    assertTrue(holder.slot() == 1 && holder.isRevoked());
    assertEquals(
        List.of(new Results.StatusRecord(first.resource(), Optional.of(holder), 1, 0)),
        client.list("p\u00f6"));
  }

  @Test
  void aListOfMoreThanOnePageHasEachResourceOnce(TestCluster cluster) {
    // A page ends at 3 MiB.
    List<String> names = IntStream.range(0, 3_200).mapToObj("%04d"::formatted).toList();
    try (var client = new Leasehold(cluster.config().timeout(HOUR))) {
      client.request(names).ttl(HOUR).note("x".repeat(1_024)).acquireAll();
      assertEquals(names, client.list("").stream().map(ResourceStatus::resource).toList());
      client.abandonAll();
    }
  }

  @Test
  void theFirstResultOfAnObserverDoesNotWaitForItsWatch(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()));
        Observer observer = client.observe("a")) {
      proxy.drops = request -> request.contains("/Watch");
      assertEquals(Optional.empty(), observer.next());
      Lease lease = cluster.client().request("a").acquire();
      proxy.drops = request -> false;
      assertEquals(lease.token(), observer.next().orElseThrow().token());
    }
  }

  @Test
  void closingAnObserverEndsItsWaitAndItsConnection(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()))) {
      Observer observer = client.observe("a");
      assertEquals(Optional.empty(), observer.next());
      var next = new FutureTask<>(() -> assertThrows(LeaseholdException.class, observer::next));
      new Thread(next).start();
      await(() -> proxy.count("Watch") > 0);
      int open = proxy.open.get();
      observer.close();
      assertEquals("CLOSED", next.get().reason());
      await(() -> proxy.open.get() < open);
    }
  }
}
