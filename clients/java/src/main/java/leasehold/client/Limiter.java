package leasehold.client;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Executor;
import java.util.concurrent.Future;
import java.util.function.Supplier;

/**
 * An asynchronous semaphore with a FIFO queue. A task has its permit until its future completes.
 */
final class Limiter {
  private record Task(Future<?> outcome, Supplier<CompletableFuture<?>> start) {}

  private final Queue<Task> queued = new ArrayDeque<>();
  private final Executor executor;
  private int permits;

  /** The executor starts the tasks that had to wait. */
  Limiter(int permits, Executor executor) {
    this.executor = executor;
    this.permits = permits;
  }

  /** A queued task never starts if its outcome is known before its turn. */
  void submit(Future<?> outcome, Supplier<CompletableFuture<?>> start) {
    synchronized (this) {
      if (permits == 0) {
        queued.add(new Task(outcome, start));
        return;
      }
      permits--;
    }
    start.get().thenRun(this::release);
  }

  private synchronized void release() {
    while (!queued.isEmpty()) {
      Task next = queued.remove();
      if (!next.outcome.isDone()) {
        executor.execute(() -> next.start.get().thenRun(this::release));
        return;
      }
    }
    permits++;
  }
}
