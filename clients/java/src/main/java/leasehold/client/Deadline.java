package leasehold.client;

/** The end of a call of the application, which all its steps share. */
final class Deadline {
  /** A {@link System#nanoTime}. */
  private volatile long end;

  private boolean isExtended;

  Deadline(long timeout) {
    end = System.nanoTime() + timeout;
  }

  /** Returns nanoseconds, which are negative after the deadline. */
  long left() {
    return end - System.nanoTime();
  }

  boolean isOver() {
    return left() <= 0;
  }

  /** Adds the first pause of the process, because a pause must not look like an outage. */
  synchronized void excuse(long pause) {
    end += isExtended ? 0 : pause;
    isExtended = true;
  }
}
