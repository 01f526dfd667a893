package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.io.IOException;
import java.security.cert.CertificateException;
import java.util.ArrayList;
import java.util.List;
import java.util.Set;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.function.Consumer;
import java.util.function.Predicate;
import leasehold.client.Failure.Kind;

/** Sends single attempts over HTTP/JSON. Each request blocks one of the client's threads. */
final class Transport {
  private static final int BODY_MAX = 64 << 20;

  private static final String CERTIFICATE_HINT =
      "; check that the servers trust the certificate in LEASEHOLD_CERT, and that it is not"
          + " expired";

  /** A class of traffic. */
  enum Lane {
    /** Each endpoint has a limit. Acquires and Cancels may join a batch. */
    CALL,
    /** The first attempt of a poll. It may join a batch, and is otherwise a NEW_WAIT. */
    FIRST_WAIT,
    /** A poll that may need a new connection. These are paced. */
    NEW_WAIT,
    /** Renewals, surveys, watches and later polls never wait for other requests. */
    IMMEDIATE
  }

  final Credentials credentials;
  final Threads threads = new Threads();
  final Connections connections = new Connections(threads);
  final Batcher batcher = new Batcher(this);

  private final Consumer<String> onLeaderHint;
  private final Set<Attempt> open = ConcurrentHashMap.newKeySet();
  private volatile boolean isClosed;

  /** {@code onLeaderHint} gets the node id that a follower reports as its leader. */
  Transport(Credentials credentials, Consumer<String> onLeaderHint) {
    this.credentials = credentials;
    this.onLeaderHint = onLeaderHint;
  }

  /** Starts a unary call. The server's timeout is {@code limit}, and ours is 1 s longer. */
  Attempt post(Endpoint endpoint, Lane lane, Request request, long limit) {
    Attempt attempt = register(endpoint);
    Runnable task = () -> perform(attempt, request, limit, null);
    if (lane == Lane.IMMEDIATE || attempt.outcome.isDone()) {
      start(attempt, task);
    } else if (lane == Lane.NEW_WAIT) {
      poll(attempt, request, limit, false);
    } else if (lane == Lane.FIRST_WAIT) {
      startTimer(attempt, limit); // The timeout of its batch can be much longer.
      batcher.add(new Batcher.Item(attempt, request, limit, true));
    } else if (Batcher.accepts(request)) {
      batcher.add(new Batcher.Item(attempt, request, limit, false));
    } else {
      endpoint.calls.submit(
          attempt.outcome,
          () -> {
            start(attempt, task);
            return attempt.outcome;
          });
    }
    return attempt;
  }

  /** Starts a stream without a timeout. The receiver must not block, and returns false to stop. */
  Attempt stream(Endpoint endpoint, Request request, Predicate<Json> receiver) {
    Attempt attempt = register(endpoint);
    var envelopes =
        new Envelopes(
            message -> {
              if (!attempt.outcome.isDone() && !receiver.test(message)) {
                attempt.abort();
              }
            });
    start(attempt, () -> perform(attempt, request, 0, envelopes));
    return attempt;
  }

  /** Ends all attempts and connections, and lets the threads end. */
  void close() {
    isClosed = true;
    open.forEach(Attempt::abort);
    connections.close();
    threads.shutDown();
  }

  /**
   * Starts a poll that may need a new connection. With {@code mayBlock}, it may use this thread.
   */
  void poll(Attempt attempt, Request request, long limit, boolean mayBlock) {
    attempt.setTimer(null);
    // A poll that waits has no response, so its permit lasts as long as a slow handshake.
    long handshake = credentials.usesTls() ? Clock.SECOND : Clock.SECOND / 20;
    var turn = new CompletableFuture<Void>();
    attempt.endpoint.newWaits.submit(
        attempt.outcome,
        () -> {
          turn.complete(null);
          return threads.within(handshake, attempt.outcome);
        });
    Runnable task = () -> perform(attempt, request, limit, null);
    if (mayBlock && turn.isDone()) {
      task.run();
    } else {
      turn.thenRun(() -> start(attempt, task));
    }
  }

  /** Completes an attempt on this thread. {@code stream} is null for a unary call. */
  void perform(Attempt attempt, Request request, long limit, Envelopes stream) {
    attempt.leaveQueue();
    try {
      if (!attempt.outcome.isDone()) {
        attempt.complete(request.review().apply(send(attempt, request, limit, stream)));
      }
    } catch (RuntimeException | Error e) {
      attempt.fail(Failure.unknown(Kind.FAULT, attempt.endpoint + ": " + e));
    }
  }

  /** Sends a request, and sends it again if the server refuses a token that was since rotated. */
  Outcome send(Attempt attempt, Request request, long limit, Envelopes stream) {
    credentials.reloadSoon(threads);
    String bearer = credentials.bearer();
    Outcome outcome = exchange(attempt, request, bearer, limit, stream);
    if (outcome.failure() != null && outcome.failure().is("NOT_AUTHENTICATED")) {
      credentials.reload();
      if (!credentials.bearer().equals(bearer)) {
        return send(attempt, request, limit, stream);
      }
    }
    return outcome;
  }

  /** Returns a new attempt, which {@link #close} ends. */
  private Attempt register(Endpoint endpoint) {
    var attempt = new Attempt(endpoint);
    open.add(attempt);
    attempt.outcome.thenRun(() -> open.remove(attempt));
    if (isClosed) {
      attempt.abort();
    }
    return attempt;
  }

  private void start(Attempt attempt, Runnable task) {
    if (!attempt.outcome.isDone() && !threads.tryStart(task)) {
      attempt.fail(Failure.noThread(attempt.endpoint));
    }
  }

  private Outcome exchange(
      Attempt attempt, Request request, String bearer, long limit, Envelopes stream) {
    Endpoint endpoint = attempt.endpoint;
    Connection connection = null;
    boolean hasConnected = false;
    boolean isSent = false;
    try {
      connection = connections.take(endpoint, credentials.tls());
      attempt.attach(connection);
      hasConnected = connection.isConnected();
      if (!hasConnected) {
        startTimer(attempt, limit);
        connection.connect();
        hasConnected = true;
        connection.open();
      }
      startTimer(attempt, limit);
      byte[] message = request.body();
      long sent = Clock.now();
      isSent = true;
      int status =
          connection.post(
              request.path(),
              headers(request, bearer, limit, stream != null),
              stream == null ? message : Envelopes.wrap(message));
      connections.recordResponse(connection);
      if (!connection.leaderId.isEmpty()) {
        onLeaderHint.accept(connection.leaderId);
      }
      boolean isStreaming = stream != null && status == 200;
      var body = new ByteArrayOutputStream();
      connection.readBody(isStreaming ? stream::add : piece -> collect(piece, body));
      if (attempt.detach()) {
        connections.put(connection);
      }
      if (status == 200 && request.protobuf() != null) {
        return new Outcome(endpoint, sent, null, body.toByteArray(), null);
      }
      return decode(endpoint, sent, status, isStreaming ? "{}" : body.toString(UTF_8));
    } catch (IOException e) {
      if (attempt.outcome.isDone()) {
        return attempt.outcome.join();
      } else if (!hasConnected) {
        String message = "cannot connect to " + endpoint + ": " + e.getMessage();
        return new Outcome(endpoint, Failure.unreachable(message));
      }
      Failure failure = broken(endpoint, e, isSent);
      connections.recordBreak(connection, failure);
      return new Outcome(endpoint, failure);
    }
  }

  /** It restarts after the handshake, because the server's timeout starts with the request. */
  private void startTimer(Attempt attempt, long limit) {
    long timeout = limit + Clock.SECOND;
    if (limit > 0) {
      attempt.setTimer(
          threads.after(timeout, () -> attempt.fail(Failure.silence(attempt.endpoint, timeout))));
    }
  }

  private static List<String> headers(
      Request request, String bearer, long limit, boolean isStream) {
    String type = isStream ? "connect+json" : request.protobuf() == null ? "json" : "proto";
    var headers = new ArrayList<String>();
    headers.add("Content-Type: application/" + type);
    if (!isStream) {
      headers.add("Connect-Timeout-Ms: " + Math.max(limit / Clock.MILLISECOND, 1));
    }
    if (!bearer.isEmpty()) {
      headers.add("Authorization: Bearer " + bearer);
    }
    if (!request.clusterId().isEmpty()) {
      headers.add("Leasehold-Cluster-Id: " + request.clusterId());
    }
    return headers;
  }

  private static void collect(byte[] piece, ByteArrayOutputStream body) {
    if (body.size() > BODY_MAX) {
      throw new IllegalStateException("the response is longer than 64 MiB");
    }
    body.writeBytes(piece);
  }

  private static Outcome decode(Endpoint endpoint, long sent, int status, String text) {
    try {
      Json body = Json.parse(text);
      if (status == 200) {
        return new Outcome(endpoint, sent, body, null, null);
      } else if (body.has("code")) {
        return new Outcome(endpoint, Failure.decode(body, endpoint));
      }
    } catch (RuntimeException notOurJson) {
      // The message below says more than the parser's.
    }
    String message = endpoint + " responded with status " + status + ", but not as Leasehold does";
    return new Outcome(endpoint, Failure.unknown(Kind.FAULT, message));
  }

  private Failure broken(Endpoint endpoint, IOException e, boolean isSent) {
    String message = endpoint + ": " + (e.getMessage() == null ? e : e.getMessage());
    if (isCausedBy(e, CertificateException.class)) {
      // At first this is a wrong setting. Later it is an outage, for example during a rotation.
      return Failure.notApplied(
          connections.hasResponded() ? Kind.FAULT : Kind.REJECTION,
          "BAD_CERTIFICATE",
          message + "; check that LEASEHOLD_CA has issued the server's certificate for this host");
    }
    if (message.matches("(?s).*fatal alert: .*(certificate|unknown_ca).*")) {
      return Failure.notApplied(Kind.FAULT, "BAD_CERTIFICATE", message + CERTIFICATE_HINT);
    }
    // A server's TLS alert is lost if the client sees the closed connection first.
    if (!credentials.usesTls()) {
      message += connections.hasResponded() ? "" : "; if the server uses TLS, set LEASEHOLD_CA";
    } else if (!connections.hasResponded()) {
      message += CERTIFICATE_HINT + "; if the server does not use TLS, unset LEASEHOLD_CA";
    }
    return isSent ? Failure.unknown(Kind.FAULT, message) : Failure.unreachable(message);
  }

  private static boolean isCausedBy(Throwable error, Class<? extends Throwable> type) {
    return error != null && (type.isInstance(error) || isCausedBy(error.getCause(), type));
  }
}
