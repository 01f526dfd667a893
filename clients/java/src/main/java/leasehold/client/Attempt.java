package leasehold.client;

import java.util.concurrent.CompletableFuture;
import java.util.concurrent.Future;

/** One request to one endpoint. Completing its outcome from outside closes its connection. */
final class Attempt {
  final Endpoint endpoint;
  final CompletableFuture<Outcome> outcome = new CompletableFuture<>();

  /** A {@link System#nanoTime}. It moves forward when the attempt leaves its endpoint's queue. */
  volatile long startedAt = System.nanoTime();

  volatile boolean isQueued = true;

  private Connection connection;
  private Future<?> timer;

  Attempt(Endpoint endpoint) {
    this.endpoint = endpoint;
    outcome.thenRun(this::cleanUp);
  }

  void leaveQueue() {
    startedAt = System.nanoTime();
    isQueued = false;
  }

  /** Ends the attempt with the result of its request. */
  void complete(Outcome result) {
    if (result.isDefinite() && !outcome.isDone()) {
      endpoint.answeredAt = System.nanoTime();
    }
    outcome.complete(result);
  }

  void fail(Failure failure) {
    outcome.complete(new Outcome(endpoint, failure));
  }

  void abort() {
    fail(Failure.CLOSED);
  }

  /** Makes the end of the attempt close this connection. */
  synchronized void attach(Connection used) {
    connection = used;
    if (outcome.isDone()) {
      cleanUp();
    }
  }

  /** Returns whether the connection is still open. */
  synchronized boolean detach() {
    boolean isOpen = connection != null;
    connection = null;
    return isOpen;
  }

  /** Replaces the timer for the attempt's timeout. Null only cancels it. */
  synchronized void setTimer(Future<?> next) {
    if (timer != null) {
      timer.cancel(false);
    }
    timer = next;
    if (outcome.isDone()) {
      cleanUp();
    }
  }

  private synchronized void cleanUp() {
    if (connection != null) {
      connection.close();
      connection = null;
    }
    if (timer != null) {
      timer.cancel(false);
    }
  }
}
