package leasehold.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.File;
import java.io.FileInputStream;
import java.io.IOException;
import java.io.RandomAccessFile;
import java.util.List;
import java.util.concurrent.atomic.AtomicLong;

/**
 * Two ways to read Linux's CLOCK_BOOTTIME without native code. Both return nanoseconds in steps of
 * 10 ms, or {@link #UNKNOWN}. It is not thread-safe.
 */
final class BootClock {
  static final long UNKNOWN = Long.MIN_VALUE;

  private static final String UPTIME = "/proc/uptime";
  private static final String THREAD_STAT = "/proc/thread-self/stat";
  private static final long THREAD_TIMEOUT = Clock.SECOND / 2;

  private final boolean hasThreadStat = new File(THREAD_STAT).exists();
  private final byte[] buffer = new byte[64];

  /** It may be null. Not a channel, because an interrupt would close it. */
  private final RandomAccessFile uptime = openUptime();

  /** This reading is cheap, and needs no memory. */
  long readUptime() {
    if (uptime == null) {
      return UNKNOWN;
    }
    try {
      uptime.seek(0);
      int length = uptime.read(buffer);
      long seconds = 0;
      int at = 0;
      for (; at < length && isDigit(at); at++) {
        seconds = 10 * seconds + buffer[at] - '0';
      }
      if (at + 2 >= length || buffer[at] != '.' || !isDigit(at + 1) || !isDigit(at + 2)) {
        return UNKNOWN;
      }
      long steps = 100 * seconds + 10 * (buffer[at + 1] - '0') + buffer[at + 2] - '0';
      return steps * Clock.RESOLUTION;
    } catch (IOException | OutOfMemoryError e) {
      return UNKNOWN;
    }
  }

  /** Starts a thread, and returns its start time. It also works with systemd's ProcSubset=pid. */
  long readThreadStart() {
    try {
      var start = new AtomicLong(UNKNOWN);
      if (hasThreadStat) {
        Thread reader = Threads.create("clock", () -> start.set(readOwnStart()));
        reader.start();
        Threads.join(reader, THREAD_TIMEOUT);
      }
      return start.get();
    } catch (OutOfMemoryError noThread) {
      return UNKNOWN;
    }
  }

  private boolean isDigit(int at) {
    return buffer[at] >= '0' && buffer[at] <= '9';
  }

  /** The start time is field 22. Field 2 is a name in parentheses, which can contain spaces. */
  private static long readOwnStart() {
    try {
      String stat = read(THREAD_STAT);
      String[] fromThird = stat.substring(stat.lastIndexOf(')') + 2).split(" ");
      return Long.parseLong(fromThird[22 - 3]) * Clock.RESOLUTION;
    } catch (IOException | RuntimeException e) {
      return UNKNOWN;
    }
  }

  /**
   * Returns null if the file is missing, or if a FUSE daemon such as lxcfs serves it. A read would
   * hang while that daemon hangs, and so would the stop notice.
   */
  private static RandomAccessFile openUptime() {
    try {
      boolean isFuse =
          read("/proc/self/mounts")
              .lines()
              .map(line -> line.split(" "))
              .filter(mount -> mount.length > 2 && List.of("/proc", UPTIME).contains(mount[1]))
              .anyMatch(mount -> mount[2].startsWith("fuse"));
      return !isFuse && new File(UPTIME).isFile() ? new RandomAccessFile(UPTIME, "r") : null;
    } catch (IOException e) {
      return null;
    }
  }

  private static String read(String path) throws IOException {
    try (var file = new FileInputStream(path)) {
      return new String(file.readAllBytes(), ISO_8859_1);
    }
  }
}
