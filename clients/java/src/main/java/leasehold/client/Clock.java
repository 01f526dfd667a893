package leasehold.client;

import java.io.File;
import java.io.IOException;
import java.io.RandomAccessFile;
import java.io.UncheckedIOException;
import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Locale;

/**
 * The clock for leases, in nanoseconds. It includes the time in which the machine was suspended.
 *
 * <p>{@link System#nanoTime} omits that time, except on Windows. So this clock adds the lead of a
 * second clock: {@code /proc/uptime} on Linux, and the wall clock on other systems.
 */
final class Clock {
  static final long MILLISECOND = 1_000_000;
  static final long SECOND = 1_000 * MILLISECOND;

  /** A duration or an instant without a limit. A sum of three such values does not overflow. */
  static final long NEVER = Long.MAX_VALUE / 4;

  /** How much of a suspension the clock can miss, which is one step of {@code /proc/uptime}. */
  static final long RESOLUTION = 10 * MILLISECOND;

  private static final boolean IS_WINDOWS = System.getProperty("os.name").startsWith("Windows");
  private static final RandomAccessFile UPTIME = openUptime();
  private static final long ORIGIN = System.nanoTime();

  private static long offset = -readSecondClock();
  private static long lead;

  private Clock() {}

  static synchronized long now() {
    // In this order, a pause between the two readings cannot count twice.
    long second = readSecondClock() + offset;
    long monotonic = System.nanoTime() - ORIGIN;
    long lag = lead - (second - monotonic);
    if (lag < 0) {
      lead -= lag;
    } else if (UPTIME == null && lag > SECOND) {
      offset += lag; // The wall clock was set back, which must not hide a later suspension.
    }
    return monotonic + lead;
  }

  /** Moves the second clock forward, as if the machine had slept. It is for tests. */
  static synchronized void suspend(long duration) {
    offset += duration;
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

  /** Returns null without that file. Not a channel, because an interrupt would close it. */
  private static RandomAccessFile openUptime() {
    try {
      return new File("/proc/uptime").canRead() ? new RandomAccessFile("/proc/uptime", "r") : null;
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  private static long readSecondClock() {
    if (UPTIME == null) {
      return IS_WINDOWS ? System.nanoTime() : System.currentTimeMillis() * MILLISECOND;
    }
    try {
      var bytes = new byte[64];
      UPTIME.seek(0);
      var text = new String(bytes, 0, UPTIME.read(bytes), StandardCharsets.US_ASCII);
      return (long) (Double.parseDouble(text.substring(0, text.indexOf(' '))) * SECOND);
    } catch (IOException e) {
      throw new UncheckedIOException("cannot read /proc/uptime", e);
    }
  }
}
