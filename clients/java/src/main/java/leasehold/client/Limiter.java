package leasehold.client;

import java.util.ArrayDeque;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;

/**
 * An asynchronous semaphore with a FIFO queue. A task has its permit until its future completes.
 */
final class Limiter {
  private final Queue<Supplier<CompletableFuture<?>>> queued = new ArrayDeque<>();
  private int permits;

  Limiter(int permits) {
    this.permits = permits;
  }

  void submit(Supplier<CompletableFuture<?>> task) {
    synchronized (this) {
      if (permits == 0) {
        queued.add(task);
        return;
      }
      permits--;
    }
    task.get().thenRun(this::release);
  }

  private synchronized void release() {
    Supplier<CompletableFuture<?>> next = queued.poll();
    if (next == null) {
      permits++;
    } else {
      Threads.UNLIMITED.execute(() -> next.get().thenRun(this::release));
    }
  }
}
