package leasehold.client;

import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.function.Function;

/**
 * The options of a lease, and the methods that acquire it. By default, the lease is exclusive, has
 * a ttl of 30 s, and the request does not wait. A request is immutable: each option returns a copy.
 *
 * <p>Leases are not reentrant. Inside {@link #run}, an acquire of the same resource does not wait.
 * Elsewhere it waits for the first lease, and the client logs a warning after its timeout.
 */
public final class LeaseRequest {
  private final List<String> resources;
  private final Function<Options, LeaseSet> acquire;
  private long ttl;
  private long waitTime;
  private long notice;
  private long maxHold;
  private long holdAtLeast;
  private long lockDelay;
  private boolean isShared;
  private int slots;
  private String note = "";

  LeaseRequest(List<String> resources, Function<Options, LeaseSet> acquire) {
    this.resources = resources;
    this.acquire = acquire;
  }

  private LeaseRequest(LeaseRequest other) {
    this(other.resources, other.acquire);
    ttl = other.ttl;
    waitTime = other.waitTime;
    notice = other.notice;
    maxHold = other.maxHold;
    holdAtLeast = other.holdAtLeast;
    lockDelay = other.lockDelay;
    isShared = other.isShared;
    slots = other.slots;
    note = other.note;
  }

  /**
   * Sets how long the lease lasts without a renewal: 1 ms to 24 h. It does not limit the work,
   * because the client renews the lease after each third. The cluster raises it to its {@code
   * ttl_min}, and refuses more than its {@code ttl_max}.
   */
  public LeaseRequest ttl(Duration duration) {
    var copy = new LeaseRequest(this);
    copy.ttl = Checks.duration("ttl", duration, 24);
    return copy;
  }

  /**
   * Waits in the resource's FIFO queue for up to this long, also during an outage. Zero means no
   * wait. After each 24 h, the request moves to the end of the queue.
   */
  public LeaseRequest waitUpTo(Duration duration) {
    var copy = new LeaseRequest(this);
    copy.waitTime = unlimited("waitUpTo", duration);
    return copy;
  }

  /** Like {@link #waitUpTo}, without a limit. Interrupt the thread to end the wait. */
  public LeaseRequest waitForever() {
    var copy = new LeaseRequest(this);
    copy.waitTime = Clock.NEVER;
    return copy;
  }

  /**
   * Sets the time that the work gets to stop: 1 ms to a third of the ttl, by default a tenth. If
   * renewals fail, the stop notice comes this long before the lease ends.
   */
  public LeaseRequest notice(Duration duration) {
    var copy = new LeaseRequest(this);
    copy.notice = Checks.duration("notice", duration, 8);
    return copy;
  }

  /**
   * Limits how long hung work can keep the lease. After this time, the client sends a stop notice,
   * and stops renewing. The lease stays valid for the rest of its ttl. By default, there is no
   * limit.
   */
  public LeaseRequest maxHold(Duration duration) {
    if (duration.isZero()) {
      throw Checks.invalid("maxHold", duration, "more than zero");
    }
    var copy = new LeaseRequest(this);
    copy.maxHold = unlimited("maxHold", duration);
    return copy;
  }

  /**
   * Keeps the resource blocked until this long after the grant, even after a release. So if several
   * hosts start the same short job, only one runs it. It has the range of {@link #lockDelay}, and
   * cannot be combined with a wait or with {@link #shared}.
   */
  public LeaseRequest holdAtLeast(Duration duration) {
    var copy = new LeaseRequest(this);
    copy.holdAtLeast = duration.isZero() ? 0 : Checks.duration("holdAtLeast", duration, 24);
    return copy;
  }

  /**
   * Keeps the resource blocked for this long after the lease ends, unless it is released. This
   * gives late writes time to arrive at storage that cannot check tokens. The range is zero to the
   * cluster's {@code lock_delay_max}, which is 1 h by default.
   */
  public LeaseRequest lockDelay(Duration duration) {
    var copy = new LeaseRequest(this);
    copy.lockDelay = duration.isZero() ? 0 : Checks.duration("lockDelay", duration, 24);
    return copy;
  }

  /** Requests a read lock. Any number can be held together, but not with an exclusive lease. */
  public LeaseRequest shared() {
    var copy = new LeaseRequest(this);
    copy.isShared = true;
    return copy;
  }

  /**
   * Makes the resource a semaphore with this many holders: 1 to 1,000,000. The lease gets the
   * lowest free {@link Lease#slot}. All clients of a resource should use the same number.
   */
  public LeaseRequest slots(int count) {
    if (count < 1 || count > 1_000_000) {
      throw Checks.invalid("slots", count, "1 to 1,000,000");
    }
    var copy = new LeaseRequest(this);
    copy.slots = count;
    return copy;
  }

  /** Sets a text for other clients, such as the holder's address: one line, up to 1,024 bytes. */
  public LeaseRequest note(String text) {
    var copy = new LeaseRequest(this);
    copy.note = Checks.text("the note", text, 0, 1_024);
    return copy;
  }

  /**
   * Acquires the lease. After any exception, the client withdraws its claim.
   *
   * @throws HeldException if the resource was not free within the wait
   * @throws UnavailableException without a definite response within the wait plus the timeout
   * @throws CancellationException if the thread is interrupted
   * @throws LeaseholdException for other refusals, such as {@code NOT_ALLOWED}
   */
  public Lease acquire() {
    if (resources.size() > 1) {
      throw new IllegalStateException(
          "this request has "
              + resources.stream().map(Json::quote).toList()
              + "; use acquireAll()");
    }
    return acquireAll().leases().get(0);
  }

  /**
   * Like {@link #acquire}, but the result is empty if the resource is held. An outage still throws,
   * because then nobody may be doing the work.
   */
  public Optional<Lease> tryAcquire() {
    try {
      return Optional.of(acquire());
    } catch (HeldException e) {
      return Optional.empty();
    }
  }

  /**
   * Like {@link #acquire}, for all resources of the request or none. The wait applies to all of
   * them together. Two calls never deadlock, because all clients acquire in byte order of the
   * names.
   */
  public LeaseSet acquireAll() {
    return acquire.apply(
        new Options(ttl, waitTime, notice, maxHold, holdAtLeast, lockDelay, isShared, slots, note));
  }

  /**
   * {@linkplain #acquire Acquires} the lease, runs the work in this thread, and releases the lease.
   * If the work throws, the lease is abandoned. If the release gets no response, it is only logged.
   *
   * <p><b>A stop notice or a loss interrupts the thread.</b> Fenced calls still work then. Before
   * other blocking calls, clear the status with {@link Thread#interrupted}. This method clears it
   * before it returns.
   *
   * @throws LeaseLostException after a stop notice or a loss, even if the work has returned,
   *     because it may be incomplete; an exception of the work becomes the cause
   * @throws E if the work throws it
   */
  public <E extends Exception> void run(Work<E> work) throws E {
    call(withoutResult(work));
  }

  /** Like {@link #run}, and returns the result of the work. */
  public <T, E extends Exception> T call(Work.WithResult<T, E> work) throws E {
    Objects.requireNonNull(work);
    return acquire().run(work);
  }

  /** Like {@link #run}, but returns false if the resource is held. An outage still throws. */
  public <E extends Exception> boolean tryRun(Work<E> work) throws E {
    Work.WithResult<Boolean, E> task = withoutResult(work);
    Optional<Lease> lease = tryAcquire();
    return lease.isPresent() && lease.get().run(task);
  }

  private static <E extends Exception> Work.WithResult<Boolean, E> withoutResult(Work<E> work) {
    Objects.requireNonNull(work);
    return lease -> {
      work.run(lease);
      return true;
    };
  }

  private static long unlimited(String field, Duration duration) {
    if (duration.isNegative()) {
      throw Checks.invalid(field, duration, "a duration that is not negative");
    }
    return Clock.nanos(duration);
  }
}
