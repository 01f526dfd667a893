package leasehold.client;

import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.locks.ReentrantLock;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.StoreCalls.Result;

/**
 * Sends the writes of one handle that have no sequence number.
 *
 * <p>Such a write is conditional: it carries the newest revision of its resource that the handle
 * has seen, and the store refuses it if one of its keys may have changed since. Only a call that is
 * still running sends its write again, with the refusal's revision. So a write that was given up
 * never undoes a later one.
 */
final class UnnumberedWriter {
  private final StoreCalls calls;
  private final AtomicLong revision = new AtomicLong();

  /** Admits one write of a token at a time, because concurrent ones would refuse each other. */
  static final class Queue {
    /** It changes only in an atomic update of {@link StoreCalls#queues}. */
    private int writes;

    /** It protects the fields below. */
    private final ReentrantLock turn = new ReentrantLock(true);

    private long revision;

    /** When the last fault has ended a write. */
    private long failedAt = System.nanoTime();
  }

  UnnumberedWriter(StoreCalls calls) {
    this.calls = calls;
  }

  /** Records a revision of the handle's resource, or the version of one of its keys. */
  void observe(long seen) {
    revision.updateAndGet(known -> Long.compareUnsigned(seen, known) > 0 ? seen : known);
  }

  /** {@code mayRetry} gets the number of attempts that may have had an effect. */
  Result send(Grant grant, Supplier<Json> request, IntPredicate mayRetry) {
    String name = grant.token() + " " + grant.fencedAs();
    Queue queue =
        calls.queues.compute(
            name,
            (same, known) -> {
              Queue joined = known == null ? new Queue() : known;
              joined.writes++;
              return joined;
            });
    long calledAt = System.nanoTime();
    queue.turn.lock();
    try {
      observe(queue.revision);
      return sendWithin(
          queue, calls.deadlineAfterTurn(calledAt, queue.failedAt), request, mayRetry);
    } finally {
      queue.revision = revision.get();
      queue.turn.unlock();
      calls.queues.compute(name, (same, known) -> --known.writes == 0 ? null : known);
    }
  }

  /** Sends the write again after each CONCURRENT_WRITE, until the timeout has passed. */
  private Result sendWithin(
      Queue queue, Deadline deadline, Supplier<Json> request, IntPredicate mayRetry) {
    for (int unsettled = 0; ; ) {
      long since = revision.get();
      Result result =
          calls.write(() -> request.get().set("unchangedSince", since), deadline, mayRetry);
      unsettled += result.unsettled();
      Failure failure = result.outcome().failure();
      if (failure == null) {
        observe(result.outcome().response().number("revision"));
      } else if (failure.isFault()) {
        queue.failedAt = System.nanoTime();
      } else if (failure.is("CONCURRENT_WRITE")
          && calls.allowsWrite(deadline)
          && mayRetry.test(unsettled)) {
        observe(Long.parseUnsignedLong(failure.metadata().get("revision")));
        continue;
      }
      return new Result(result.outcome(), unsettled);
    }
  }
}
