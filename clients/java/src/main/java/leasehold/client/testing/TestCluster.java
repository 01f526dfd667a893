package leasehold.client.testing;

import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Method;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.UUID;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.concurrent.locks.LockSupport;
import leasehold.client.ClientConfig;
import leasehold.client.Lease;
import leasehold.client.LeaseRequest;
import leasehold.client.Leasehold;
import leasehold.client.Store;

/**
 * One node and one store for a test. It changes no state of the process, so parallel tests can each
 * have a cluster. With JUnit 5, let {@link LeaseholdExtension} start and close it.
 */
public final class TestCluster implements AutoCloseable {
  private final DevProcess dev;
  private final Leasehold client;
  private final Store store;
  private final List<Leasehold> rivals = new CopyOnWriteArrayList<>();
  private final AtomicBoolean isClosed = new AtomicBoolean();

  private TestCluster(DevProcess dev) {
    this.dev = dev;
    client = new Leasehold(config());
    store = new Store(config());
  }

  /** Runs {@code leasehold dev --control} until {@link #close}. That takes about a second. */
  public static TestCluster start() {
    try {
      return new TestCluster(new DevProcess());
    } catch (IOException e) {
      String advice =
          "; install leasehold in the PATH, or set LEASEHOLD_BINARY to its path; it must not be"
              + " older than this library";
      throw new UncheckedIOException(e.getMessage() + advice, e);
    }
  }

  /** Returns a client for the application. */
  public Leasehold client() {
    return client;
  }

  /** Returns a client of the store for the application. */
  public Store store() {
    return store;
  }

  /** Returns the settings for further clients. They ignore the process's environment. */
  public ClientConfig config() {
    return ClientConfig.fromEnv(environment());
  }

  /**
   * Returns the variables with this cluster's addresses. For a child process, see {@link #command}.
   */
  public Map<String, String> environment() {
    return Map.of(
        "LEASEHOLD_ENDPOINTS", dev.addresses.get(0), "LEASEHOLD_STORE", dev.addresses.get(2));
  }

  /**
   * Returns a child process for this cluster, ready to start. It has {@link #environment}, and
   * inherits no {@code LEASEHOLD_*} variable, such as the CA of another cluster.
   */
  public ProcessBuilder command(String... programAndArguments) {
    ProcessBuilder command = DevProcess.withoutSettings(new ProcessBuilder(programAndArguments));
    command.environment().putAll(environment());
    return command;
  }

  /**
   * Disconnects the application's clients from the node until {@link #reconnect}. Their leases get
   * a stop notice and expire, so give them a short ttl. The store stays reachable.
   */
  public void cutOff() {
    dev.callUnlessClosed("cut-off");
  }

  /** Ends {@link #cutOff}. */
  public void reconnect() {
    dev.callUnlessClosed("reconnect");
  }

  /**
   * Revokes each lease of a resource, as {@code leasehold revoke} does. Each holder gets its stop
   * notice with its next renewal, within a third of its ttl.
   */
  public void revoke(String resource) {
    dev.call("revoke", resource);
  }

  /**
   * Ends the leases and lock-delays of a resource by force, and returns the lease of a competing
   * client. The store has seen its token, so it refuses the old one. Release the lease to let the
   * application continue.
   *
   * <p>As after a long pause, the old holder finds out only with its next renewal or fenced call.
   * Each waiter gets the lease and then loses it, because the competing client cannot skip it. With
   * the name of a slot, such as {@code pool#2}, it ends and gets only that one.
   */
  public Lease takeOver(String resource) {
    String name = "rival/" + UUID.randomUUID();
    var rival = new Leasehold(config().endpoints(dev.addresses.get(1)).holder(name));
    rivals.add(rival);
    // A claim gets the lowest free slot, so the rival holds the others until it has the right one.
    var others = new ArrayList<Lease>();
    while (true) {
      List<String> reply = dev.call("end-others", resource, name);
      LeaseRequest any = rival.request(reply.get(0)).waitUpTo(Duration.ofMinutes(1));
      int slots = Integer.parseInt(reply.get(1));
      LeaseRequest request = slots == 0 ? any : any.slots(slots);
      var acquired =
          CompletableFuture.supplyAsync(request::acquire, task -> new Thread(task).start());
      while (!acquired.isDone()) {
        dev.call("end-others", resource, name);
        LockSupport.parkNanos(10_000_000);
      }
      Lease lease = acquired.join();
      if (reply.get(2).isEmpty() || reply.get(2).equals(lease.fencedAs())) {
        others.forEach(Lease::release);
        store.fenced(lease).write();
        return lease;
      }
      others.add(lease);
    }
  }

  /** Abandons the leases of its clients, closes them, and ends the servers. */
  @Override
  public void close() {
    if (isClosed.getAndSet(true)) {
      return;
    }
    try (dev;
        store;
        client) {
      reconnect(); // The client would otherwise wait for its timeout.
      abandonLeases(client);
      rivals.forEach(TestCluster::abandonLeases);
      rivals.forEach(Leasehold::close);
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** A closed client would renew them, but the test is over, and so is their work. */
  private static void abandonLeases(Leasehold client) {
    try {
      Method method = Leasehold.class.getDeclaredMethod("abandonAll");
      method.setAccessible(true);
      method.invoke(client);
    } catch (ReflectiveOperationException e) {
      throw new IllegalStateException(e);
    }
  }
}
