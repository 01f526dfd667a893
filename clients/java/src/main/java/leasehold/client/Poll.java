package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;

import leasehold.client.Failure.Kind;

/**
 * The state of a waiter's long poll, across all its claims on one resource. It chooses the timeout
 * of each attempt. The lock of the current {@link Call} guards it.
 */
final class Poll {
  /** A node reports a missing leader after a second. An earlier timeout would look like a wait. */
  private static final long TIMEOUT_MIN = 1_500 * Clock.MILLISECOND;

  /** The cluster's limit for the ttl of a waiting claim. */
  private static final long WAITING_TTL_MAX = 30 * Clock.SECOND;

  private final long timeoutMax;

  /** A new waiter retries for this long at a limit of the nodes. */
  private final Deadline admission;

  /**
   * The timeout of the first attempt at a node. It is short, because a silent node looks like a
   * long queue until the timeout. It doubles if the nodes are slow.
   */
  private long probe = TIMEOUT_MIN;

  private long timeout;

  /** The node at which the last attempt has waited, or null. */
  private Endpoint proven;

  private volatile boolean hasQueued;

  Poll(long ttl, long requestTimeout) {
    timeoutMax = max(min(ttl, WAITING_TTL_MAX) / 3, TIMEOUT_MIN);
    admission = new Deadline(requestTimeout);
  }

  /** The attempt ends soon after the wait, so that time is left to try another node. */
  long nextTimeout(Endpoint node, long waitLeft) {
    timeout = min(timeoutMax, probe + (node == proven ? max(waitLeft, 0) : 0));
    return timeout;
  }

  /** Records a failed attempt, and returns whether the claim has waited at that node. */
  boolean hasWaited(Endpoint node, Failure failure, long took) {
    boolean hasRunOut = failure.kind() == Kind.DEADLINE && took >= timeout / 2;
    boolean wasBroken =
        failure.kind() == Kind.FAULT && failure.mayBeApplied() && took >= TIMEOUT_MIN;
    if (failure.kind() == Kind.SILENCE || hasRunOut && node == proven && timeout < timeoutMax) {
      probe = min(2 * probe, timeoutMax);
    }
    proven = hasRunOut ? node : null;
    hasQueued |= hasRunOut || wasBroken;
    return hasRunOut || wasBroken;
  }

  /** Returns whether a new waiter must give up, because later waiters could overtake it unseen. */
  boolean isShutOut(Failure failure, long backoff) {
    return !hasQueued && failure.is("QUEUE_FULL") && admission.left() <= backoff;
  }
}
