package leasehold.client;

import java.lang.System.Logger.Level;
import java.util.ArrayDeque;
import java.util.Queue;

/**
 * Writes the log on a thread of its own, because a blocked logger must not stop the renewals. The
 * thread exists only while there are lines.
 */
final class Log {
  private static final long FLUSH_TIMEOUT = 200 * Clock.MILLISECOND;

  /** Further lines are dropped while the logger is blocked. */
  private static final int LINES_MAX = 100_000;

  private record Line(Level level, String text, Throwable error) {}

  private static final Queue<Line> LINES = new ArrayDeque<>();
  private static boolean isWriting;
  private static volatile Thread writer;

  private Log() {}

  static void write(Level level, String text) {
    write(level, text, null);
  }

  static synchronized void write(Level level, String text, Throwable error) {
    if (LINES.size() < LINES_MAX) {
      LINES.add(new Line(level, text, error));
    }
    resume();
  }

  /** Starts the thread if there are lines. If it cannot start, they wait for the next call. */
  static synchronized void resume() {
    if (isWriting || LINES.isEmpty()) {
      return;
    }
    try {
      Thread thread = Threads.create("log", Log::drain);
      thread.start();
      writer = thread;
      isWriting = true;
    } catch (OutOfMemoryError noThread) {
      // The renewer calls this method at each tick.
    }
  }

  /**
   * Waits briefly for the queued lines, because a program often exits as soon as it sees a loss.
   */
  static void flush() {
    flush(FLUSH_TIMEOUT);
  }

  static void flush(long timeout) {
    resume();
    Thread thread = writer;
    if (thread != null && thread != Thread.currentThread()) {
      Threads.join(thread, timeout);
    }
  }

  private static void drain() {
    for (Line line; (line = take()) != null; ) {
      try {
        // Even the lookup of the logger can be slow.
        System.getLogger("leasehold.client").log(line.level, line.text, line.error);
      } catch (RuntimeException | Error e) {
        reportFailure(line, e);
      }
    }
  }

  private static void reportFailure(Line line, Throwable failure) {
    try {
      System.err.println("leasehold: " + line.text + " (the logger has failed: " + failure + ")");
    } catch (OutOfMemoryError e) {
      // The line is lost, but the thread must go on.
    }
  }

  private static synchronized Line take() {
    isWriting = !LINES.isEmpty();
    return LINES.poll();
  }
}
