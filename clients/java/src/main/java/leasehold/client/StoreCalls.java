package leasehold.client;

import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicReference;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Attempt;
import leasehold.client.Transport.Lane;

/** Calls the stores. {@code scope} builds the fields with the resource and the token. */
final class StoreCalls {
  private static final String SERVICE = "/leasehold.store.v1.StoreService/";

  /**
   * The end of a call.
   *
   * @param unsettled the number of attempts that have had an effect, or may still have one
   * @param timeLeft the unused part of the timeout, in nanoseconds
   */
  record Result(Outcome outcome, int unsettled, long timeLeft) {}

  final Cluster stores;

  /** The queues for writes without a sequence number. A queue exists only while it has writes. */
  final Map<String, UnnumberedWriter.Queue> queues = new ConcurrentHashMap<>();

  /** All stores must share this database, because each database has its own high-water marks. */
  private final AtomicReference<String> databaseId = new AtomicReference<>();

  StoreCalls(ClientConfig config) {
    stores = new Cluster(config, config.stores, "LEASEHOLD_STORE");
  }

  Optional<Entry> get(Supplier<Json> scope, String key) {
    Checks.key(key);
    Json response = read("Get", () -> scope.get().set("key", key));
    return response.has("entry")
        ? Optional.of(Results.entry(response.message("entry")))
        : Optional.empty();
  }

  List<Entry> list(Supplier<Json> scope, String prefix) {
    Checks.text("the prefix", prefix, 0, 1_024);
    var entries = new ArrayList<Entry>();
    String next = "";
    do {
      String token = next;
      Json page =
          read(
              "List",
              () ->
                  scope.get().set("prefix", prefix).set("pageSize", 1_000).set("pageToken", token));
      page.messages("entries").forEach(entry -> entries.add(Results.entry(entry)));
      next = page.text("nextPageToken");
    } while (!next.isEmpty());
    return List.copyOf(entries);
  }

  /** {@code mayRetry} gets the number of attempts that may have had an effect. */
  Result send(String method, Supplier<Json> request, long timeout, IntPredicate mayRetry) {
    for (boolean isFirst = true; ; isFirst = false) {
      String id = databaseId();
      Supplier<Json> withId = () -> request.get().set("databaseId", id);
      var call = new Call(stores, SERVICE + method, withId, timeout);
      Outcome outcome = call.retryingIf(mayRetry).start().outcome.join();
      Failure failure = outcome.failure();
      // If all stores have a new database, it was restored, and its floor refuses the old tokens.
      boolean isRestored =
          failure != null && failure.kind() == Kind.REJECTION && failure.is("WRONG_DATABASE");
      if (isRestored) {
        databaseId.compareAndSet(id, null);
      }
      if (!isRestored || !isFirst || call.unsettled() > 0) {
        return new Result(outcome, call.unsettled(), call.timeLeft());
      }
    }
  }

  private Json read(String method, Supplier<Json> request) {
    return send(method, request, stores.timeout, unsettled -> true).outcome().orThrow().response();
  }

  /** At first, it compares the databases of all stores that respond. */
  private String databaseId() {
    String known = databaseId.get();
    if (known != null) {
      return known;
    }
    Json request = new Json().set("onlyDatabaseId", true);
    Call status = new Call(stores, SERVICE + "Status", () -> request, stores.timeout);
    Outcome first = status.run();
    String found = idIn(first);
    var others =
        stores.endpoints.stream()
            .filter(store -> store != first.endpoint())
            .map(
                store ->
                    stores.transport.post(
                        store, Lane.CALL, SERVICE + "Status", () -> request, Clock.SECOND))
            .toList();
    for (Attempt attempt : others) {
      Outcome other = attempt.outcome.join();
      if (other.failure() == null && !idIn(other).equals(found)) {
        String message =
            "%s and %s have different databases, which do not fence each other; list only stores of"
                + " one database";
        throw new LeaseholdException(
            "WRONG_DATABASE", message.formatted(first.endpoint(), other.endpoint()), Map.of());
      }
    }
    return databaseId.updateAndGet(earlier -> earlier == null ? found : earlier);
  }

  private static String idIn(Outcome status) {
    return Long.toUnsignedString(status.response().number("databaseId"));
  }
}
