package leasehold.client;

import static java.lang.Math.max;
import static java.lang.Math.min;
import static java.util.concurrent.TimeUnit.NANOSECONDS;

import java.util.ArrayDeque;
import java.util.Optional;
import java.util.Queue;
import java.util.concurrent.BlockingQueue;
import java.util.concurrent.CancellationException;
import java.util.concurrent.LinkedBlockingQueue;
import java.util.function.Function;
import leasehold.client.Failure.Kind;
import leasehold.client.Identity.Purpose;

/**
 * Follows the exclusive holder of a resource, such as the leader of an election. One thread at a
 * time may call {@link #next}, and any thread may call {@link #close}.
 *
 * <pre>{@code
 * try (Observer observer = client.observe("services/api")) {
 *   while (true) {
 *     try {
 *       route(observer.next().map(Holder::note));
 *     } catch (UnavailableException e) {
 *       // The last holder may be out of date. The next call resumes.
 *     }
 *   }
 * }
 * }</pre>
 */
public final class Observer implements AutoCloseable {
  /** A watch that is silent for this long is stuck, because nodes report progress every 5 s. */
  private static final long SILENCE_MAX = 12 * Clock.SECOND;

  /** The watch of an application that falls further behind ends, and a new one begins. */
  private static final int BACKLOG_MAX = 1_000;

  /** The last item in the queue of a watch that has ended. */
  private static final Json END = new Json();

  private final ClientContext context;
  private final String resource;
  private final Queue<Optional<Holder>> changes = new ArrayDeque<>();
  private final CallRunner calls = CallRunner.interruptible();
  private BlockingQueue<Json> messages;
  private volatile Attempt watch;
  private Endpoint endpoint;
  private String clusterId;

  /** How long the watch may be silent. It is shorter until the first message. */
  private long silenceMax;

  private boolean isNew = true;
  private boolean hasResult;
  private Optional<Holder> last = Optional.empty();

  Observer(ClientContext context, String resource) {
    this.context = context;
    this.resource = resource;
  }

  /**
   * Returns the current holder at first, and then waits for each change: another holder, another
   * note, or no holder. Holders come in the order of their tokens. A revoked lease counts until it
   * has ended. After an outage, or 1,000 unread changes, the observer skips to the current holder.
   *
   * @throws UnavailableException if there was no working watch for {@link ClientConfig#timeout};
   *     the first result after the outage is the current holder, even if it is the same
   * @throws CancellationException if the thread is interrupted
   * @throws LeaseholdException for a refusal, and with the reason {@code CLOSED} after a close
   */
  public Optional<Holder> next() {
    Runnable end = this::close;
    context.readers.add(end);
    try {
      context.checkOpen();
      while (changes.isEmpty() || calls.isAborted()) {
        if (watch == null || calls.isAborted()) {
          connect();
        } else if (receive() != null) {
          calls.sleep(50 * Clock.MILLISECOND);
        }
      }
      return changes.remove();
    } catch (InterruptedException e) {
      throw Threads.interrupted(e);
    } catch (UnavailableException e) {
      isNew = false;
      hasResult = false;
      throw e;
    } finally {
      context.readers.remove(end);
    }
  }

  /** Ends the watch, and a pending call of {@link #next}. */
  @Override
  public void close() {
    calls.abort();
    Attempt attempt = watch;
    if (attempt != null) {
      attempt.abort();
    }
  }

  /**
   * Reads the resource, and watches it on the same node. Each round begins at another node, because
   * a node at its watch limit still answers the read. The very first result does not wait for the
   * watch. Later ones do, because they tell the application that an outage is over.
   */
  private void connect() throws InterruptedException {
    long timeout = context.cluster.timeout;
    var deadline = new Deadline(timeout);
    Json request = new Json().set("resource", resource);
    for (int faults = 1; ; faults++) {
      // A very short limit would hide the real cause behind a timeout.
      long limit = max(deadline.left(), timeout / 10);
      Outcome read = read(request, new Deadline(limit));
      Json lease = read.response().message("state").message("lease");
      endpoint = read.endpoint();
      startWatch(read.response().number("revision"), min(limit, timeout / 3));
      Failure failure = isNew ? null : receiveFirst();
      isNew = false;
      if (failure == null) {
        report(lease.has("token") && follows(lease.text("kind")) ? lease : null);
        return;
      } else if (deadline.isOver()) {
        String message = "cannot watch " + Json.quote(resource) + ": " + failure.message();
        throw Failure.unreachable(message).toException();
      }
      calls.sleep(Call.backoff(faults, failure));
    }
  }

  private Outcome read(Json request, Deadline deadline) {
    Function<String, Call> get =
        id -> {
          clusterId = id;
          return new Call(context.cluster, id, "Get", () -> request, deadline)
              .startingAfter(endpoint);
        };
    return context.cluster.run(Purpose.OBSERVE, deadline, calls, get).orThrow();
  }

  /** The timeout is for the first message. */
  private void startWatch(long revision, long timeout) {
    var queue = new LinkedBlockingQueue<Json>();
    Json request =
        new Json().set("prefix", resource).set("exact", true).set("afterRevision", revision);
    Attempt attempt =
        context.cluster.transport.stream(
            endpoint,
            Service.NODES.request("Watch", clusterId, () -> request),
            message -> queue.add(message) && queue.size() < BACKLOG_MAX);
    attempt.outcome.thenRun(() -> queue.add(END));
    messages = queue;
    watch = attempt;
    silenceMax = timeout;
    if (calls.isAborted()) {
      attempt.abort();
    }
  }

  /** Returns null once the first message has arrived, which has no events. */
  private Failure receiveFirst() throws InterruptedException {
    try {
      return receive();
    } catch (InterruptedException e) {
      watch.abort();
      throw e;
    }
  }

  /** Handles one message. Returns null, or why the watch has ended. */
  private Failure receive() throws InterruptedException {
    Json message = messages.poll(silenceMax, NANOSECONDS);
    Failure failure;
    if (message == null) {
      failure = Failure.silence(endpoint, silenceMax);
    } else if (message == END) {
      failure = watch.outcome.join().failure();
      failure = failure == null ? Failure.unknown(Kind.FAULT, endpoint + " ended it") : failure;
    } else if (message.has("error")) {
      failure = Failure.decode(message.message("error"), endpoint);
    } else {
      silenceMax = SILENCE_MAX;
      message.messages("events").forEach(this::apply);
      return null;
    }
    watch.abort();
    watch = null;
    return failure;
  }

  /** Skips the events of waiting claims, and the kinds that this client does not know. */
  private void apply(Json event) {
    if (event.has("token") && follows(event.text("leaseKind"))) {
      switch (event.text("kind")) {
        case "EVENT_KIND_GRANTED", "EVENT_KIND_NOTE_SET" -> report(event);
        case "EVENT_KIND_RELEASED", "EVENT_KIND_EXPIRED" -> report(null);
        default -> {}
      }
    }
  }

  /** Returns whether a lease of this kind is the only holder of the watched name. */
  private boolean follows(String kind) {
    return kind.isEmpty() || kind.equals("LEASE_KIND_EXCLUSIVE") || resource.matches(".*#[0-9]+");
  }

  private void report(Json lease) {
    Optional<Holder> holder = Optional.ofNullable(lease).map(it -> Results.holder(it, false));
    if (!hasResult || !holder.equals(last)) {
      hasResult = true;
      last = holder;
      changes.add(holder);
    }
  }
}
