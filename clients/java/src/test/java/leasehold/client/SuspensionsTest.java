package leasehold.client;

import static leasehold.client.BootClock.UNKNOWN;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledOnOs;
import org.junit.jupiter.api.condition.OS;

/** The clocks are simulated, because a test can neither suspend the machine nor set its clock. */
class SuspensionsTest {
  private static final long HOUR = 3_600 * Clock.SECOND;

  private long slept;
  private long wallOffset;
  private long uptimeOffset;
  private boolean hasUptime = true;
  private boolean hasThreads = true;

  private final Suspensions suspensions =
      new Suspensions(
          () -> System.nanoTime() + slept + wallOffset,
          () -> hasUptime ? System.nanoTime() + slept + uptimeOffset : UNKNOWN,
          () -> hasThreads ? System.nanoTime() + slept : UNKNOWN);

  private void assertHours(long expected) {
    assertEquals(expected, Math.round((double) suspensions.total() / HOUR));
  }

  @Test
  void eitherReadingOfTheBootClockTellsASuspensionFromAStep() {
    for (int round = 0; round < 3; round++) {
      hasUptime = round != 1;
      hasThreads = round != 2;
      assertHours(round);
      wallOffset += HOUR;
      assertHours(round);
      slept += HOUR;
      wallOffset -= 3 * HOUR; // A step back must not hide the suspension.
      assertHours(round + 1);
    }
  }

  @Test
  void withoutTheBootClockEachJumpForwardCounts() {
    hasUptime = false;
    hasThreads = false;
    wallOffset -= HOUR;
    assertHours(0);
    slept += HOUR;
    assertHours(1);
  }

  @Test
  void anUptimeWithAnotherOriginNeitherAddsNorHidesASuspension() {
    hasThreads = false;
    hasUptime = false;
    assertHours(0);
    hasUptime = true;
    uptimeOffset += 5 * HOUR;
    assertHours(0);
    uptimeOffset -= 9 * HOUR;
    assertHours(0);
    slept += HOUR;
    assertHours(1);
  }

  @Test
  @EnabledOnOs(OS.LINUX)
  void aThreadStartsBetweenTwoReadingsOfTheUptime() {
    var boot = new BootClock();
    long before = boot.readUptime();
    long start = boot.readThreadStart();
    assertTrue(0 < before && before <= start && start <= boot.readUptime(), before + " " + start);
  }
}
