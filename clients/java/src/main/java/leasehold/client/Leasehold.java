package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.IOException;
import java.net.InetAddress;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.Collection;
import java.util.Comparator;
import java.util.List;
import java.util.Optional;
import java.util.concurrent.CancellationException;
import java.util.concurrent.atomic.AtomicLong;
import java.util.concurrent.atomic.AtomicReference;

/**
 * A client that acquires leases from one cluster, and renews them in the background. It is
 * thread-safe. Use one for the whole process: it holds thousands of leases with a few threads.
 *
 * <pre>{@code
 * try (Leasehold client = Leasehold.fromEnv()) {
 *   client.request("jobs/report").waitUpTo(Duration.ofMinutes(10)).run(lease -> save(lease.token()));
 * }
 * }</pre>
 */
public final class Leasehold implements AutoCloseable {
  /** The order of all libraries. {@link String#compareTo} differs for some characters. */
  private static final Comparator<String> BYTE_ORDER =
      Comparator.comparing(name -> name.getBytes(UTF_8), Arrays::compareUnsigned);

  private final ClientContext context;
  private final String holder;
  private final AtomicLong grants = new AtomicLong();
  private final AtomicReference<Duration> waitTime = new AtomicReference<>(Duration.ZERO);

  /**
   * Checks the settings, and reads the files that they name. The client connects at its first use.
   *
   * @throws IllegalArgumentException if a setting is invalid
   */
  public Leasehold(ClientConfig config) {
    context = new ClientContext(config);
    holder = config.holder == null ? defaultHolder() : config.holder;
  }

  /** Creates a client with {@link ClientConfig#fromEnv()}. */
  public static Leasehold fromEnv() {
    return new Leasehold(ClientConfig.fromEnv());
  }

  /** Begins a request for a resource, whose name has 1 to 256 bytes, such as "jobs/report". */
  public LeaseRequest request(String resource) {
    return request(List.of(resource));
  }

  /** Begins a request for {@link LeaseRequest#acquireAll}. A repeated name counts once. */
  public LeaseRequest request(Collection<String> resources) {
    if (resources.isEmpty()) {
      throw Checks.invalid("the number of resources", 0, "at least 1");
    }
    var sorted = resources.stream().map(Checks::resource).distinct().sorted(BYTE_ORDER).toList();
    return new LeaseRequest(sorted, options -> acquire(sorted, options));
  }

  /**
   * Returns the holders of a resource, oldest first, and at most 101. For a slot, such as
   * "orders#7", it returns only that holder. The read is linearizable, and needs the permission
   * {@code inspect}.
   *
   * @throws UnavailableException without a definite response
   * @throws CancellationException if the thread is interrupted
   */
  public List<Holder> get(String resource) {
    Json request = new Json().set("resource", Checks.resource(resource));
    Json state = context.read("Get", request).message("state");
    var leases = state.messages("otherLeases");
    if (state.has("lease")) {
      leases.add(0, state.message("lease"));
    }
    return leases.stream().map(Results::holder).toList();
  }

  /**
   * Returns the resources in use whose names start with the prefix, in byte order. It reads up to
   * 10,000 at a time, so a longer list is not a snapshot. It needs the permission {@code inspect}.
   *
   * @throws UnavailableException without a definite response
   * @throws CancellationException if the thread is interrupted
   */
  public List<ResourceStatus> list(String prefix) {
    Checks.text("the prefix", prefix, 0, 256);
    long timeout = context.cluster.timeout;
    return new Listing(context, () -> new Deadline(timeout), CallRunner.interruptible())
        .read(prefix);
  }

  /**
   * Returns an observer of a resource or of a slot, such as "orders#7". It needs the permission
   * {@code inspect}. Each observer uses a connection and a thread, until it is closed.
   */
  public Observer observe(String resource) {
    return new Observer(context, Checks.resource(resource));
  }

  /** Returns the client's statistics. It sends nothing, and also works after {@link #close}. */
  public Stats stats() {
    long now = Clock.now();
    var held =
        context.own.all().stream()
            .filter(Claim::isInUse)
            .mapToLong(claim -> claim.remaining(now))
            .filter(left -> left > 0)
            .summaryStatistics();
    return new Results.StatsRecord(
        (int) held.getCount(),
        context.acquisitions.size(),
        grants.get(),
        context.losses.get(),
        context.failedRenewals.get(),
        waitTime.get(),
        held.getCount() == 0 ? Optional.empty() : Optional.of(Duration.ofNanos(held.getMin())));
  }

  /**
   * Sends a stop notice to each lease, ends the waiters, and makes new calls fail with the reason
   * {@code CLOSED}. It waits for the cluster's confirmation, but not for your work, so the work
   * itself may call it.
   *
   * <p>It frees no resource whose work may still run. A held lease stays valid until you end it,
   * but its renewals stop at its {@link LeaseRequest#maxHold}, or else after two minutes. The
   * client's threads and connections end with the last lease, and keep no process alive.
   *
   * @throws UnavailableException without a confirmation; the claims then expire after their ttl
   */
  @Override
  public void close() {
    context.close();
  }

  /** Abandons all leases. The test kit calls it through reflection, because it is not API. */
  void abandonAll() {
    context.own.all().forEach(claim -> claim.end(Claim.Ending.ABANDON));
    if (context.stopIfDrained(context.cluster.timeout)) {
      context.cluster.awaitThreads();
    }
  }

  private LeaseSet acquire(List<String> resources, Options options) {
    long began = System.nanoTime();
    var acquisition = new Acquisition(context, holder, options);
    context.acquisitions.add(acquisition);
    try {
      List<Claim> claims = acquisition.acquireAll(resources);
      grants.addAndGet(claims.size());
      var leases = claims.stream().map(claim -> new Lease(context, claim)).toList();
      return new LeaseSet(leases, context);
    } finally {
      waitTime.updateAndGet(total -> total.plusNanos(System.nanoTime() - began));
      context.acquisitions.remove(acquisition);
      acquisition.ended.complete(true);
    }
  }

  private static String defaultHolder() {
    Path linux = Path.of("/proc/sys/kernel/hostname");
    String host;
    try {
      // getLocalHost makes a DNS lookup, which can take seconds.
      host =
          Files.exists(linux) ? Files.readString(linux) : InetAddress.getLocalHost().getHostName();
    } catch (IOException e) {
      host = "unknown"; // The name is only for display.
    }
    host = host.replaceAll("[^!-~]", "");
    return host.substring(0, Math.min(host.length(), 60))
        + "/"
        + ProcessHandle.current().pid()
        + "/java";
  }
}
