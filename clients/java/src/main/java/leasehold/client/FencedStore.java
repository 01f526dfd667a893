package leasehold.client;

import java.util.Arrays;
import java.util.List;
import java.util.Optional;
import java.util.function.BiFunction;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.StoreCalls.Result;

/**
 * Reads and writes the keys of one resource, and sends a fencing token with each request. Each slot
 * has its own keys, and a shared lease allows only reads. It is thread-safe.
 *
 * <p>All methods work after a stop notice, and on an interrupted thread. They throw {@link
 * LeaseLostException} once the lease is over, or the store refuses its token. They throw {@link
 * UnavailableException} without a definite response.
 */
public final class FencedStore {
  /**
   * The work of {@link #once}.
   *
   * @param <E> the checked exception that the work may throw
   */
  @FunctionalInterface
  public interface Job<E extends Exception> {
    /** Does the work. */
    void run() throws E;
  }

  private final StoreCalls calls;
  private final Supplier<Grant> grant;

  /** Sends the writes under a grant from another process, and the records of {@link #once}. */
  private final UnnumberedWriter unnumbered;

  /** Null for a grant from another process. */
  private final Lease lease;

  /** {@code grant} is a function, because a renewal can return a new proof. */
  FencedStore(StoreCalls calls, Supplier<Grant> grant, Lease lease) {
    this.calls = calls;
    this.grant = grant;
    this.lease = lease;
    unnumbered = new UnnumberedWriter(calls);
  }

  /**
   * Reads a key, and makes the store refuse smaller tokens. So no earlier holder can change the
   * value after the read, which makes read-modify-write safe.
   */
  public Optional<Entry> get(String key) {
    Optional<Entry> found =
        read((deadline, runner) -> calls.get(this::scope, key, deadline, runner));
    found.ifPresent(entry -> unnumbered.observe(entry.version()));
    return found;
  }

  /** Like {@link Store#list}, with the protection of {@link #get}. */
  public List<Entry> list(String prefix) {
    List<Entry> entries =
        read((deadline, runner) -> calls.list(this::scope, prefix, deadline, runner));
    entries.forEach(entry -> unnumbered.observe(entry.version()));
    return entries;
  }

  /** Writes one {@link Mutation#put(String, byte[])}. */
  public long put(String key, byte[] value) {
    return write(Mutation.put(key, value));
  }

  /** Writes one {@link Mutation#put(String, String)}. */
  public long put(String key, String text) {
    return write(Mutation.put(key, text));
  }

  /** Writes one {@link Mutation#append}. */
  public long append(String key, byte[] value) {
    return write(Mutation.append(key, value));
  }

  /** Writes one {@link Mutation#delete}. */
  public long delete(String key) {
    return write(Mutation.delete(key));
  }

  /**
   * Applies up to 1,000 mutations atomically, and returns the new version of the changed keys.
   * Without mutations, it only makes the store refuse smaller tokens.
   *
   * <p>Concurrent writes under one lease share a request. If its response is lost, the outcome of
   * all but the last can stay unknown.
   *
   * <p>After {@link UnavailableException} or the reason {@code CLOSED}, the write may have been
   * applied, or may still be. But it never undoes a later write. After every other exception, the
   * data is unchanged.
   *
   * @throws VersionMismatchException if the condition of a mutation is false
   */
  public long write(Mutation... mutations) {
    checkWritable();
    List<Json> changes = Arrays.stream(mutations).map(Mutation::toJson).toList();
    if (lease == null) {
      return sendUnnumbered(changes, unsettled -> unsettled == 0);
    }
    return revisionOf(lease.writer.send(calls, changes));
  }

  /**
   * Runs the work, unless the store has recorded this run as done, and returns whether it ran.
   * {@code run} identifies one run of a job, such as its date. The record is the key "once/RUN".
   *
   * <p>Work that throws is not recorded, so it must throw if it stops early. If the process dies
   * between the work and the record, the next holder does the work again.
   */
  public <E extends Exception> boolean once(String run, Job<E> work) throws E {
    checkWritable();
    Checks.text("the run", run, 1, 1_019);
    List<Json> record = List.of(Mutation.put("once/" + run, "done").toJson());
    if (get("once/" + run).isPresent()) {
      return false;
    }
    check();
    work.run();
    // The store accepts the record even after a loss, until the next holder has read the key.
    sendUnnumbered(record, unsettled -> true);
    return true;
  }

  private long sendUnnumbered(List<Json> changes, IntPredicate mayRetry) {
    Supplier<Json> request = () -> scope().set("mutations", changes);
    return revisionOf(run(() -> unnumbered.send(grant.get(), request, mayRetry)));
  }

  private <T> T run(Supplier<T> call) {
    if (lease != null) {
      return calls.underLease(call);
    }
    calls.checkOpen();
    return call.get();
  }

  /** Returns the revision of a write, or throws. */
  private long revisionOf(Result result) {
    Failure failure = result.outcome().failure();
    if (failure == null) {
      long revision = result.outcome().response().number("revision");
      unnumbered.observe(revision);
      return revision;
    } else if (failure.isStaleToken() && lease != null) {
      lease.claim.loseToStorage("the store", failure);
    }
    boolean isCertain = WriteBatch.hasUsedSequence(result.outcome());
    if (result.unsettled() > 0 && !failure.isFault() && !isCertain && !failure.is("CLOSED")) {
      failure = Failure.unknown(Kind.FAULT, "a write may have been applied: " + failure.message());
    } else if (result.unsettled() == 0 && (failure.isFault() || failure.isStaleToken())) {
      check();
    }
    throw failure.toException();
  }

  private <T> T read(BiFunction<Deadline, CallRunner, T> read) {
    check();
    try {
      return run(() -> read.apply(new Deadline(calls.timeout), CallRunner.uninterruptible()));
    } catch (LeaseLostException e) {
      if (lease != null) {
        lease.claim.loseToStorage(
            "the store",
            new Failure(Kind.REFUSAL, e.reason(), e.getMessage(), e.metadata(), false, 0));
      }
      check();
      throw e;
    }
  }

  /** Fails early after a loss. Safety does not need it, because the store checks the token. */
  private void check() {
    if (lease != null) {
      lease.check();
    }
  }

  private void checkWritable() {
    if (grant.get().isShared()) {
      throw new IllegalStateException("a shared lease allows only reads; acquire an exclusive one");
    }
  }

  private Json scope() {
    return calls.scope(grant.get());
  }
}
