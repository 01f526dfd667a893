package leasehold.client;

import java.util.Arrays;

/** Observes the shutdown of the JVM. It registers no hook, which would keep the class loader. */
final class Shutdown {
  private Shutdown() {}

  static boolean hasBegun() {
    try {
      Runtime.getRuntime().removeShutdownHook(Thread.currentThread());
      return false;
    } catch (IllegalStateException inProgress) {
      return true;
    } catch (SecurityException unknown) {
      return false;
    }
  }

  /** Returns whether the thread is in {@link System#exit}, which never returns. */
  static boolean hasTrapped(Thread thread) {
    return Arrays.stream(thread.getStackTrace())
        .anyMatch(frame -> frame.getClassName().equals("java.lang.Shutdown"));
  }
}
