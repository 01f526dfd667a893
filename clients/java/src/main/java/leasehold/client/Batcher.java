package leasehold.client;

import static java.lang.Math.max;

import java.util.ArrayDeque;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import java.util.concurrent.CompletableFuture;
import java.util.concurrent.ConcurrentHashMap;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.concurrent.locks.LockSupport;
import leasehold.client.Failure.Kind;

/**
 * Coalesces concurrent attempts of Acquire and Cancel into Batch requests. A worker sends the
 * attempts that have reached their endpoint's queue before it starts, and a lone attempt as a unary
 * call. Each attempt keeps its own outcome, so its {@link Call} hedges and retries it alone.
 *
 * <p>The first attempt of a waiter joins a batch as a try-lock. If the resource is not free, the
 * attempt goes on as a long poll. So no claim is in a queue while its poll waits for a connection.
 */
final class Batcher {
  /** The node's limit. */
  static final int ITEMS_MAX = 1_000;

  /** A node accepts 1 MiB. */
  private static final int BYTES_MAX = 1_000_000;

  private static final String ACQUIRE = Service.NODES.path("Acquire");
  private static final String CANCEL = Service.NODES.path("Cancel");

  /** While this many requests are open at an endpoint, a worker lingers for further attempts. */
  private static final int BUSY_REQUESTS = 2;

  /** Lingering saves a third of the CPU time of 64 threads, in the client and in the node. */
  private static final long LINGER = Clock.MILLISECOND / 2;

  /** An attempt that is not sent yet. {@code limit} is the server's timeout. */
  record Item(Attempt attempt, Request request, long limit, boolean isPoll) {}

  /** The attempts for one endpoint. */
  static final class Queue {
    /** A group is split only if it exceeds the limits of a batch. */
    private final ArrayDeque<List<Item>> groups = new ArrayDeque<>();

    private final AtomicInteger openRequests = new AtomicInteger();

    /** Whether a worker is about to take attempts. */
    private boolean hasSender;
  }

  private final Transport transport;

  /** The attempts of the threads that are in {@link #together}. */
  private final Map<Thread, List<Item>> gathered = new ConcurrentHashMap<>();

  Batcher(Transport transport) {
    this.transport = transport;
  }

  static boolean accepts(Request request) {
    return request.path().equals(ACQUIRE) || request.path().equals(CANCEL);
  }

  void add(Item item) {
    List<Item> group = gathered.get(Thread.currentThread());
    if (group == null) {
      enqueue(item.attempt.endpoint, List.of(item));
    } else {
      group.add(item);
    }
  }

  /** Sends the attempts that the task starts in one batch, in order. The task must not wait. */
  void together(Runnable task) {
    var items = new ArrayList<Item>();
    gathered.put(Thread.currentThread(), items);
    try {
      task.run();
    } finally {
      gathered.remove(Thread.currentThread());
      var groups = new HashMap<Endpoint, List<Item>>();
      for (Item item : items) {
        groups.computeIfAbsent(item.attempt.endpoint, it -> new ArrayList<>()).add(item);
      }
      groups.forEach(this::enqueue);
    }
  }

  private void enqueue(Endpoint endpoint, List<Item> group) {
    synchronized (endpoint.unsent) {
      endpoint.unsent.groups.add(group);
    }
    startSender(endpoint);
  }

  /** Starts a worker, unless the queue is empty or has one. */
  private void startSender(Endpoint endpoint) {
    Queue queue = endpoint.unsent;
    synchronized (queue) {
      if (queue.hasSender || queue.groups.isEmpty()) {
        return;
      }
      queue.hasSender = true;
    }
    try {
      var answered = new CompletableFuture<Void>();
      endpoint.calls.submit(
          answered,
          () -> {
            if (!transport.threads.tryStart(() -> send(endpoint, answered))) {
              answered.complete(null);
              take(endpoint).forEach(item -> item.attempt.fail(Failure.noThread(endpoint)));
            }
            return answered;
          });
    } catch (OutOfMemoryError e) {
      synchronized (queue) {
        queue.hasSender = false; // The next attempt starts a worker for the whole queue.
      }
      throw e;
    }
  }

  /** Removes the next groups from the queue, and returns their attempts that have not ended. */
  private List<Item> take(Endpoint endpoint) {
    Queue queue = endpoint.unsent;
    List<Item> items;
    synchronized (queue) {
      queue.hasSender = false;
      items = new ArrayList<>();
      while (!queue.groups.isEmpty()
          && (items.isEmpty() || items.size() + queue.groups.peek().size() <= ITEMS_MAX)) {
        items.addAll(queue.groups.remove());
      }
    }
    startSender(endpoint);
    items.removeIf(item -> item.attempt.outcome.isDone());
    return items;
  }

  /** Runs on a worker. Completing {@code answered} frees its place among the endpoint's calls. */
  private void send(Endpoint endpoint, CompletableFuture<Void> answered) {
    AtomicInteger openRequests = endpoint.unsent.openRequests;
    if (openRequests.get() >= BUSY_REQUESTS) {
      LockSupport.parkNanos(LINGER);
    }
    List<Item> items = List.of();
    Item lonePoll = null;
    openRequests.incrementAndGet();
    try {
      items = take(endpoint);
      if (items.size() > 1) {
        sendBatch(endpoint, items);
      } else if (items.size() == 1 && items.get(0).isPoll) {
        lonePoll = items.get(0); // It can last long, so it must not count as an open call.
      } else if (items.size() == 1) {
        transport.perform(items.get(0).attempt, items.get(0).request, items.get(0).limit, null);
      }
    } catch (RuntimeException | Error e) {
      items.forEach(item -> item.attempt.fail(Failure.unknown(Kind.FAULT, endpoint + ": " + e)));
    } finally {
      openRequests.decrementAndGet();
      answered.complete(null);
    }
    if (lonePoll != null) {
      transport.poll(lonePoll.attempt, lonePoll.request, lonePoll.limit, true);
    }
  }

  /** The attempts that do not fit return to the queue. */
  private void sendBatch(Endpoint endpoint, List<Item> items) {
    String clusterId = items.get(0).request.clusterId();
    var cancels = new Part();
    var acquires = new Part();
    int count = 0;
    long bytes = 0;
    long limit = 0;
    for (; count < items.size() && count < ITEMS_MAX; count++) {
      Item item = items.get(count);
      Json message = item.request.message().get();
      bytes += message.bytesAtMost();
      if (bytes > BYTES_MAX || !item.request.clusterId().equals(clusterId)) {
        break;
      }
      limit = max(limit, item.limit);
      (item.request.path().equals(CANCEL) ? cancels : acquires).add(item, message);
    }
    if (count < items.size()) {
      List<Item> rest = items.subList(count, items.size());
      enqueue(endpoint, List.copyOf(rest));
      rest.clear();
    }
    Json batch = new Json().set("cancels", cancels.messages).set("acquires", acquires.messages);
    Request request = Service.NODES.request("Batch", clusterId, () -> batch);
    Outcome outcome = transport.send(carrierOf(items), request, limit, null);
    cancels.deliver(outcome, "cancels", "cancelled");
    acquires.deliver(outcome, "acquires", "acquired");
  }

  /** Returns the attempt for a batch. It ends, and closes its connection, with its last item. */
  private static Attempt carrierOf(List<Item> items) {
    var carrier = new Attempt(items.get(0).attempt.endpoint);
    var open = new AtomicInteger(items.size());
    Runnable onEnd =
        () -> {
          if (open.decrementAndGet() == 0) {
            carrier.abort();
          }
        };
    for (Item item : items) {
      item.attempt.leaveQueue();
      item.attempt.outcome.thenRun(onEnd);
    }
    return carrier;
  }

  /** The Cancels or the Acquires of a batch. */
  private final class Part {
    final List<Item> items = new ArrayList<>();
    final List<Json> messages = new ArrayList<>();

    void add(Item item, Json message) {
      items.add(item);
      messages.add(item.isPoll ? message.remove("wait") : message);
    }

    void deliver(Outcome batch, String list, String success) {
      List<Outcome> outcomes = batch.split(list, success, items.size());
      for (int at = 0; at < items.size(); at++) {
        Item item = items.get(at);
        Failure failure = outcomes.get(at).failure();
        if (item.isPoll && failure != null && failure.isHeld()) {
          transport.poll(item.attempt, item.request, item.limit, false);
        } else {
          item.attempt.complete(outcomes.get(at));
        }
      }
    }
  }
}
