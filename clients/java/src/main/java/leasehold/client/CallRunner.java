package leasehold.client;

import static java.lang.Math.min;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.TimeoutException;

/**
 * Does the waits of an application's thread, so that an interrupt or another thread can end them.
 * No wait depends on a thread of the library for its deadline.
 */
final class CallRunner {
  private static final long CALL_TICK = 500 * Clock.MILLISECOND;
  private static final long ABORT_TICK = 100 * Clock.MILLISECOND;

  private final boolean isInterruptible;
  private final Runnable onTick;
  private volatile Call current;
  private volatile boolean isAborted;

  private CallRunner(boolean isInterruptible, Runnable onTick) {
    this.isInterruptible = isInterruptible;
    this.onTick = onTick;
  }

  /** An interrupt ends each wait with a {@link CancellationException}. */
  static CallRunner interruptible() {
    return interruptible(() -> {});
  }

  /** The waiting thread runs {@code onTick} twice a second. */
  static CallRunner interruptible(Runnable onTick) {
    return new CallRunner(true, onTick);
  }

  /** For the calls that must work after a stop notice, which interrupts the thread. */
  static CallRunner uninterruptible() {
    return new CallRunner(false, () -> {});
  }

  /** Starts the call, and waits for its outcome. */
  Outcome await(Call call) {
    current = call;
    try {
      if (isAborted) {
        call.abort();
      } else if (!isInterruptible || !Thread.currentThread().isInterrupted()) {
        call.start();
      }
      while (!isDoneWithin(CALL_TICK, call.outcome)) {
        call.runOverdueTimer();
        onTick.run();
      }
      return call.outcome.join();
    } finally {
      call.abort();
    }
  }

  /** Returns whether the future has completed within the timeout. It throws after an abort. */
  boolean await(Future<?> future, long timeout) {
    var deadline = new Deadline(timeout);
    while (!future.isDone() && !deadline.isOver()) {
      if (isAborted) {
        throw Failure.CLOSED.toException();
      }
      isDoneWithin(min(deadline.left(), ABORT_TICK), future);
    }
    return future.isDone();
  }

  void sleep(long nanos) {
    await(new CompletableFuture<Void>(), nanos);
  }

  /** Ends the current wait and all later ones with the reason CLOSED. */
  void abort() {
    isAborted = true;
    Call call = current;
    if (call != null) {
      call.abort();
    }
  }

  boolean isAborted() {
    return isAborted;
  }

  private boolean isDoneWithin(long timeout, Future<?> future) {
    boolean isInterrupted = false;
    var deadline = new Deadline(timeout);
    do {
      try {
        future.get(deadline.left(), NANOSECONDS);
      } catch (InterruptedException e) {
        if (isInterruptible) {
          throw Threads.interrupted(e);
        }
        isInterrupted = true;
      } catch (TimeoutException | ExecutionException e) {
        // The caller reads the result from the future.
      }
    } while (!future.isDone() && !deadline.isOver());
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
    return future.isDone();
  }
}
