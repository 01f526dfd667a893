package leasehold.client;

/**
 * Measures how long the process was stopped or the machine was suspended. While the client has a
 * lease, the renewer calls {@link #total} at least once per {@link #TICK}.
 */
final class Pauses {
  /** The clock is polled this often, because timers stop while the machine is suspended. */
  static final long TICK = 200 * Clock.MILLISECOND;

  private long lastTick;
  private long total;

  /** Ignores the time since the last tick, because the renewer sleeps without a lease. */
  synchronized void restart() {
    lastTick = Clock.now();
  }

  /** Returns the sum of all pauses. Each is overestimated by up to one tick. */
  synchronized long total() {
    long now = Clock.now();
    total += now - lastTick > 2 * TICK ? now - lastTick : 0;
    lastTick = now;
    return total;
  }
}
