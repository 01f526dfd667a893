package leasehold.client;

/** Interrupts the thread of some work at most once, and never after the work has ended. */
final class Interrupter {
  private static final ThreadLocal<Interrupter> INNERMOST = new ThreadLocal<>();

  private final Thread thread = Thread.currentThread();
  private final Interrupter enclosing = INNERMOST.get();
  private boolean hasFired;
  private boolean hasSetStatus;
  private boolean isClosed;

  Interrupter() {
    INNERMOST.set(this);
  }

  synchronized void interrupt() {
    if (!hasFired && !isClosed) {
      hasFired = true;
      hasSetStatus = !thread.isInterrupted();
      thread.interrupt();
    }
  }

  /**
   * Clears the interrupt status, unless the application had set it first. The work's thread calls
   * it. A thread has only one status, so an enclosing work that must stop is interrupted again.
   */
  synchronized void close() {
    isClosed = true;
    if (enclosing == null) {
      INNERMOST.remove(); // The thread may belong to a container, and outlive this class.
    } else {
      INNERMOST.set(enclosing);
    }
    if (hasSetStatus) {
      Thread.interrupted();
    }
    for (Interrupter outer = enclosing; hasFired && outer != null; outer = outer.enclosing) {
      outer.repeat();
    }
  }

  private synchronized void repeat() {
    if (hasFired) {
      hasSetStatus |= !thread.isInterrupted();
      thread.interrupt();
    }
  }
}
