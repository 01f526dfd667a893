package leasehold.client;

import static java.lang.Math.min;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Function;
import leasehold.client.Identity.Purpose;
import leasehold.client.Survey.Status;

/** The nodes or the stores that a client tries in turn. Any node serves each request. */
final class Cluster {
  private static final long WARNING_INTERVAL = 60 * Clock.SECOND;

  // The intervals between surveys: without faults, after a fault, and while a call waits for one.
  private static final long SURVEY_INTERVAL = 60 * Clock.SECOND;
  private static final long SURVEY_INTERVAL_AFTER_FAULT = Clock.SECOND;
  private static final long SURVEY_INTERVAL_MIN = 250 * Clock.MILLISECOND;

  private static final long DECISION_INTERVAL = 50 * Clock.MILLISECOND;

  final Service service;
  final Transport transport;
  final Threads threads;
  final Identity identity;

  /** The limit for a request with all its retries. */
  final long timeout;

  /** The calls that have started, and have no outcome yet. */
  final Set<Call> calls = ConcurrentHashMap.newKeySet();

  /** The endpoint for the first attempt of a call. It may be null or outdated. */
  volatile Endpoint preferred;

  /** The duration of the last ordinary call. */
  volatile long roundTrip;

  private final List<Address> addresses;
  private final Survey survey;

  /** Whether there is nothing to look up, and no leader to find. */
  private final boolean isSingleIp;

  private volatile long surveyInterval = SURVEY_INTERVAL;
  private volatile CompletableFuture<Void> nextResult = new CompletableFuture<>();
  private volatile boolean isClosed;
  private Status leader;

  /** The node id in the last leader hint. */
  private volatile String hintedId = "";

  private long warnedAt = System.nanoTime() - WARNING_INTERVAL;

  static Cluster of(Service service, ClientConfig config) {
    var credentials = new Credentials(config);
    List<String> texts = service == Service.NODES ? config.endpoints : config.stores;
    var addresses = Address.parseAll(service.variable, texts, credentials.usesTls());
    String id = service == Service.NODES ? config.clusterId : "";
    return new Cluster(service, addresses, credentials, id, config.timeout);
  }

  private Cluster(
      Service service, List<Address> addresses, Credentials credentials, String id, long timeout) {
    this.service = service;
    this.addresses = addresses;
    this.timeout = timeout;
    transport = new Transport(credentials, this::followLeader);
    threads = transport.threads;
    identity = new Identity(service, id, timeout);
    survey = new Survey(service, addresses, transport, timeout, this::onSurveyResult);
    isSingleIp = addresses.size() == 1 && !addresses.get(0).isName();
  }

  /** Returns an open copy of these stores. It keeps their addresses and their id. */
  Cluster reopen() {
    var copy = new Cluster(service, addresses, transport.credentials, "", timeout);
    copy.survey.inherit(survey);
    copy.identity.inherit(identity);
    int at = preferred == null ? -1 : endpoints().indexOf(preferred);
    copy.preferred = at < 0 ? null : copy.endpoints().get(at);
    copy.surveyInterval = surveyInterval;
    return copy;
  }

  List<Endpoint> endpoints() {
    return survey.endpoints();
  }

  /**
   * Returns the endpoint for a retry, or for a first attempt if {@code previous} is null. The
   * caller has an id from {@link #awaitId}.
   */
  Endpoint after(Endpoint previous) {
    boolean isRoutine = surveyInterval == SURVEY_INTERVAL;
    if (!(isRoutine && isSingleIp) && survey.startAfter(surveyInterval)) {
      surveyInterval = SURVEY_INTERVAL;
    }
    List<Endpoint> ring = endpoints();
    Endpoint wanted = previous == null ? preferred : previous;
    int at = wanted == null ? -1 : ring.indexOf(wanted);
    return ring.get(at < 0 ? 0 : previous == null ? at : (at + 1) % ring.size());
  }

  /** Learns from an attempt that expected this id, and had no definite response. */
  void recordFault(Endpoint endpoint, String id, Failure fault) {
    endpoint.failedAt = System.nanoTime();
    if (fault.kind() == Failure.Kind.SILENCE) {
      transport.connections.discard(endpoint);
    }
    if (fault.isConflict() && id.equals(identity.id()) && survey.recordRefusal(endpoint, id)) {
      identity.update(survey);
      survey.startAfter(0);
    } else if (fault.isConflict() || !isSingleIp) {
      surveyInterval = SURVEY_INTERVAL_AFTER_FAULT;
    }
  }

  /** Waits until the endpoints allow a call, and returns the id that it must expect. */
  String awaitId(Purpose purpose, Deadline deadline, CallRunner runner) {
    for (long began = System.nanoTime(); ; ) {
      CompletableFuture<Void> result = nextResult;
      if (isClosed || runner.isAborted()) {
        throw Failure.CLOSED.toException();
      } else if (identity.decide(purpose, false) == null) {
        return identity.id();
      }
      long waited = System.nanoTime() - began;
      survey.startAfter(waited < timeout ? SURVEY_INTERVAL_MIN : SURVEY_INTERVAL_AFTER_FAULT);
      boolean isSettled = !survey.isRunning() || waited > min(timeout / 2, Clock.SECOND);
      identity.update(survey);
      Failure failure = identity.decide(purpose, isSettled);
      if (failure == null) {
        return identity.id();
      } else if (!failure.isFault() || deadline.isOver()) {
        throw failure.toException();
      } else if (waited > timeout) {
        warn(failure);
      }
      long interval = waited < timeout ? DECISION_INTERVAL : SURVEY_INTERVAL_MIN;
      runner.await(result, min(interval, deadline.left()));
    }
  }

  /** Runs the call for an id. It runs another if the servers have a new id, as after a restore. */
  Outcome run(
      Purpose purpose, Deadline deadline, CallRunner runner, Function<String, Call> callForId) {
    while (true) {
      Outcome outcome = runner.await(callForId.apply(awaitId(purpose, deadline, runner)));
      if (outcome.failure() == null || !outcome.failure().isConflict()) {
        return outcome;
      }
      pauseAfterConflict(outcome.failure().message(), deadline, runner);
    }
  }

  /** Limits the retries if a load balancer has servers of two clusters. */
  void pauseAfterConflict(String message, Deadline deadline, CallRunner runner) {
    runner.sleep(min(DECISION_INTERVAL, deadline.left()));
    if (deadline.isOver()) {
      throw Failure.unreachable(message).toException();
    }
  }

  /** Logs an outage at most once a minute, because a waiter may never report it. */
  synchronized void warn(Failure outage) {
    if (System.nanoTime() - warnedAt >= WARNING_INTERVAL) {
      warnedAt = System.nanoTime();
      Log.write(Level.WARNING, "the cluster is unavailable; retrying: " + outage.message());
    }
  }

  /** Ends all calls and connections, and lets the threads end. */
  void close() {
    isClosed = true;
    calls.forEach(Call::abort);
    transport.close();
  }

  /** Waits briefly until no thread of this client or of the log is left, after {@link #close}. */
  void awaitThreads() {
    threads.awaitEnd();
    Log.flush(Clock.SECOND);
  }

  private void onSurveyResult() {
    identity.update(survey);
    CompletableFuture<Void> result;
    synchronized (this) {
      choosePreferred();
      result = nextResult;
      nextResult = new CompletableFuture<>();
    }
    result.complete(null);
  }

  /**
   * Follows a leader hint, unless that node has failed since it last answered a survey. Otherwise
   * each call would return to a leader that is silent only for this client.
   */
  private void followLeader(String nodeId) {
    if (isSingleIp) {
      return;
    }
    boolean isNews = !nodeId.equals(hintedId);
    hintedId = nodeId;
    for (Status status : survey.statuses()) {
      if (status.nodeId().equals(nodeId)
          && status.id().equals(identity.id())
          && status.at() - status.endpoint().failedAt > 0) {
        preferred = status.endpoint();
        return;
      }
    }
    if (isNews) {
      survey.startAfter(0); // The new leader may have been down at the last survey.
    }
  }

  /** Calls prefer the leader, because a forwarded call takes a quarter longer. */
  private void choosePreferred() {
    String id = identity.id();
    for (Status status : survey.statuses()) {
      boolean isOwn = status.failure() == null && (id.isEmpty() || status.id().equals(id));
      // A status counts only once, because calls may have failed at the leader since.
      boolean isNewLeader = status.isLeader() && (leader == null || status.at() - leader.at() > 0);
      if (isOwn && (preferred == null || isNewLeader)) {
        preferred = status.endpoint();
        leader = isNewLeader ? status : leader;
      }
    }
  }
}
