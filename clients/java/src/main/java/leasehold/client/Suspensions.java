package leasehold.client;

import static java.lang.Math.max;
import static leasehold.client.BootClock.UNKNOWN;

import java.util.function.LongSupplier;

/**
 * Measures how long the machine was suspended. It is not thread-safe.
 *
 * <p>A suspension increases the lead of the boot clock and of the wall clock over {@link
 * System#nanoTime}. The boot clock is exact, but not always readable. The wall clock is always
 * readable, but also jumps when it is set. So the boot clock decides what a jump was. If it is not
 * readable, a jump forward counts as a suspension, because that error only ends a lease early.
 */
final class Suspensions {
  private final LongSupplier wallClock;
  private final LongSupplier uptimeClock;
  private final LongSupplier threadStartClock;
  private long wallLead;

  // The leads of the two readings of the boot clock, without the confirmed suspensions.
  private long uptimeOrigin = UNKNOWN;
  private long threadOrigin = UNKNOWN;

  private long confirmed;
  private long assumed;

  /** The clocks return nanoseconds. The last two are those of {@link BootClock}. */
  Suspensions(LongSupplier wallClock, LongSupplier uptimeClock, LongSupplier threadStartClock) {
    this.wallClock = wallClock;
    this.uptimeClock = uptimeClock;
    this.threadStartClock = threadStartClock;
    wallLead = wallClock.getAsLong() - System.nanoTime();
    followThreadStart();
    followUptime();
  }

  static Suspensions ofThisMachine() {
    var boot = new BootClock();
    LongSupplier wall = () -> System.currentTimeMillis() * Clock.MILLISECOND;
    return new Suspensions(wall, boot::readUptime, boot::readThreadStart);
  }

  /** Returns the sum of all suspensions. It never decreases. */
  long total() {
    long jump = readWallJump();
    boolean isKnown = followUptime();
    if (jump != 0 && !followThreadStart() && !isKnown) {
      assumed += max(jump, 0);
    }
    return confirmed + assumed;
  }

  /** The two monotonic readings keep a pause of this thread from looking like a jump. */
  private long readWallJump() {
    long before = System.nanoTime();
    long wall = wallClock.getAsLong();
    long ahead = wall - System.nanoTime() - wallLead;
    long behind = wallLead - (wall - before);
    long jump = ahead > Clock.RESOLUTION ? ahead : behind > Clock.RESOLUTION ? -behind : 0;
    wallLead += jump;
    return jump;
  }

  /** Returns whether this reading continues the previous one. */
  private boolean followUptime() {
    long before = System.nanoTime();
    long uptime = uptimeClock.getAsLong();
    long lead = uptime - System.nanoTime();
    if (uptime == UNKNOWN) {
      uptimeOrigin = UNKNOWN; // The file may come back with another origin.
      return false;
    } else if (uptimeOrigin == UNKNOWN
        || uptime - before < uptimeOrigin + confirmed - Clock.SECOND) {
      uptimeOrigin = uptime - before - confirmed;
      return false;
    }
    confirmed = max(confirmed, lead - uptimeOrigin);
    return true;
  }

  /** Like {@link #followUptime}. It may overestimate by the time that a thread needs to start. */
  private boolean followThreadStart() {
    long before = System.nanoTime();
    long start = threadStartClock.getAsLong();
    if (start == UNKNOWN) {
      return false;
    } else if (threadOrigin == UNKNOWN) {
      threadOrigin = start - System.nanoTime() - confirmed;
      return false;
    }
    confirmed = max(confirmed, start - before - threadOrigin);
    return true;
  }
}
