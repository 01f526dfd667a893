package leasehold.client;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.List;
import java.util.Queue;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.StoreCalls.Result;

/**
 * Numbers and sends the writes of one lease. The thread of the oldest write sends it in one batch
 * with the writes that wait behind it. The next batch starts only after that one has ended. So a
 * retry is never overtaken by a later write, unless both are in the same batch.
 */
final class NumberedWriter {
  // The store's limits for a batch.
  private static final int WRITES_MAX = 256;
  private static final int MUTATIONS_MAX = 1_000;

  /** It is below the store's limit, because all writes of a batch share one timeout. */
  private static final int BYTES_MAX = 2 << 20;

  private static final class Write {
    final StoreCalls calls;
    final List<Json> mutations;
    final long calledAt = System.nanoTime();

    /** Completes with null if this write's thread must send the next batch. */
    final CompletableFuture<Result> result = new CompletableFuture<>();

    Write(StoreCalls calls, List<Json> mutations) {
      this.calls = calls;
      this.mutations = mutations;
    }
  }

  private final Lease lease;

  /** The current batch, followed by the writes that wait. */
  private final Queue<Write> queue = new ArrayDeque<>(1);

  // Only the thread that sends a batch uses these two.
  private long sequence;

  /** The {@link System#nanoTime} at which the last fault has ended a write. */
  private long failedAt = System.nanoTime();

  NumberedWriter(Lease lease) {
    this.lease = lease;
  }

  /** Returns the result of a write, or throws if it was not sent. An interrupt has no effect. */
  Result send(StoreCalls calls, List<Json> mutations) {
    var write = new Write(calls, mutations);
    synchronized (this) {
      queue.add(write);
      if (queue.size() == 1) {
        write.result.complete(null);
      }
    }
    Result result = write.result.join();
    return result == null ? lead(write) : result;
  }

  private Result lead(Write first) {
    List<Write> batch = List.of(first);
    try {
      lease.check();
      Deadline deadline = first.calls.deadlineAfterTurn(first.calledAt, failedAt);
      batch = nextBatch(first);
      List<Result> results = sendBatch(first.calls, batch, deadline);
      for (int at = 0; at < batch.size(); at++) {
        Failure failure = results.get(at).outcome().failure();
        failedAt = failure != null && failure.isFault() ? System.nanoTime() : failedAt;
        batch.get(at).result.complete(results.get(at));
      }
      return results.get(0);
    } catch (RuntimeException | Error e) {
      var failure = Failure.unknown(Kind.FAULT, "a write may have been applied: " + e);
      batch.forEach(write -> write.result.complete(new Result(new Outcome(null, failure), 1)));
      throw e;
    } finally {
      advance(batch.size());
    }
  }

  private synchronized List<Write> nextBatch(Write first) {
    if (queue.size() == 1) {
      return List.of(first);
    }
    // After a fault, the first write has less time left, and must not shorten that of much newer
    // ones.
    long ageMax = failedAt - first.calledAt > 0 ? first.calls.timeout / 10 : Clock.NEVER;
    var batch = new ArrayList<Write>();
    long mutations = 0;
    long bytes = 0;
    for (Write write : queue) {
      mutations += write.mutations.size();
      bytes += write.mutations.stream().mapToLong(Json::bytesAtMost).sum();
      boolean fits = batch.size() < WRITES_MAX && mutations <= MUTATIONS_MAX && bytes <= BYTES_MAX;
      boolean isAlike = write.calls == first.calls && write.calledAt - first.calledAt < ageMax;
      if (write != first && !(fits && isAlike)) {
        break;
      }
      batch.add(write);
    }
    return batch;
  }

  private List<Result> sendBatch(StoreCalls calls, List<Write> batch, Deadline deadline) {
    long before = sequence;
    sequence += batch.size();
    Supplier<List<Json>> requests =
        () -> {
          Grant grant = lease.grant(); // A renewal can return a new proof.
          var all = new ArrayList<Json>();
          for (Write write : batch) {
            long number = before + all.size() + 1;
            all.add(calls.scope(grant).set("sequence", number).set("mutations", write.mutations));
          }
          return all;
        };
    var writes = new WriteBatch(batch.size(), requests);
    return calls.underLease(() -> writes.send(calls, deadline, unsettled -> lease.claim.isValid()));
  }

  private synchronized void advance(int ended) {
    for (int count = 0; count < ended; count++) {
      queue.remove();
    }
    if (!queue.isEmpty()) {
      queue.peek().result.complete(null);
    }
  }
}
