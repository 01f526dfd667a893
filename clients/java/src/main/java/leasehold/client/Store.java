package leasehold.client;

import java.util.List;
import java.util.Objects;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.function.Supplier;

/**
 * A client of the Leasehold store: a key-value store that refuses stale fencing tokens. Each key
 * belongs to a resource. It is thread-safe.
 *
 * <pre>{@code
 * FencedStore data = store.fenced(lease);
 * long count = data.get("count").map(entry -> Long.parseLong(entry.text())).orElse(0L);
 * data.put("count", Long.toString(count + 1));
 * }</pre>
 */
public final class Store implements AutoCloseable {
  private interface Read<T> {
    T run(Supplier<Json> scope, Deadline deadline, CallRunner runner);
  }

  private final StoreCalls calls;

  /**
   * Checks the settings, and reads the files that they name. The client connects at its first use.
   *
   * @throws IllegalArgumentException if a setting is invalid
   */
  public Store(ClientConfig config) {
    calls = new StoreCalls(config);
  }

  /** Creates a client with {@link ClientConfig#fromEnv()}. */
  public static Store fromEnv() {
    return new Store(ClientConfig.fromEnv());
  }

  /**
   * Returns the handle for the keys of a lease. The client numbers the writes of a lease, so a
   * retry is never applied twice. Concurrent writes share a request, and keep their order.
   *
   * <p>If the store refuses the token, the lease is lost. The resource stays reserved until you end
   * the lease or its validity runs out, because other threads may still work.
   */
  public FencedStore fenced(Lease lease) {
    return new FencedStore(calls, lease::grant, lease);
  }

  /**
   * Returns the handle for a token from another process. Its writes have no sequence numbers, so
   * the client retries a write only if it was definitely not applied. It sends one write of a grant
   * at a time. Keep the handle, because its first write can take a second round trip to learn the
   * resource's revision.
   *
   * <p>A write is sent again if another writer has changed its keys meanwhile. If that goes on for
   * the client's timeout, the write fails with the reason {@code CONCURRENT_WRITE}.
   */
  public FencedStore fenced(Grant grant) {
    Objects.requireNonNull(grant);
    return new FencedStore(calls, () -> grant, null);
  }

  /**
   * Reads a key. If this process holds the resource, by a lease of any client or under {@code
   * leasehold lock}, the read is fenced like {@link FencedStore#get}. If the store refuses that
   * token, the read is repeated without it, and the lease is not affected.
   *
   * <p>If a write depends on the value, prefer {@link FencedStore#get}, which reports a loss.
   *
   * @throws UnavailableException without a definite response
   * @throws CancellationException if the thread is interrupted, and the read is not fenced
   */
  public Optional<Entry> get(String resource, String key) {
    return read(resource, (scope, deadline, runner) -> calls.get(scope, key, deadline, runner));
  }

  /**
   * Like {@link #get}, for the keys that start with the prefix, in byte order. It reads up to 1,000
   * keys or 3 MiB at a time, so a longer list is not a snapshot.
   */
  public List<Entry> list(String resource, String prefix) {
    return read(resource, (scope, deadline, runner) -> calls.list(scope, prefix, deadline, runner));
  }

  /**
   * Ends the threads and connections, and makes calls fail with the reason {@code CLOSED}. Only the
   * handles of {@link #fenced(Lease)} still work, so that running work can save its state.
   */
  @Override
  public void close() {
    calls.close();
  }

  private <T> T read(String resource, Read<T> read) {
    Checks.resource(resource);
    calls.checkOpen();
    var deadline = new Deadline(calls.timeout);
    List<Grant> grants = HeldLeases.grants(resource).stream().filter(calls::accepts).toList();
    // A stop notice interrupts the thread, and must not end a read under its lease.
    var runner = grants.isEmpty() ? CallRunner.interruptible() : CallRunner.uninterruptible();
    for (Grant grant : grants) {
      try {
        return read.run(() -> calls.scope(grant), deadline, runner);
      } catch (UnavailableException e) {
        throw e;
      } catch (LeaseholdException refused) {
        // The token is stale, or belongs to the cluster of another store.
      }
    }
    return read.run(() -> calls.scope(resource), deadline, runner);
  }
}
