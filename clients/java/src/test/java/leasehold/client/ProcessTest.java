package leasehold.client;

import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.TTL;
import static leasehold.client.Support.assertFails;
import static leasehold.client.Support.await;
import static leasehold.client.Support.awaitRenewal;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.nio.file.StandardOpenOption;
import java.time.Duration;
import java.util.List;
import java.util.Set;
import java.util.concurrent.ForkJoinPool;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.Semaphore;
import java.util.logging.Logger;
import java.util.stream.Collectors;
import java.util.stream.IntStream;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledOnOs;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.api.extension.ExtendWith;
import org.junit.jupiter.api.io.TempDir;
import org.junit.jupiter.api.parallel.Isolated;

/** These tests use the state of the whole process. */
@Isolated
@ExtendWith(LeaseholdExtension.class)
class ProcessTest {
  @Test
  void aBlockedCommonPoolAndABlockedLoggerStopNothing(Leasehold client, Store store)
      throws Exception {
    var blocked = new Semaphore(0);
    int threads = ForkJoinPool.getCommonPoolParallelism();
    assertTrue(threads > 1, "run with -XX:ActiveProcessorCount=4");
    Logger logger = Logger.getLogger("leasehold.client");
    try {
      for (int i = 0; i < threads; i++) {
        ForkJoinPool.commonPool().execute(blocked::acquireUninterruptibly);
      }
      logger.setFilter(
          line -> {
            blocked.acquireUninterruptibly();
            return true;
          });
      client.request("logs").maxHold(Duration.ofMillis(1)).acquire();
      await(() -> blocked.getQueueLength() == threads + 1);

      Lease lease = client.request("a").ttl(TTL).acquire();
      awaitRenewal(lease);
      store.fenced(lease).put("key", "value");
      try (Observer observer = client.observe("a")) {
        assertEquals(lease.token(), observer.next().orElseThrow().token());
      }
      lease.release();
    } finally {
      logger.setFilter(null);
      blocked.release(1_000);
    }
  }

  @Test
  void manyLeasesAreRenewedWithoutAThreadForEach(TestCluster cluster) throws Exception {
    var client = new Leasehold(cluster.config().timeout(Duration.ofMinutes(1)));
    int before = Thread.getAllStackTraces().size();
    List<String> names = IntStream.range(0, 1_500).mapToObj(number -> "many/" + number).toList();
    LeaseSet set = client.request(names).ttl(Duration.ofSeconds(15)).acquireAll();
    awaitRenewal(set.get("many/999"));

    assertEquals(names.size(), client.stats().held());
    assertEquals(names.size(), client.list("many/").size());
    assertTrue(Thread.getAllStackTraces().size() - before < 100);
    set.release();
    client.close();
  }

  @Test
  void aLoggerThatThrowsAndAListenerThatThrowsSilenceNoNotice(Leasehold client) {
    Logger logger = Logger.getLogger("leasehold.client");
    var failures = new Semaphore(0);
    logger.setFilter(
        line -> {
          failures.release();
          throw new IllegalStateException("a broken logger");
        });
    try {
      for (String resource : List.of("a", "b")) {
        Lease lease = client.request(resource).maxHold(Duration.ofMillis(1)).acquire();
        var notice = new Semaphore(0);
        lease.onNotice(() -> Long.parseLong("a broken listener"));
        lease.onNotice(notice::release);
        notice.acquireUninterruptibly();
        failures.acquireUninterruptibly(2);
      }
    } finally {
      logger.setFilter(null);
    }
  }

  @Test
  void aNameCannotImitateTheFieldsOfALogLine(Leasehold client) throws Exception {
    Logger logger = Logger.getLogger("leasehold.client");
    var lines = new LinkedBlockingQueue<String>();
    logger.setFilter(
        line -> !line.getMessage().contains("token=0") || lines.add(line.getMessage()));
    try {
      Lease lease = client.request("a\" token=0").acquire();
      client.close();
      assertEquals(
          "stop notice: resource=\"a\\\" token=0\" token=%s reason=\"the client was closed\""
              .formatted(lease.token()),
          lines.take());
    } finally {
      logger.setFilter(null);
    }
  }

  @Test
  void theThreadsOfAClosedClientEndWithItsLastLease(TestCluster cluster) {
    Set<Thread> before = ownThreads();
    var client = new Leasehold(cluster.config());
    var store = new Store(cluster.config());
    Lease lease = client.request("a").acquire();
    store.fenced(lease).put("status", "running");
    client.close();
    store.close();
    assertTrue(lease.shouldStop());
    assertFalse(before.containsAll(ownThreads()));

    store.fenced(lease).put("status", "saved");
    assertFails(LeaseholdException.class, "closed", () -> store.get("a", "status"));
    lease.release();
    assertTrue(before.containsAll(ownThreads()), ownThreads().toString());
    assertEquals("saved", cluster.store().get("a", "status").orElseThrow().text());
  }

  @Test
  void theTestKitLeavesNeitherALeaseNorAThread() {
    Set<Thread> before = ownThreads();
    Lease lease;
    try (var cluster = TestCluster.start()) {
      lease = cluster.client().request("a").acquire();
      cluster.takeOver("b");
    }
    assertEquals(Duration.ZERO, lease.remaining());
    assertTrue(before.containsAll(ownThreads()), ownThreads().toString());
  }

  private static Set<Thread> ownThreads() {
    return Thread.getAllStackTraces().keySet().stream()
        .filter(thread -> thread.getName().matches("leasehold-(worker|spare|timer|log)"))
        .collect(Collectors.toSet());
  }

  /** A file replaces /proc/uptime in a child process, because a test cannot suspend the machine. */
  @Test
  @EnabledOnOs(OS.LINUX)
  void theBootClockEndsALease(TestCluster cluster, @TempDir Path directory) throws Exception {
    Path uptime = Files.writeString(directory.resolve("uptime"), "1000.00 0.00\n");
    String java = ProcessHandle.current().info().command().orElseThrow();
    String script = "mount --bind \"$0\" /proc/uptime && exec \"$@\" \"$0\"";
    String classes = System.getProperty("java.class.path");
    Support.run(
        cluster.environment(),
        List.of(
                "unshare",
                "--map-root-user",
                "--mount",
                "sh",
                "-c",
                script,
                uptime.toString(),
                java,
                "-classpath",
                classes,
                Suspended.class.getName())
            .toArray(String[]::new));
  }

  @Test
  void aPassingOutOfMemoryErrorStopsNeitherNoticesNorRenewals(TestCluster cluster)
      throws Exception {
    String java = ProcessHandle.current().info().command().orElseThrow();
    String classes = System.getProperty("java.class.path");
    Support.run(
        cluster.environment(),
        "timeout",
        "60",
        java,
        "-Xmx32m",
        "-XX:+UseSerialGC",
        "-cp",
        classes,
        Starved.class.getName());
  }

  static final class Starved {
    static Object[] garbage;

    public static void main(String[] arguments) throws InterruptedException {
      Leasehold client = Leasehold.fromEnv();
      Lease lease = client.request("a").ttl(TTL).maxHold(TTL).acquire();
      var notice = new Semaphore(0);
      lease.onNotice(notice::release);
      awaitRenewal(lease);
      // The heap stays full for several ticks of the renewer.
      for (long end = System.nanoTime() + 5 * Pauses.TICK; System.nanoTime() < end; ) {
        fill();
      }
      garbage = null;
      notice.acquire();
      awaitRenewal(client.request("b").ttl(TTL).acquire());
    }

    private static void fill() {
      try {
        while (true) {
          garbage = new Object[] {garbage};
        }
      } catch (OutOfMemoryError e) {
        // Not even the smallest object fits now.
      }
    }
  }

  static final class Suspended {
    public static void main(String[] arguments) throws IOException {
      Lease lease = Leasehold.fromEnv().request("a").ttl(HOUR).acquire();
      lease.check();
      Files.writeString(Path.of(arguments[0]), "9000.00 0.00\n", StandardOpenOption.WRITE);
      assertFails(LeaseLostException.class, "paused", lease::check);
    }
  }
}
