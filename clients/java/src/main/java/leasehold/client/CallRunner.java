package leasehold.client;

/** Runs calls in an application's thread, so that an interrupt or another thread can end them. */
final class CallRunner {
  private volatile Call current;
  private volatile boolean isAborted;

  /** An interrupt ends the call with a {@link java.util.concurrent.CancellationException}. */
  Outcome await(Call call) {
    current = call;
    try {
      if (isAborted) {
        call.abort();
      } else if (!Thread.currentThread().isInterrupted()) {
        call.start();
      }
      return Threads.get(call.outcome);
    } finally {
      call.abort();
    }
  }

  Outcome run(Call call) {
    return await(call).orThrow();
  }

  /** Ends the current call and all later ones with the reason CLOSED. */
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
}
