package leasehold.client;

import java.io.IOException;
import java.net.ConnectException;
import java.net.http.HttpConnectTimeoutException;
import java.net.http.HttpRequest;
import java.net.http.HttpRequest.BodyPublishers;
import java.net.http.HttpResponse;
import java.net.http.HttpResponse.BodyHandler;
import java.net.http.HttpResponse.BodyHandlers;
import java.net.http.HttpResponse.BodySubscribers;
import java.nio.channels.UnresolvedAddressException;
import java.nio.charset.StandardCharsets;
import java.security.cert.CertificateException;
import java.util.Set;
import java.util.concurrent.Callable;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.ExecutionException;
import java.util.concurrent.Future;
import java.util.concurrent.FutureTask;
import java.util.function.Consumer;
import java.util.function.Predicate;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;

/**
 * Sends single attempts over HTTP/JSON. Each blocks one of the library's threads in {@code send},
 * because {@code sendAsync} completes in the common pool, which the application may keep busy.
 */
final class Transport {
  static final String LEASE_SERVICE = "/leasehold.lease.v1.LeaseService/";

  private static final String CERTIFICATE_HINT =
      "; check that the servers trust the certificate in LEASEHOLD_CERT, and that it is not"
          + " expired";

  /** A class of traffic. */
  enum Lane {
    /** Each endpoint has a limit. */
    CALL,
    /** A first or second poll. They are paced, because each may need a new connection. */
    NEW_WAIT,
    WAIT,
    RENEWAL
  }

  /** One request. Completing its outcome from outside closes its connection. */
  static final class Attempt {
    final Endpoint endpoint;
    final CompletableFuture<Outcome> outcome = new CompletableFuture<>();

    /** A {@link System#nanoTime}. It moves forward when the attempt leaves its endpoint's queue. */
    volatile long startedAt = System.nanoTime();

    volatile boolean isQueued = true;

    private Attempt(Endpoint endpoint) {
      this.endpoint = endpoint;
    }

    void fail(Failure failure) {
      outcome.complete(new Outcome(endpoint, failure));
    }

    void abort() {
      fail(Failure.CLOSED);
    }
  }

  final Credentials credentials;
  final Connections connections = new Connections();

  /** If it is not empty, only the nodes of this cluster accept a request. */
  volatile String clusterId = "";

  private final Set<Attempt> open = ConcurrentHashMap.newKeySet();
  private volatile boolean isClosed;

  Transport(Credentials credentials) {
    this.credentials = credentials;
  }

  /** Starts a unary call. The server's timeout is {@code limit}, and ours is 1 s longer. */
  Attempt post(Endpoint endpoint, Lane lane, String path, Supplier<Json> request, long limit) {
    Attempt attempt =
        start(
            new Attempt(endpoint),
            lane,
            () -> {
              var post =
                  HttpRequest.newBuilder(endpoint.uri.resolve(path))
                      .header("Content-Type", "application/json")
                      .header("Connect-Timeout-Ms", "" + Math.max(limit / Clock.MILLISECOND, 1))
                      .POST(BodyPublishers.ofByteArray(request.get().toBytes()));
              return send(endpoint, lane, post, BodyHandlers.ofString(StandardCharsets.UTF_8));
            });
    // HttpRequest.timeout would not cover the body.
    long timeout = limit + Clock.SECOND;
    Future<?> timer =
        Threads.after(timeout, () -> attempt.fail(Failure.silence(endpoint, timeout)));
    attempt.outcome.thenRun(() -> timer.cancel(false));
    return attempt;
  }

  /** Starts a stream without a timeout. The receiver must not block, and returns false to stop. */
  Attempt stream(Endpoint endpoint, String path, Json request, Predicate<Json> receiver) {
    var attempt = new Attempt(endpoint);
    Consumer<Json> untilStopped =
        message -> {
          if (!attempt.outcome.isDone() && !receiver.test(message)) {
            attempt.abort();
          }
        };
    BodyHandler<String> handler =
        head -> {
          var envelopes = new Envelopes(untilStopped);
          return head.statusCode() != 200
              ? BodySubscribers.ofString(StandardCharsets.UTF_8)
              : BodySubscribers.mapping(
                  BodySubscribers.ofByteArrayConsumer(chunk -> chunk.ifPresent(envelopes::add)),
                  end -> "{}");
        };
    var post =
        HttpRequest.newBuilder(endpoint.uri.resolve(path))
            .header("Content-Type", "application/connect+json")
            .POST(BodyPublishers.ofByteArray(Envelopes.wrap(request.toBytes())));
    return start(attempt, Lane.WAIT, () -> send(endpoint, Lane.WAIT, post, handler));
  }

  void close() {
    isClosed = true;
    open.forEach(Attempt::abort);
    connections.close();
  }

  private Attempt start(Attempt attempt, Lane lane, Callable<Outcome> send) {
    Endpoint endpoint = attempt.endpoint;
    Callable<Outcome> work =
        () -> {
          attempt.startedAt = System.nanoTime();
          attempt.isQueued = false;
          return send.call();
        };
    var task =
        new FutureTask<>(work) {
          @Override
          protected void done() {
            try {
              if (!isCancelled()) {
                attempt.outcome.complete(get());
              }
            } catch (ExecutionException | InterruptedException e) {
              attempt.fail(Failure.unknown(Kind.FAULT, endpoint + ": " + e.getMessage()));
            }
          }
        };
    open.add(attempt);
    attempt.outcome.thenRun(
        () -> {
          open.remove(attempt);
          task.cancel(true);
        });
    if (isClosed) {
      attempt.abort();
    } else if (lane == Lane.NEW_WAIT) {
      endpoint.newWaits.submit(
          () -> {
            Threads.UNLIMITED.execute(task);
            // A poll that waits has no response, so its permit lasts as long as a slow handshake.
            return Threads.within(
                credentials.usesTls() ? Clock.SECOND : Clock.SECOND / 20, attempt.outcome);
          });
    } else {
      (lane == Lane.CALL ? endpoint.calls : Threads.UNLIMITED).execute(task);
    }
    return attempt;
  }

  /** Sends a request, and sends it again if the server refuses a token that was since rotated. */
  private Outcome send(
      Endpoint endpoint, Lane lane, HttpRequest.Builder request, BodyHandler<String> handler)
      throws InterruptedException {
    credentials.reloadSoon();
    String bearer = credentials.bearer();
    if (!bearer.isEmpty()) {
      request.setHeader("Authorization", "Bearer " + bearer);
    }
    if (!clusterId.isEmpty()) {
      request.setHeader("Leasehold-Cluster-Id", clusterId);
    }
    Connections.Pools pools = connections.pools(credentials.tls());
    long sent = Clock.now();
    Outcome outcome;
    try {
      var response = pools.client(lane == Lane.RENEWAL).send(request.build(), handler);
      connections.recordResponse(pools);
      outcome = decode(endpoint, sent, response);
    } catch (ConnectException | HttpConnectTimeoutException e) {
      boolean isUnresolved = cause(e, UnresolvedAddressException.class) != null;
      String message = "cannot " + (isUnresolved ? "resolve " : "connect to ") + endpoint;
      return new Outcome(endpoint, Failure.notApplied(Kind.FAULT, "UNREACHABLE", message));
    } catch (IOException e) {
      outcome = new Outcome(endpoint, broken(endpoint, e));
      connections.recordBreak(pools, outcome.failure());
    }
    if (outcome.failure() == null || outcome.failure().kind() == Kind.REFUSAL) {
      endpoint.answeredAt = System.nanoTime();
    } else if (outcome.failure().is("NOT_AUTHENTICATED")) {
      credentials.reload();
      if (!credentials.bearer().equals(bearer)) {
        return send(endpoint, lane, request, handler);
      }
    }
    return outcome;
  }

  private static Outcome decode(Endpoint endpoint, long sent, HttpResponse<String> response) {
    int status = response.statusCode();
    try {
      Json body = Json.parse(response.body());
      if (status == 200) {
        return new Outcome(endpoint, sent, body, null);
      } else if (body.has("code")) {
        return new Outcome(endpoint, Failure.decode(body, endpoint));
      }
    } catch (RuntimeException notOurJson) {
      // The message below says more than the parser's.
    }
    String message = endpoint + " responded with status " + status + ", but not as Leasehold does";
    return new Outcome(endpoint, Failure.unknown(Kind.FAULT, message));
  }

  private Failure broken(Endpoint endpoint, IOException e) {
    String message = endpoint + ": " + (e.getMessage() == null ? e : e.getMessage());
    if (cause(e, CertificateException.class) != null) {
      // At first this is a wrong setting. Later it is an outage, for example during a rotation.
      return Failure.notApplied(
          connections.hasResponded() ? Kind.FAULT : Kind.REJECTION,
          "BAD_CERTIFICATE",
          message + "; check that LEASEHOLD_CA has issued the server's certificate for this host");
    }
    if (message.matches("(?s).*fatal alert: .*(certificate|unknown_ca).*")) {
      return Failure.notApplied(Kind.FAULT, "BAD_CERTIFICATE", message + CERTIFICATE_HINT);
    } else if (message.contains("selector")) {
      connections.discard(); // An OutOfMemoryError can end the thread of an HttpClient.
    }
    // A server's TLS alert is lost if the client sees the closed connection first.
    if (!credentials.usesTls()) {
      message += connections.hasResponded() ? "" : "; if the server uses TLS, set LEASEHOLD_CA";
    } else if (!connections.hasResponded()) {
      message += CERTIFICATE_HINT + "; if the server does not use TLS, unset LEASEHOLD_CA";
    }
    return Failure.unknown(Kind.FAULT, message);
  }

  private static Throwable cause(Throwable error, Class<? extends Throwable> type) {
    return error == null || type.isInstance(error) ? error : cause(error.getCause(), type);
  }
}
