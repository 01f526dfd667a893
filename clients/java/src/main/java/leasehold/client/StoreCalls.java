package leasehold.client;

import java.util.ArrayList;
import java.util.Base64;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;
import java.util.Optional;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import java.util.function.IntPredicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;
import leasehold.client.Identity.Purpose;

/** Calls the stores. {@code scope} builds the fields with the resource and the token. */
final class StoreCalls {
  /**
   * The end of a call.
   *
   * @param unsettled the number of attempts that have had an effect, or may still have one
   */
  record Result(Outcome outcome, int unsettled) {}

  final long timeout;

  /** The queues for writes without a sequence number. A queue exists only while it has writes. */
  final Map<String, UnnumberedWriter.Queue> queues = new ConcurrentHashMap<>();

  private final String clusterId;
  private Cluster stores;
  private boolean isClosed;
  private int callsUnderLeases;

  StoreCalls(ClientConfig config) {
    stores = Cluster.of(Service.STORES, config);
    timeout = config.timeout;
    clusterId = config.clusterId;
  }

  /** Returns the fields of a request without a token. */
  Json scope(String resource) {
    return new Json().set("resource", resource).set("clusterId", clusterId);
  }

  /** Returns the fields of a fenced request. */
  Json scope(Grant grant) {
    return scope(grant.fencedAs())
        .set("token", grant.token())
        .set("clusterId", grant.clusterId.isEmpty() ? clusterId : grant.clusterId)
        .set("proof", Base64.getEncoder().encodeToString(HexFormat.of().parseHex(grant.proof)));
  }

  /** Returns whether the configured cluster id allows this grant. */
  boolean accepts(Grant grant) {
    return clusterId.isEmpty() || grant.clusterId.isEmpty() || clusterId.equals(grant.clusterId);
  }

  Optional<Entry> get(Supplier<Json> scope, String key, Deadline deadline, CallRunner runner) {
    Checks.key(key);
    Json response = read("Get", () -> scope.get().set("key", key), deadline, runner);
    return response.has("entry")
        ? Optional.of(Results.entry(response.message("entry")))
        : Optional.empty();
  }

  /** The deadline is for the first page. Each further page has its own. */
  List<Entry> list(Supplier<Json> scope, String prefix, Deadline deadline, CallRunner runner) {
    Checks.text("the prefix", prefix, 0, 1_024);
    var entries = new ArrayList<Entry>();
    String next = "";
    do {
      String token = next;
      Supplier<Json> request =
          () ->
              scope
                  .get()
                  .set("prefix", prefix)
                  .set("pageSize", Listing.PAGE_SIZE)
                  .set("pageToken", token);
      Json page = read("List", request, token.isEmpty() ? deadline : new Deadline(timeout), runner);
      page.messages("entries").forEach(entry -> entries.add(Results.entry(entry)));
      next = page.text("nextPageToken");
    } while (!next.isEmpty());
    return List.copyOf(entries);
  }

  /** {@code mayRetry} gets the number of attempts that may have had an effect. */
  Result write(Supplier<Json> request, Deadline deadline, IntPredicate mayRetry) {
    return send(requestFor("Write", request), deadline, CallRunner.uninterruptible(), mayRetry);
  }

  /**
   * Returns the deadline of a write that has waited for earlier ones. That wait counts only if a
   * fault has ended one of them, so that a long queue is no error. The arguments are nanoTimes.
   */
  Deadline deadlineAfterTurn(long calledAt, long failedAt) {
    var deadline =
        new Deadline(timeout - (failedAt - calledAt > 0 ? System.nanoTime() - calledAt : 0));
    if (!allowsWrite(deadline)) {
      String message = "the write was not sent, because an earlier one got no definite answer";
      throw Failure.unreachable(message).toException();
    }
    return deadline;
  }

  /** No write is sent in the last tenth, because a timeout would make its outcome unknown. */
  boolean allowsWrite(Deadline deadline) {
    return deadline.left() > timeout / 10;
  }

  synchronized void checkOpen() {
    if (isClosed) {
      throw Failure.CLOSED.toException();
    }
  }

  /**
   * Runs calls under a lease. They work after {@link #close}, because a framework may close the
   * store while the work still saves its state. No thread or connection outlives them then.
   */
  <T> T underLease(Supplier<T> calls) {
    synchronized (this) {
      if (callsUnderLeases++ == 0 && isClosed) {
        stores = stores.reopen();
      }
    }
    try {
      return calls.get();
    } finally {
      update(-1, false);
    }
  }

  void close() {
    update(0, true);
  }

  private void update(int calls, boolean closes) {
    Cluster unused;
    synchronized (this) {
      callsUnderLeases += calls;
      isClosed |= closes;
      unused = isClosed && callsUnderLeases == 0 ? stores : null;
    }
    if (unused != null) {
      unused.close();
      unused.awaitThreads();
    }
  }

  private synchronized Cluster stores() {
    return stores;
  }

  private Json read(String method, Supplier<Json> request, Deadline deadline, CallRunner runner) {
    return send(requestFor(method, request), deadline, runner, unsettled -> true)
        .outcome()
        .orThrow()
        .response();
  }

  private static Function<String, Request> requestFor(String method, Supplier<Json> message) {
    return id -> Service.STORES.request(method, id, message);
  }

  /**
   * Sends the request for the id of the stores' database. After a restore, the call goes on with
   * the new database. Its floor refuses the old tokens.
   */
  Result send(
      Function<String, Request> request,
      Deadline deadline,
      CallRunner runner,
      IntPredicate mayRetry) {
    Cluster cluster = stores();
    int unsettled = 0;
    try {
      while (true) {
        int earlier = unsettled;
        String id = cluster.awaitId(Purpose.READ, deadline, runner);
        Call call = new Call(cluster, id, request.apply(id), deadline);
        Outcome outcome = runner.await(call.retryingIf(open -> mayRetry.test(earlier + open)));
        unsettled += call.unsettled();
        if (outcome.failure() == null || !outcome.failure().isConflict()) {
          return new Result(outcome, unsettled);
        } else if (!mayRetry.test(unsettled)) {
          throw Failure.unreachable(outcome.failure().message()).toException();
        }
        cluster.pauseAfterConflict(outcome.failure().message(), deadline, runner);
      }
    } catch (LeaseholdException e) {
      boolean isFault = e instanceof UnavailableException;
      String reason = isFault && unsettled > 0 ? "OUTCOME_UNKNOWN" : e.reason();
      Kind kind = isFault ? Kind.FAULT : Kind.REFUSAL;
      var failure = new Failure(kind, reason, e.getMessage(), e.metadata(), unsettled > 0, 0);
      return new Result(new Outcome(null, failure), unsettled);
    }
  }
}
