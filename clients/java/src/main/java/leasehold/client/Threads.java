package leasehold.client;

import static java.util.concurrent.TimeUnit.NANOSECONDS;
import static java.util.concurrent.TimeUnit.SECONDS;

import java.lang.System.Logger.Level;
import java.security.PrivilegedAction;
import java.util.Collections;
import java.util.List;
import java.util.Set;
import java.util.WeakHashMap;
import java.util.concurrent.CancellationException;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.concurrent.ScheduledThreadPoolExecutor;
import java.util.concurrent.SynchronousQueue;
import java.util.concurrent.ThreadFactory;
import java.util.concurrent.ThreadPoolExecutor;

/**
 * The threads of one client. They are daemons, and end when they are idle. The library never uses
 * the common pool, because a parallel stream of the application could then stop the renewals.
 *
 * <p>No method fails if the process has reached its limit of threads.
 */
final class Threads implements Executor {
  private static final long IDLE_SECONDS = 15;
  private static final long RETRY_DELAY = 50 * Clock.MILLISECOND;

  /** A listener or a DNS lookup can block for longer, and cannot be ended. */
  private static final long JOIN_TIMEOUT = Clock.SECOND;

  /** The garbage collector removes the threads that have ended, or could not start. */
  private final Set<Thread> created =
      Collections.synchronizedSet(Collections.newSetFromMap(new WeakHashMap<>()));

  /**
   * The core threads are for the renewer and its request. After the shutdown, each task gets a
   * thread of its own.
   */
  private final ThreadPoolExecutor workers =
      new ThreadPoolExecutor(
          2,
          Integer.MAX_VALUE,
          IDLE_SECONDS,
          SECONDS,
          new SynchronousQueue<>(),
          named("worker"),
          (task, pool) -> pool.getThreadFactory().newThread(task).start());

  /** Calls the application's listeners if no worker can start. */
  private final ThreadPoolExecutor spare =
      new ThreadPoolExecutor(
          1,
          1,
          IDLE_SECONDS,
          SECONDS,
          new LinkedBlockingQueue<>(),
          named("spare"),
          (task, pool) -> execute(task));

  private final ScheduledThreadPoolExecutor timer =
      new ScheduledThreadPoolExecutor(1, named("timer"), new ThreadPoolExecutor.DiscardPolicy());

  Threads() {
    timer.setRemoveOnCancelPolicy(true);
    timer.setExecuteExistingDelayedTasksAfterShutdownPolicy(false);
    timer.setKeepAliveTime(IDLE_SECONDS, SECONDS);
    keepReserve(false);
  }

  /** Starts the task immediately, or as soon as a worker is free or the system allows a thread. */
  @Override
  public void execute(Runnable task) {
    if (!tryStart(task)) {
      after(RETRY_DELAY, () -> execute(task));
    }
  }

  /** Returns false if no thread is available. */
  boolean tryStart(Runnable task) {
    try {
      workers.execute(task);
      return true;
    } catch (OutOfMemoryError noThread) {
      return false;
    }
  }

  /** Runs a listener of the application, which may block or throw. */
  void callListener(Runnable listener) {
    Runnable task = logFailure("a listener", listener);
    try {
      if (!tryStart(task)) {
        spare.execute(task);
      }
    } catch (OutOfMemoryError noThread) {
      after(RETRY_DELAY, () -> callListener(listener));
    }
  }

  /**
   * Schedules a task, which must neither block nor call the application. If the timer has no thread
   * and gets none, the task is late. So {@link CallRunner} does not rely on the timer.
   */
  Future<?> after(long nanos, Runnable task) {
    try {
      return timer.schedule(logFailure("a timer", task), nanos, NANOSECONDS);
    } catch (OutOfMemoryError noThread) {
      return new CompletableFuture<Void>();
    }
  }

  /** Returns a future with the same result, or with null after the timeout. */
  <T> CompletableFuture<T> within(long timeout, CompletableFuture<T> future) {
    CompletableFuture<T> copy = future.copy();
    if (!copy.isDone()) {
      Future<?> expiry = after(timeout, () -> copy.complete(null));
      copy.thenRun(() -> expiry.cancel(false));
    }
    return copy;
  }

  /**
   * Keeps an idle thread for timers, one for renewals, and one for listeners, because the
   * application may later use up all threads. Returns false if they cannot start.
   */
  boolean keepReserve(boolean isNeeded) {
    try {
      for (ThreadPoolExecutor pool : List.of(workers, spare, timer)) {
        pool.allowCoreThreadTimeOut(!isNeeded);
        if (isNeeded) {
          pool.prestartAllCoreThreads();
        }
      }
      return true;
    } catch (OutOfMemoryError noThread) {
      return false;
    }
  }

  /** Lets each thread end after its task, and drops the timers. */
  void shutDown() {
    List.of(workers, spare, timer).forEach(ThreadPoolExecutor::shutdown);
  }

  /** Waits briefly for the end of all other threads, after {@link #shutDown}. */
  void awaitEnd() {
    var deadline = new Deadline(JOIN_TIMEOUT);
    for (Thread thread : created.toArray(new Thread[0])) {
      if (thread != Thread.currentThread()) {
        join(thread, deadline.left());
      }
    }
  }

  /** Returns a daemon that inherits nothing from the current thread. */
  @SuppressWarnings("removal")
  static Thread create(String name, Runnable task) {
    // Before Java 24, a thread keeps the class loaders of all code on its creator's stack.
    PrivilegedAction<Thread> creation = () -> createHere(name, task);
    return Runtime.version().feature() < 24
        ? java.security.AccessController.doPrivileged(creation)
        : creation.run();
  }

  private static Thread createHere(String name, Runnable task) {
    ThreadGroup root = Thread.currentThread().getThreadGroup();
    while (root.getParent() != null) {
      root = root.getParent();
    }
    var thread = new Thread(root, task, "leasehold-" + name, 0, false);
    thread.setDaemon(true);
    thread.setPriority(Thread.NORM_PRIORITY);
    thread.setContextClassLoader(Threads.class.getClassLoader());
    return thread;
  }

  /** An interrupt does not end this wait, and the thread keeps its interrupt status. */
  static void join(Thread thread, long timeout) {
    boolean isInterrupted = false;
    for (var deadline = new Deadline(timeout); thread.isAlive() && !deadline.isOver(); ) {
      try {
        NANOSECONDS.timedJoin(thread, deadline.left());
      } catch (InterruptedException e) {
        isInterrupted = true;
      }
    }
    if (isInterrupted) {
      Thread.currentThread().interrupt();
    }
  }

  /** Restores the thread's interrupt status, and returns the exception for the caller. */
  static CancellationException interrupted(InterruptedException cause) {
    Thread.currentThread().interrupt();
    var cancelled = new CancellationException("the thread was interrupted");
    cancelled.initCause(cause);
    return cancelled;
  }

  private static Runnable logFailure(String name, Runnable task) {
    return () -> {
      try {
        task.run();
      } catch (RuntimeException | Error e) {
        Log.write(Level.ERROR, name + " has failed", e);
      }
    };
  }

  private ThreadFactory named(String name) {
    return task -> {
      Thread thread = create(name, task);
      created.add(thread);
      return thread;
    };
  }
}
