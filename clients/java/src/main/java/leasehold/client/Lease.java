package leasehold.client;

import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.SQLException;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import java.util.OptionalInt;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.TimeUnit;
import java.util.concurrent.TimeoutException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Consumer;
import leasehold.client.Canceller.Cancellation;
import leasehold.client.Claim.Ending;

/**
 * The right to use a resource, until it is lost or released. The client renews it in the
 * background, even if the application forgets it. It is thread-safe, and belongs to no thread.
 *
 * <pre>{@code
 * try (Lease lease = client.request("jobs/report").acquire()) {
 *   save(lease.token());
 *   lease.release();
 * }
 * }</pre>
 */
public final class Lease implements AutoCloseable {
  final Claim claim;
  final NumberedWriter writer = new NumberedWriter(this);

  private final ClientContext context;
  private final Threads threads;
  private final AtomicLong noteSequence = new AtomicLong();
  private volatile Interrupter interrupter;

  Lease(ClientContext context, Claim claim) {
    this.context = context;
    this.claim = claim;
    threads = context.cluster.threads;
  }

  /** Returns the name that was given to {@link Leasehold#request}. */
  public String resource() {
    return claim.resource;
  }

  /**
   * Returns the fencing token, which is larger than the tokens of all earlier leases that conflict
   * with this one. Send it with every write. Shared leases that are held together have one token.
   */
  public long token() {
    return claim.token;
  }

  /**
   * Returns the name under which storage must compare tokens: "jobs/pool#3" for slot 3 of
   * "jobs/pool", and the resource for other leases.
   */
  public String fencedAs() {
    return claim.fencedAs;
  }

  /** Returns the number of the slot, from 0, if the request had {@link LeaseRequest#slots}. */
  public OptionalInt slot() {
    return claim.options.slots() > 0 ? OptionalInt.of(claim.slot) : OptionalInt.empty();
  }

  /** Returns the data that another process needs to write under this lease. */
  public Grant grant() {
    return claim.grant();
  }

  /**
   * Returns normally if the lease is valid now, even after a stop notice. It reads the clock and
   * sends nothing, so it is cheap, and correct after a pause. The process can still pause after
   * this call, so only storage that checks {@link #token} stops a late write.
   *
   * @throws LeaseLostException if the lease is over
   */
  public void check() {
    Failure loss = claim.loss();
    if (loss != null) {
      deliverInterrupt();
      Log.flush();
      throw loss.toException();
    }
  }

  /**
   * Fences the connection's PostgreSQL transaction, in one round trip. Call it before the
   * transaction reads or writes the resource's data. It waits for the open transaction of an
   * earlier holder. From then on, PostgreSQL ends the session if it is idle in this transaction for
   * the lease's ttl.
   *
   * <p>If the fence fails for any reason, it aborts the transaction, so that a program that catches
   * the exception cannot commit. If the transaction survives that, as with pgjdbc's {@code
   * autosave=always}, it closes the connection. This method works on an interrupted thread too.
   *
   * @throws LeaseLostException if the lease is over, ends while the fence waits, or the database
   *     rejects its token
   * @throws IllegalStateException if the connection is in autocommit mode
   * @throws LeaseholdException with the reason {@code FENCE_NOT_INSTALLED}
   * @throws SQLException for all other errors of the driver, such as a serialization failure
   */
  public void fence(Connection connection) throws SQLException {
    SqlFence.fence(List.of(this), connection);
  }

  /**
   * Like {@link #fence(Connection)}, for any framework. It calls the function for each statement.
   * With Spring's {@code JdbcTemplate}:
   *
   * <pre>{@code
   * lease.fence((sql, argument) -> jdbc.queryForObject(sql, String.class, argument));
   * }</pre>
   *
   * <p>The database rejects a call outside a transaction with the SQLSTATE {@code LH005}. If the
   * transaction survives the abort after a failed fence, its commit fails.
   *
   * @throws LeaseLostException if the lease is over, ends while the fence waits, or the database
   *     rejects its token
   * @throws IllegalArgumentException if the function does not return the statement's result
   * @throws LeaseholdException with the reason {@code FENCE_NOT_INSTALLED}
   * @throws E for all other errors of the function, such as a serialization failure
   */
  public <E extends Exception> void fence(StatementRunner<E> runner) throws E {
    SqlFence.fence(List.of(this), runner);
  }

  /** Returns how long the lease stays valid without a further renewal, or zero if it is over. */
  public Duration remaining() {
    return Duration.ofNanos(claim.remaining(Clock.now()));
  }

  /**
   * Returns whether the work must stop: after a stop notice, a loss or a release. It reads the
   * clock. Once it is true, it stays true, and {@link LeaseRequest#run} has interrupted its thread.
   */
  public boolean shouldStop() {
    claim.remaining(Clock.now());
    if (!claim.stopped.isDone()) {
      return false;
    }
    deliverInterrupt();
    return true;
  }

  /**
   * Waits until {@link #shouldStop} is true.
   *
   * @throws CancellationException if the thread is interrupted for another reason
   */
  public void awaitNotice() {
    awaitNotice(Duration.ofNanos(Clock.NEVER));
  }

  /**
   * Waits until {@link #shouldStop} is true or the timeout has passed, and returns {@code
   * shouldStop()}. Use it in place of a sleep between two steps.
   *
   * @throws CancellationException if the thread is interrupted for another reason
   */
  public boolean awaitNotice(Duration timeout) {
    try {
      if (!shouldStop()) {
        claim.stopped.get(timeout.isNegative() ? 0 : Clock.nanos(timeout), TimeUnit.NANOSECONDS);
      }
    } catch (InterruptedException e) {
      CancellationException cancelled = Threads.interrupted(e);
      if (!shouldStop()) {
        throw cancelled;
      }
    } catch (TimeoutException | ExecutionException noNotice) {
      // The result is read from the clock.
    }
    return shouldStop();
  }

  /**
   * Calls the listener once when the work must stop: at a stop notice, or at a loss without one. A
   * {@link #release} or {@link #abandon} does not call it. It runs on a thread of its own, and may
   * block. If the work must already stop, the listener is called immediately.
   */
  public void onNotice(Runnable listener) {
    Objects.requireNonNull(listener);
    atNotice(() -> threads.callListener(listener));
  }

  /**
   * Like {@link #onNotice}, for a loss. By then, another client may hold the resource, so stop the
   * work at the notice.
   */
  public void onLoss(Consumer<? super LeaseLostException> listener) {
    Objects.requireNonNull(listener);
    listen(
        claim.lost,
        loss ->
            threads.callListener(() -> listener.accept((LeaseLostException) loss.toException())));
  }

  /**
   * Replaces the {@linkplain LeaseRequest#note note}. An empty note removes it.
   *
   * @throws LeaseLostException if the lease is over
   * @throws UnavailableException without a definite response
   */
  public void setNote(String note) {
    Json request =
        new Json()
            .set("requestId", claim.requestId)
            .set("note", Checks.text("the note", note, 0, 1_024))
            .set("sequence", noteSequence.incrementAndGet());
    check();
    var deadline = new Deadline(context.cluster.timeout);
    var call = new Call(context.cluster, claim.clusterId, "SetNote", () -> request, deadline);
    Outcome outcome = CallRunner.uninterruptible().await(call);
    if (outcome.failure() != null && outcome.failure().is("ENDED")) {
      claim.loseToCluster(outcome.failure().metadata());
      check();
    }
    outcome.orThrow();
  }

  /**
   * Ends the lease, and asserts that the work under it has stopped. So the lock-delay does not
   * apply, unless {@link LeaseRequest#holdAtLeast} is set. From this call on, {@link #check} fails.
   *
   * <p>It works on an interrupted thread too. Only the first release or abandon has an effect.
   *
   * @throws LeaseLostException if the lease was lost before this call; a stop notice is no loss
   * @throws UnavailableException without a response; the release continues in the background
   */
  public void release() {
    end(Ending.RELEASE, context.cluster.timeout);
  }

  /**
   * Like {@link #release}, but the lock-delay applies, and the history says "abandoned". Use it if
   * the work has failed, or if a write to the storage may still be in flight.
   */
  public void abandon() {
    end(Ending.ABANDON, context.cluster.timeout);
  }

  /**
   * Abandons the lease, unless it was released, because this method cannot know whether the work
   * has failed. If the cluster does not respond, it only logs that.
   *
   * @throws LeaseLostException if the lease was lost before this call
   */
  @Override
  public void close() {
    if (!claim.isEndedByApplication()) {
      endAfterWork(Ending.ABANDON, context.cluster.timeout);
    }
  }

  /** Returns the resource and the token. */
  @Override
  public String toString() {
    return claim.toString();
  }

  /** See {@link LeaseRequest#run}. */
  <T, E extends Exception> T run(Work.WithResult<T, E> work) throws E {
    interrupter = new Interrupter();
    atNotice(
        () -> {
          // An interrupt can block while it closes a channel, so it gets a thread if there is one.
          if (!threads.tryStart(interrupter::interrupt)) {
            interrupter.interrupt();
          }
        });
    claim.worker = Thread.currentThread();
    T result;
    try {
      result = work.call(this);
    } catch (Throwable failure) {
      LeaseholdException loss = endWork(Ending.ABANDON);
      if (loss == null || failure instanceof Error || failure instanceof LeaseLostException) {
        throw failure;
      }
      loss.initCause(failure);
      throw loss;
    }
    LeaseholdException loss = endWork(Ending.RELEASE);
    if (loss != null) {
      throw loss;
    }
    return result;
  }

  /** Ends the lease, and waits for the response. */
  void end(Ending how, long timeout) {
    var deadline = new Deadline(timeout);
    Cancellation cancellation = claim.end(how);
    Failure unconfirmed =
        cancellation == null
            ? null
            : cancellation.await(CallRunner.uninterruptible(), deadline.left());
    // After the last lease of a closed client, a container may look for threads at once.
    if (cancellation != null && context.stopIfDrained(deadline.left())) {
      context.cluster.awaitThreads();
    }
    Failure failure = claim.loss();
    if (cancellation != null && !failure.isStaleToken()) {
      failure = cancellation.hadEnded() ? claim.loseAtRelease() : unconfirmed;
    }
    if (failure != null) {
      Log.flush();
      throw failure.toException();
    }
  }

  /** Returns the exception for a loss or a stop notice, or null. */
  private LeaseholdException endWork(Ending how) {
    claim.worker = null;
    interrupter.close();
    LeaseholdException loss = null;
    try {
      endAfterWork(how, context.cluster.timeout);
    } catch (LeaseLostException e) {
      loss = e;
    }
    Failure notice = claim.noticeAsLoss();
    if (loss != null || notice == null) {
      return loss;
    }
    Log.flush();
    return notice.toException();
  }

  /** Throws only for a loss. A response is of no use once the lease has expired. */
  void endAfterWork(Ending how, long timeout) {
    try {
      end(how, Math.min(timeout, claim.validUntil() - Clock.now()));
    } catch (LeaseLostException e) {
      throw e;
    } catch (LeaseholdException e) {
      Log.write(Level.WARNING, "the release of " + this + " is not confirmed: " + e.getMessage());
    }
  }

  /** Lets work that has seen the notice clear its interrupt status, without a late interrupt. */
  private void deliverInterrupt() {
    if (interrupter != null && !claim.stopped.getNow(true)) {
      interrupter.interrupt();
    }
  }

  private void atNotice(Runnable dispatch) {
    listen(
        claim.stopped,
        isEndedByApplication -> {
          if (!isEndedByApplication) {
            dispatch.run();
          }
        });
  }

  private <T> void listen(CompletableFuture<T> event, Consumer<T> dispatch) {
    claim.remaining(Clock.now());
    event.thenAccept(dispatch);
  }
}
