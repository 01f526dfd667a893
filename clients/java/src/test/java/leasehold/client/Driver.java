package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.JsonArray;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.time.Duration;
import java.util.Map;
import java.util.Optional;
import java.util.Set;
import java.util.concurrent.CancellationException;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.function.Consumer;
import java.util.function.Function;
import java.util.logging.Handler;
import java.util.logging.Level;
import java.util.logging.LogRecord;
import java.util.logging.Logger;
import leasehold.client.testing.TestCluster;

/** Lets the suite in tests/conformance use the library. The README there describes the protocol. */
final class Driver {
  private static final Logger LOGGER = Logger.getLogger("leasehold.client");

  /** The reasons of an outage that the protocol does not call UNAVAILABLE. */
  private static final Set<String> LIMITS = Set.of("QUEUE_FULL", "TOO_MANY_REQUESTS");

  private final Leasehold client = new Leasehold(config());
  private final Store store = System.getenv("LEASEHOLD_STORE") == null ? null : new Store(config());
  private final Map<Integer, Lease> leases = new ConcurrentHashMap<>();
  private final Map<Integer, LeaseSet> sets = new ConcurrentHashMap<>();
  private final Map<String, FencedStore> handles = new ConcurrentHashMap<>();
  private final Map<Integer, Interrupter> acquires = new ConcurrentHashMap<>();
  private final ExecutorService threads = Executors.newCachedThreadPool();
  private volatile TestCluster kit;

  public static void main(String[] arguments) throws IOException {
    System.setOut(new PrintStream(System.out, true, UTF_8));
    System.setErr(new PrintStream(System.err, true, UTF_8));
    LOGGER.setUseParentHandlers(false);
    LOGGER.addHandler(
        new Handler() {
          @Override
          public void publish(LogRecord line) {
            String level = line.getLevel() == Level.SEVERE ? "ERROR" : line.getLevel().getName();
            System.err.println(level + " " + line.getMessage());
          }

          @Override
          public void flush() {}

          @Override
          public void close() {}
        });
    var driver = new Driver();
    Thread.setDefaultUncaughtExceptionHandler(
        (thread, error) -> {
          error.printStackTrace();
          Runtime.getRuntime().halt(1);
        });
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    for (String line; (line = input.readLine()) != null; ) {
      JsonObject request = JsonParser.parseString(line).getAsJsonObject();
      driver.threads.execute(() -> driver.answer(request));
    }
    System.exit(0);
  }

  private static ClientConfig config() {
    ClientConfig config = ClientConfig.fromEnv();
    String timeout = System.getenv("DRIVER_TIMEOUT");
    return timeout == null ? config : config.timeout(Duration.ofMillis(Long.parseLong(timeout)));
  }

  private void answer(JsonObject request) {
    var response = new JsonObject();
    response.add("id", request.get("id"));
    try {
      handle(new Json(request), response);
    } catch (LeaseholdException | IllegalArgumentException | CancellationException e) {
      describe(e, response);
    }
    System.out.println(response);
  }

  private void handle(Json request, JsonObject response) {
    int id = (int) request.number("id");
    Lease lease = leases.get((int) request.number("of"));
    switch (request.text("op")) {
      case "acquire" -> acquire(id, request, response);
      case "acquire_all" -> {
        var names = request.fields().getAsJsonArray("resources").asList().stream();
        LeaseRequest all = client.request(names.map(name -> name.getAsString()).toList());
        var set = withOptions(all, request).acquireAll();
        response.add("tokens", array(set.leases(), it -> Long.toString(it.token())));
        sets.put(id, set);
      }
      case "release_all" -> sets.remove((int) request.number("of")).release();
      case "get" -> client.get(request.text("resource"));
      case "store" -> response.addProperty("size", useStore(store.fenced(lease), request));
      case "nest" -> {
        Duration ttl = Duration.ofMillis(request.number("ttl"));
        LeaseRequest outer = client.request(request.text("resource")).ttl(ttl);
        outer.run(held -> outer.waitForever().run(inner -> {}));
      }
      case "read" -> {
        Optional<Entry> entry = store.get(request.text("resource"), request.text("key"));
        response.addProperty("value", entry.map(Entry::text).orElse(null));
      }
      case "list" ->
          response.add(
              "resources", array(client.list(request.text("prefix")), ResourceStatus::resource));
      case "should_stop" -> response.addProperty("should_stop", lease.shouldStop());
      case "check" -> {
        lease.check();
        response.addProperty("remaining", lease.remaining().toMillis());
      }
      case "cancel" ->
          Optional.ofNullable(acquires.get((int) request.number("of")))
              .ifPresent(Interrupter::interrupt);
      case "forget" -> leases.remove((int) request.number("of"));
      case "release" -> lease.release();
      case "abandon" -> lease.abandon();
      case "set_note" -> lease.setNote(request.text("note"));
      case "increment" -> {
        FencedStore data = store.fenced(lease);
        long value = data.get("counter").map(entry -> Long.parseLong(entry.text())).orElse(0L) + 1;
        data.put("counter", Long.toString(value));
        response.addProperty("value", value);
      }
      case "write" -> {
        String name = request.text("of") + "/" + request.text("handle");
        FencedStore data = handles.computeIfAbsent(name, it -> store.fenced(lease.grant()));
        byte[] value = request.text("value").getBytes(UTF_8);
        switch (request.text("mutation")) {
          case "put" -> data.put(request.text("key"), value);
          case "append" -> data.append(request.text("key"), value);
          default -> data.delete(request.text("key"));
        }
      }
      case "put_inherited" ->
          store.fenced(Grant.fromEnv()).put(request.text("key"), request.text("value"));
      case "observe" -> threads.execute(() -> observe(id, request.text("resource")));
      case "stats" -> {
        Stats stats = client.stats();
        response.addProperty("held", stats.held());
        response.addProperty("waiting", stats.waiting());
        response.addProperty("grants", stats.grants());
        response.addProperty("losses", stats.losses());
        response.addProperty("failed_renewals", stats.failedRenewals());
        response.addProperty("wait_time", stats.waitTime().toMillis());
        response.addProperty(
            "min_remaining", stats.minRemaining().map(Duration::toMillis).orElse(null));
      }
      case "suspend" -> Clock.suspend(request.number("duration") * Clock.MILLISECOND);
      case "kit" -> useKit(request.text("call"), request.text("resource"), response);
      case "close" -> client.close();
      default -> throw new AssertionError("unknown op in " + request);
    }
  }

  private static int useStore(FencedStore data, Json request) {
    var keys = request.fields().getAsJsonArray("keys").asList();
    String first = keys.get(0).getAsString();
    byte[] value = "x".repeat((int) request.number("size")).getBytes(UTF_8);
    Function<String, Mutation> mutation =
        key ->
            switch (request.text("call")) {
              case "put" -> Mutation.put(key, value);
              case "append" -> Mutation.append(key, value);
              default -> Mutation.delete(key);
            };
    return switch (request.text("call")) {
      case "get" -> data.get(first).map(entry -> entry.value().length).orElse(0);
      case "list" -> data.list(first).size();
      case "once" -> data.once(first, () -> {}) ? 1 : 0;
      default -> {
        data.write(
            keys.stream().map(it -> mutation.apply(it.getAsString())).toArray(Mutation[]::new));
        yield 0;
      }
    };
  }

  private void useKit(String call, String resource, JsonObject response) {
    switch (call) {
      case "start" -> {
        kit = TestCluster.start();
        response.addProperty("endpoints", kit.environment().get("LEASEHOLD_ENDPOINTS"));
        response.addProperty("store", kit.environment().get("LEASEHOLD_STORE"));
      }
      case "cut_off" -> kit.cutOff();
      case "reconnect" -> kit.reconnect();
      case "revoke" -> kit.revoke(resource);
      default -> {
        Lease lease = kit.takeOver(resource);
        response.addProperty("token", Long.toString(lease.token()));
        response.addProperty("fenced_as", lease.fencedAs());
      }
    }
  }

  private void acquire(int id, Json request, JsonObject response) {
    Lease lease;
    acquires.put(id, new Interrupter());
    try {
      lease = withOptions(client.request(request.text("resource")), request).acquire();
    } finally {
      acquires.remove(id).close();
    }
    leases.put(id, lease);
    lease.onNotice(
        () -> event("notice", id, it -> it.addProperty("remaining", lease.remaining().toMillis())));
    lease.onLoss(loss -> event("lost", id, it -> {}));
    response.addProperty("token", Long.toString(lease.token()));
    response.addProperty("fenced_as", lease.fencedAs());
    response.addProperty("slot", lease.slot().isPresent() ? lease.slot().getAsInt() : null);
    response.addProperty("remaining", lease.remaining().toMillis());
  }

  private static LeaseRequest withOptions(LeaseRequest lease, Json request) {
    for (var option : request.fields().entrySet()) {
      var value = option.getValue();
      lease =
          switch (option.getKey()) {
            case "ttl" -> lease.ttl(Duration.ofMillis(value.getAsLong()));
            case "notice" -> lease.notice(Duration.ofMillis(value.getAsLong()));
            case "max_hold" -> lease.maxHold(Duration.ofMillis(value.getAsLong()));
            case "lock_delay" -> lease.lockDelay(Duration.ofMillis(value.getAsLong()));
            case "hold_at_least" -> lease.holdAtLeast(Duration.ofMillis(value.getAsLong()));
            case "shared" -> lease.shared();
            case "slots" -> lease.slots(value.getAsInt());
            case "note" -> lease.note(value.getAsString());
            default -> lease;
          };
    }
    long wait = request.fields().get("wait").getAsLong();
    return wait < 0 ? lease.waitForever() : lease.waitUpTo(Duration.ofMillis(wait));
  }

  private void observe(int id, String resource) {
    try (Observer observer = client.observe(resource)) {
      while (true) {
        try {
          Optional<Holder> holder = observer.next();
          event(
              "leader",
              id,
              it -> {
                it.addProperty(
                    "token", holder.map(leader -> Long.toString(leader.token())).orElse(null));
                it.addProperty("note", holder.map(Holder::note).orElse(null));
              });
        } catch (UnavailableException e) {
          event("unavailable", id, it -> describe(e, it));
        }
      }
    } catch (LeaseholdException e) {
      event("failed", id, it -> describe(e, it));
    }
  }

  private static <T> JsonArray array(Iterable<T> items, Function<T, String> text) {
    var array = new JsonArray();
    items.forEach(item -> array.add(text.apply(item)));
    return array;
  }

  private static void describe(RuntimeException error, JsonObject message) {
    String reason = error instanceof CancellationException ? "CANCELLED" : "BAD_FIELD";
    if (error instanceof LeaseholdException known) {
      reason = known instanceof LeaseLostException ? "LOST" : known.reason();
    }
    if (error instanceof UnavailableException && !LIMITS.contains(reason)) {
      reason = "UNAVAILABLE";
    }
    message.addProperty("error", reason);
    message.addProperty("message", error.getMessage());
  }

  private static void event(String kind, int of, Consumer<JsonObject> fields) {
    var event = new JsonObject();
    event.addProperty("event", kind);
    event.addProperty("of", of);
    fields.accept(event);
    System.out.println(event);
  }
}
