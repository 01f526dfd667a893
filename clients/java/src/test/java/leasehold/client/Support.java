package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.IOException;
import java.time.Duration;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.function.BooleanSupplier;
import org.junit.jupiter.api.function.Executable;

final class Support {
  static final Duration HOUR = Duration.ofHours(1);

  /** A lease with this ttl survives a stall of the machine for two seconds. */
  static final Duration TTL = Duration.ofSeconds(6);

  static final String BINARY = System.getenv().getOrDefault("LEASEHOLD_BINARY", "leasehold");

  private Support() {}

  /** The test's timeout ends the wait. */
  static void await(BooleanSupplier condition) {
    try {
      while (!condition.getAsBoolean()) {
        Thread.sleep(10);
      }
    } catch (InterruptedException e) {
      throw Threads.interrupted(e);
    }
  }

  static <T> Future<T> inThread(Callable<T> work) {
    var task = new FutureTask<>(work);
    new Thread(task).start();
    return task;
  }

  /** Waits until a renewal has extended the lease. It fails if the lease is lost first. */
  static void awaitRenewal(Lease lease) {
    long before = lease.claim.validUntil();
    await(() -> lease.claim.validUntil() > before || lease.shouldStop());
    assertTrue(!lease.shouldStop(), "the lease was not renewed");
  }

  static <T extends Throwable> T assertFails(Class<T> type, String words, Executable action) {
    T error = assertThrows(type, action);
    assertTrue(error.getMessage().contains(words), error.getMessage());
    return error;
  }

  /** Runs a command that must succeed, and returns its output. */
  static String run(Map<String, String> variables, String... command)
      throws IOException, InterruptedException {
    var builder = new ProcessBuilder(command);
    builder.environment().putAll(variables);
    return run(builder);
  }

  static String run(ProcessBuilder builder) throws IOException, InterruptedException {
    Process process = builder.redirectErrorStream(true).start();
    var output = new String(process.getInputStream().readAllBytes(), UTF_8);
    assertEquals(0, process.waitFor(), output);
    return output;
  }
}
