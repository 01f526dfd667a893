package leasehold.client.testing;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.lang.reflect.Method;
import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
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
  private static final String BINARY =
      System.getenv().getOrDefault("LEASEHOLD_BINARY", "leasehold");
  private static final String RIVAL = "the-rival";

  /** The servers exit when the script's input closes, even if this process is killed. */
  private static final String SCRIPT =
      "echo \"$LEASEHOLD_ENDPOINTS $LEASEHOLD_STORE\"; read -r _ || true";

  private final Process servers;
  private final Relay relay;
  private final String node;
  private final String storeAddress;
  private final Leasehold client;
  private final Leasehold rival;
  private final Store store;

  private TestCluster(Path log) throws IOException {
    var dev = new ProcessBuilder(BINARY, "dev", "--nodes", "1", "--", "/bin/sh", "-c", SCRIPT);
    servers = withoutSettings(dev).redirectError(log.toFile()).start();
    String addresses = servers.inputReader(UTF_8).readLine();
    if (addresses == null) {
      throw new IOException("`leasehold dev` has failed: " + Files.readString(log));
    }
    node = addresses.split(" ")[0];
    storeAddress = addresses.split(" ")[1];
    relay = new Relay(node);
    client = new Leasehold(config());
    rival = new Leasehold(config().endpoints(node).holder(RIVAL));
    store = new Store(config());
  }

  /** Runs {@code leasehold dev --nodes 1} until {@link #close}. That takes about a second. */
  public static TestCluster start() {
    try {
      Path log = Files.createTempFile("leasehold-dev", ".log");
      try {
        return new TestCluster(log);
      } finally {
        Files.delete(log);
      }
    } catch (IOException e) {
      String advice = "; install leasehold in the PATH, or set LEASEHOLD_BINARY to its path";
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
    return Map.of("LEASEHOLD_ENDPOINTS", relay.address(), "LEASEHOLD_STORE", storeAddress);
  }

  /**
   * Returns a child process for this cluster, ready to start. It has {@link #environment}, and
   * inherits no {@code LEASEHOLD_*} variable, such as the CA of another cluster.
   */
  public ProcessBuilder command(String... programAndArguments) {
    ProcessBuilder command = withoutSettings(new ProcessBuilder(programAndArguments));
    command.environment().putAll(environment());
    return command;
  }

  /**
   * Disconnects the application's clients from the node until {@link #reconnect}. Their leases get
   * a stop notice and expire, so give them a short ttl. The store stays reachable.
   */
  public void cutOff() {
    try {
      relay.switchOff();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** Ends {@link #cutOff}. */
  public void reconnect() {
    relay.switchOn();
  }

  /**
   * Revokes each lease of a resource, as {@code leasehold revoke} does. Each holder gets its stop
   * notice with its next renewal, within a third of its ttl.
   */
  public void revoke(String resource) {
    for (String token : tokens(read(resource), "other_leases")) {
      run(resource, "revoke", "--token", token, "--reason", "a test", "--no-wait");
    }
  }

  /**
   * Ends the leases and lock-delays of a resource by force, and returns the lease of a competing
   * client. The store has seen its token, so it refuses the old one. Release the lease to let the
   * application continue.
   *
   * <p>As after a long pause, the old holder finds out only with its next renewal or fenced call.
   * Each waiter gets the lease and then loses it, because the competing client cannot skip it.
   */
  public Lease takeOver(String resource) {
    LeaseRequest request = rival.request(resource).waitUpTo(Duration.ofMinutes(1));
    JsonObject state = read(resource);
    if (state.get("slots") != null && !state.get("slots").toString().matches("0|null")) {
      request = request.slots(state.get("slots").getAsInt());
      forceRelease(resource, state); // The rival could get a free slot without a wait.
    }
    var acquired =
        CompletableFuture.supplyAsync(request::acquire, task -> new Thread(task).start());
    while (!acquired.isDone()) {
      // The rival queues first, so that the old holder cannot acquire the resource again.
      state = read(resource);
      if (String.valueOf(state.get("queue")).contains(RIVAL)) {
        forceRelease(resource, state);
      }
      LockSupport.parkNanos(10_000_000);
    }
    store.fenced(acquired.join()).write();
    return acquired.join();
  }

  /** Abandons the leases of its clients, closes them, and ends the servers. */
  @Override
  public void close() {
    reconnect(); // The client would otherwise wait for its timeout.
    try (store;
        var input = servers.getOutputStream();
        rival;
        client) {
      abandonLeases(client);
      abandonLeases(rival);
      input.flush();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
    awaitExit(servers);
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

  private void forceRelease(String resource, JsonObject state) {
    for (String token : tokens(state, "other_leases", "lock_delays")) {
      run(resource, "force-release", "--token", token, "--work-stopped", "--reason", "a test");
    }
  }

  /** Returns the tokens of the oldest lease, and of the claims in these lists. */
  private static List<String> tokens(JsonObject state, String... lists) {
    var claims = new ArrayList<>(List.of(state));
    for (String list : lists) {
      if (state.has(list)) {
        state.getAsJsonArray(list).forEach(claim -> claims.add(claim.getAsJsonObject()));
      }
    }
    return claims.stream()
        .filter(claim -> claim.has("token") && !claim.get("token").isJsonNull())
        .map(claim -> claim.get("token").getAsString())
        .distinct()
        .toList();
  }

  private JsonObject read(String resource) {
    return JsonParser.parseString(run(resource, "get")).getAsJsonObject();
  }

  /** Returns the JSON output of the CLI. A lease that has ended meanwhile is no error. */
  private String run(String resource, String... arguments) {
    // The name goes through a pipe, because Java encodes arguments in the locale's encoding.
    var command = new ProcessBuilder("/bin/sh", "-c", "exec \"$0\" \"$@\" -- \"$(cat)\"", BINARY);
    command.command().addAll(List.of("--output", "json", "--endpoints", node));
    command.command().addAll(List.of(arguments));
    try {
      Process process = withoutSettings(command).start();
      try (var input = process.getOutputStream()) {
        input.write(resource.getBytes(UTF_8));
      }
      var output = new String(process.getInputStream().readAllBytes(), UTF_8);
      var errors = new String(process.getErrorStream().readAllBytes(), UTF_8);
      int status = awaitExit(process);
      if (status != 0 && status != 76) {
        throw new IOException("leasehold " + arguments[0] + " has failed: " + output + errors);
      }
      return output;
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  /** Works on an interrupted thread. Not onExit, because that needs the common pool. */
  private static int awaitExit(Process process) {
    while (process.isAlive()) {
      LockSupport.parkNanos(1_000_000);
    }
    return process.exitValue();
  }

  private static ProcessBuilder withoutSettings(ProcessBuilder command) {
    command.environment().keySet().removeIf(name -> name.startsWith("LEASEHOLD_"));
    return command;
  }
}
