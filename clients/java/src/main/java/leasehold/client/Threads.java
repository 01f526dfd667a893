package leasehold.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;

/**
 * The library's threads. They are daemons, and end when they are idle. The library never uses the
 * common pool, because a parallel stream of the application could then stop the renewals.
 */
final class Threads {
  private static final long IDLE_SECONDS = 15;

  /** Starts each task immediately, or as soon as the system allows another thread. */
  static final Executor UNLIMITED = Threads::start;

  private static final Executor WORKERS =
      new ThreadPoolExecutor(
          0, Integer.MAX_VALUE, IDLE_SECONDS, SECONDS, new SynchronousQueue<>(), named("worker"));

  private static final ScheduledThreadPoolExecutor TIMER =
      new ScheduledThreadPoolExecutor(1, named("timer"));

  static {
    TIMER.setRemoveOnCancelPolicy(true);
    TIMER.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    TIMER.allowCoreThreadTimeOut(true);
  }

  private Threads() {}

  private static void start(Runnable task) {
    try {
      WORKERS.execute(task);
    } catch (OutOfMemoryError noThread) {
      after(100 * Clock.MILLISECOND, () -> start(task)); // The task may be a stop notice.
    }
  }

  /** Returns an executor that queues the tasks above this number of threads. */
  static Executor limited(String name, int threads) {
    var executor =
        new ThreadPoolExecutor(
            threads, threads, IDLE_SECONDS, SECONDS, new LinkedBlockingQueue<>(), named(name));
    executor.allowCoreThreadTimeOut(true);
    return executor;
  }

  /** Schedules a task, which must neither block nor call the application. */
  static Future<?> after(long nanos, Runnable task) {
    return TIMER.schedule(task, nanos, NANOSECONDS);
  }

  /** Returns a future with the same result, or with null after the timeout. */
  static <T> CompletableFuture<T> within(long timeout, CompletableFuture<T> future) {
    CompletableFuture<T> copy = future.copy();
    if (!copy.isDone()) {
      Future<?> timer = after(timeout, () -> copy.complete(null));
      copy.thenRun(() -> timer.cancel(false));
    }
    return copy;
  }

  /** Returns the result. An interrupt ends the wait with a {@link CancellationException}. */
  static <T> T get(Future<T> future) {
    try {
      return future.get();
    } catch (InterruptedException e) {
      throw interrupted(e);
    } catch (ExecutionException e) {
      throw new IllegalStateException(e.getCause());
    }
  }

  /** Restores the thread's interrupt status, and returns the exception for the caller. */
  static CancellationException interrupted(InterruptedException cause) {
    Thread.currentThread().interrupt();
    var cancelled = new CancellationException("the thread was interrupted");
    cancelled.initCause(cause);
    return cancelled;
  }

  private static ThreadFactory named(String name) {
    return task -> {
      var thread = new Thread(null, task, "leasehold-" + name, 0, false);
      thread.setDaemon(true);
      return thread;
    };
  }
}
