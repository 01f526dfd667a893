package leasehold.client;

import java.time.Duration;
import java.util.Locale;

/**
 * The clock for leases, in nanoseconds: {@link System#nanoTime}, plus the time in which the machine
 * was suspended. Reading it never fails. A time service can slow it down.
 */
final class Clock {
  static final long MILLISECOND = 1_000_000;
  static final long SECOND = 1_000 * MILLISECOND;

  /** A duration or an instant without a limit. A sum of three such values does not overflow. */
  static final long NEVER = Long.MAX_VALUE / 4;

  /** How much of a suspension the clock can miss, which is one step of {@code /proc/uptime}. */
  static final long RESOLUTION = 10 * MILLISECOND;

  /** Null on Windows, where {@link System#nanoTime} includes suspensions. */
  private static final Suspensions SUSPENSIONS =
      System.getProperty("os.name").startsWith("Windows") ? null : Suspensions.ofThisMachine();

  private static final long ORIGIN = System.nanoTime();

  private static long simulated;

  private Clock() {}

  static synchronized long now() {
    long suspended = SUSPENSIONS == null ? 0 : SUSPENSIONS.total();
    return System.nanoTime() - ORIGIN + suspended + simulated;
  }

  /** Moves the clock forward, as if the machine had slept. It is for tests. */
  static synchronized void suspend(long duration) {
    simulated += duration;
  }

  /** Converts a duration that is not negative. The result is at most {@link #NEVER}. */
  static long nanos(Duration duration) {
    return duration.getSeconds() >= NEVER / SECOND ? NEVER : duration.toNanos();
  }

  /** Formats a duration for a message, such as "1.5s". */
  static String format(long nanos) {
    return nanos < SECOND
        ? nanos / MILLISECOND + "ms"
        : String.format(Locale.ROOT, "%.1fs", (double) nanos / SECOND);
  }
}
