package leasehold.client;

import java.util.List;
import java.util.Set;
import java.util.UUID;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.atomic.AtomicLong;
import java.util.function.Function;
import leasehold.client.Failure.Kind;
import leasehold.client.Identity.Purpose;

/** The state that all leases and calls of one client share, and the steps that close it. */
final class ClientContext {
  /** Lets the SQL fence tell apart the holders of a shared token. */
  final String id = UUID.randomUUID().toString();

  final Cluster cluster;
  final Canceller canceller;
  final Renewer renewer;
  final OwnClaims own = new OwnClaims();
  final Pauses pauses = new Pauses();
  final AtomicLong losses = new AtomicLong();
  final AtomicLong failedRenewals = new AtomicLong();
  final Set<Acquisition> acquisitions = ConcurrentHashMap.newKeySet();

  /** Each of these ends a read or an observer that is waiting now. */
  final Set<Runnable> readers = ConcurrentHashMap.newKeySet();

  private final AtomicBoolean isClosed = new AtomicBoolean();

  /** Whether {@link #close} is done, and has left the rest to the end of the last lease. */
  private volatile boolean isDraining;

  ClientContext(ClientConfig config) {
    cluster = Cluster.of(Service.NODES, config);
    canceller = new Canceller(cluster);
    renewer = new Renewer(this);
  }

  void checkOpen() {
    if (isClosed.get()) {
      throw Failure.CLOSED.toException();
    }
  }

  /** See {@link Batcher#together}. */
  void together(Runnable task) {
    cluster.transport.batcher.together(task);
  }

  /** Returns the response of a read. An interrupt or {@link #close} ends it. */
  Json read(String method, Json request) {
    var deadline = new Deadline(cluster.timeout);
    Function<String, Call> call = id -> new Call(cluster, id, method, () -> request, deadline);
    return read(deadline, CallRunner.interruptible(), call).response();
  }

  /** Runs the call for the cluster's id, and throws its failure. {@link #close} ends it. */
  Outcome read(Deadline deadline, CallRunner runner, Function<String, Call> callForId) {
    Runnable end = runner::abort;
    readers.add(end);
    try {
      checkOpen();
      return cluster.run(Purpose.READ, deadline, runner, callForId).orThrow();
    } finally {
      readers.remove(end);
    }
  }

  /** See {@link Leasehold#close}. */
  void close() {
    if (isClosed.getAndSet(true)) {
      return;
    }
    var deadline = new Deadline(cluster.timeout);
    var runner = CallRunner.uninterruptible();
    List<Acquisition> waiters = List.copyOf(acquisitions);
    waiters.forEach(waiter -> waiter.calls.abort());
    readers.forEach(Runnable::run);
    renewer.claims().forEach(Claim::onClose);
    if (!own.isEmpty()) {
      Preloader.run();
    }
    waiters.forEach(waiter -> runner.await(waiter.ended, deadline.left()));
    var awaited = Set.copyOf(canceller.pending());
    Failure failure = Canceller.awaitAll(awaited, runner, deadline.left());
    isDraining = true;
    if (!awaited.containsAll(canceller.pending())) {
      // The work has ended a lease meanwhile, and that Cancel has its own timeout.
      cluster.threads.execute(() -> stopIfDrained(cluster.timeout));
    } else if (stopIfDrained(deadline.left())) {
      cluster.awaitThreads();
    }
    Log.flush();
    if (failure != null) {
      String message = "some claims remain until they expire: " + failure.message();
      throw Failure.unknown(Kind.FAULT, message).toException();
    }
  }

  /**
   * If the client is closed and has no lease, waits for its Cancels for this long, and ends its
   * threads and connections. Returns whether it did.
   */
  boolean stopIfDrained(long timeout) {
    if (!isDraining || !own.isEmpty()) {
      return false;
    }
    Canceller.awaitAll(canceller.pending(), CallRunner.uninterruptible(), timeout);
    canceller.abort();
    cluster.close();
    renewer.wakeUp();
    return true;
  }
}
