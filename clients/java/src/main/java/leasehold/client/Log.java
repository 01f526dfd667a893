package leasehold.client;

import java.lang.System.Logger.Level;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;

/** Writes the log on a thread of its own, because a blocked logger must not stop the renewals. */
final class Log {
  private static final Executor WRITER = Threads.limited("log", 1);
  private static final long FLUSH_TIMEOUT = 200 * Clock.MILLISECOND;

  private static volatile CompletableFuture<?> lastLine = CompletableFuture.completedFuture(null);

  private Log() {}

  static synchronized void write(Level level, String line) {
    var written = new CompletableFuture<Void>();
    lastLine = written;
    WRITER.execute(() -> log(level, line, written));
  }

  private static void log(Level level, String line, CompletableFuture<Void> written) {
    try {
      System.getLogger("leasehold.client").log(level, line); // Even the lookup can be slow.
    } finally {
      written.complete(null);
    }
  }

  /**
   * Waits briefly for the queued lines, because a program often exits as soon as it sees a loss.
   */
  static void flush() {
    if (!lastLine.isDone()) {
      Threads.within(FLUSH_TIMEOUT, lastLine).join();
    }
  }
}
