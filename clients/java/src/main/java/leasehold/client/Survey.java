package leasehold.client;

import static java.lang.Math.min;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.List;
import java.util.Map;
import leasehold.client.Failure.Kind;
import leasehold.client.Transport.Lane;

/**
 * Resolves the configured addresses, and asks each endpoint for its id. All of this happens in the
 * background. A name keeps its endpoints while its lookup hangs or fails.
 */
final class Survey {
  /** The id of an endpoint that has refused the client's id, until it reports its own. */
  static final String OTHER_ID = "?";

  /**
   * What is known about an endpoint, or about a name without one.
   *
   * @param endpoint null for such a name
   * @param id "" if there is a failure
   * @param nodeId "" unless a node has responded
   * @param at the {@link System#nanoTime} at which the status was known to be true
   */
  record Status(
      Endpoint endpoint,
      String id,
      String nodeId,
      int members,
      boolean isLeader,
      Failure failure,
      long at) {
    Status(Endpoint endpoint, Failure failure, long at) {
      this(endpoint, "", "", 0, false, failure, at);
    }

    boolean isSilent() {
      return failure != null && failure.kind() == Kind.SILENCE;
    }
  }

  private static final class Name {
    final Address address;
    final Resolver resolver;
    List<Target> targets = List.of();
    boolean isLookingUp;
    Failure failure;

    Name(Address address) {
      this.address = address;
      resolver = new Resolver(address.host());
      failure = Failure.unknown(Kind.SILENCE, "the DNS lookup of " + address + " has no result");
    }

    /** One IPv4 and one IPv6 address are one host, which may listen on only one of them. */
    boolean isDualStack() {
      return targets.size() == 2
          && targets.get(0).endpoint.ip.getClass() != targets.get(1).endpoint.ip.getClass();
    }
  }

  private static final class Target {
    final Endpoint endpoint;
    Status status;
    int openRequests;
    long askedAt;

    Target(Endpoint endpoint) {
      this.endpoint = endpoint;
      var silence = Failure.unknown(Kind.SILENCE, "no response from " + endpoint);
      status = new Status(endpoint, silence, System.nanoTime());
    }
  }

  private final Service service;
  private final Transport transport;
  private final long timeout;
  private final List<Name> names;
  private final Runnable onChange;
  private volatile List<Endpoint> endpoints = List.of();
  private long startedAt = System.nanoTime() - Clock.NEVER;

  /** {@code onChange} runs after each result, without this object's lock. */
  Survey(
      Service service,
      List<Address> addresses,
      Transport transport,
      long timeout,
      Runnable onChange) {
    this.service = service;
    this.transport = transport;
    this.timeout = timeout;
    this.onChange = onChange;
    names = addresses.stream().map(Name::new).toList();
  }

  /** Takes over the addresses that a closed client has found, because DNS may fail by now. */
  synchronized void inherit(Survey old) {
    synchronized (old) {
      for (int at = 0; at < names.size(); at++) {
        Address address = names.get(at).address;
        names.get(at).targets =
            old.names.get(at).targets.stream()
                .map(it -> new Target(new Endpoint(address, it.endpoint.ip, transport.threads)))
                .toList();
      }
      startedAt = old.startedAt;
    }
    listEndpoints();
  }

  private void listEndpoints() {
    endpoints = names.stream().flatMap(it -> it.targets.stream()).map(it -> it.endpoint).toList();
  }

  /** Returns the endpoints in the order for retries. It is empty only before the first lookup. */
  List<Endpoint> endpoints() {
    return endpoints;
  }

  synchronized List<Status> statuses() {
    var statuses = new ArrayList<Status>();
    for (Name name : names) {
      List<Status> all = name.targets.stream().map(target -> target.status).toList();
      List<Status> answers = all.stream().filter(status -> status.failure == null).toList();
      statuses.addAll(name.isDualStack() && !answers.isEmpty() ? answers : all);
      if (name.targets.isEmpty()) {
        statuses.add(new Status(null, name.failure, startedAt));
      }
    }
    return statuses;
  }

  /** Returns whether a lookup or a request has no result yet. */
  synchronized boolean isRunning() {
    return names.stream()
        .anyMatch(
            name -> name.isLookingUp || name.targets.stream().anyMatch(it -> it.openRequests > 0));
  }

  /** Starts a round, unless one has started within this interval. Returns whether it did. */
  boolean startAfter(long interval) {
    var tasks = new ArrayList<Runnable>();
    synchronized (this) {
      if (System.nanoTime() - startedAt < interval) {
        return false;
      }
      startedAt = System.nanoTime();
      for (Name name : names) {
        name.targets.forEach(target -> prepareRequest(target, tasks));
        if (!name.isLookingUp && (name.targets.isEmpty() || name.address.isName())) {
          name.isLookingUp = true;
          tasks.add(() -> startLookup(name));
        }
      }
    }
    tasks.forEach(Runnable::run);
    return true;
  }

  /** Records that an endpoint has refused this id. Returns whether that is news. */
  synchronized boolean recordRefusal(Endpoint endpoint, String id) {
    for (Name name : names) {
      for (Target target : name.targets) {
        if (target.endpoint == endpoint && List.of("", id).contains(target.status.id)) {
          target.status = new Status(endpoint, OTHER_ID, "", 0, false, null, System.nanoTime());
          return true;
        }
      }
    }
    return false;
  }

  /** A silent endpoint is asked again, because a load balancer may then choose another server. */
  private void prepareRequest(Target target, List<Runnable> tasks) {
    long now = System.nanoTime();
    if (target.openRequests == 0
        || now - target.askedAt >= Clock.SECOND << target.openRequests - 1) {
      target.openRequests++;
      target.askedAt = now;
      long limit = min(timeout, Call.ATTEMPT_MAX);
      tasks.add(
          () ->
              transport
                  .post(target.endpoint, Lane.IMMEDIATE, service.status(), limit)
                  .outcome
                  .thenAccept(outcome -> onStatus(target, outcome, now)));
    }
  }

  private void startLookup(Name name) {
    if (!name.address.isName()) {
      lookUp(name);
    } else if (!transport.threads.tryStart(() -> lookUp(name))) {
      onLookup(name, List.of(), "this process cannot start a thread");
    }
  }

  private void lookUp(Name name) {
    try {
      onLookup(name, name.resolver.lookUp(), "it has no address");
    } catch (UnknownHostException | RuntimeException | OutOfMemoryError e) {
      onLookup(name, List.of(), e.getMessage());
    }
  }

  private void onLookup(Name name, List<InetAddress> found, String problem) {
    var tasks = new ArrayList<Runnable>();
    synchronized (this) {
      name.isLookingUp = false;
      if (found.isEmpty()) {
        name.failure = Failure.unreachable("cannot resolve " + name.address + ": " + problem);
      } else {
        Map<InetAddress, Target> targets = new HashMap<>();
        name.targets.forEach(target -> targets.put(target.endpoint.ip, target));
        for (InetAddress ip : found) {
          if (!targets.containsKey(ip)) {
            targets.put(ip, new Target(new Endpoint(name.address, ip, transport.threads)));
            prepareRequest(targets.get(ip), tasks);
          }
        }
        name.targets = found.stream().map(targets::get).toList();
        listEndpoints();
      }
    }
    tasks.forEach(Runnable::run);
    onChange.run();
  }

  /** Requests overlap, so a result counts only if nothing newer is known. */
  private void onStatus(Target target, Outcome outcome, long askedAt) {
    synchronized (this) {
      target.openRequests--;
      Status status = toStatus(outcome, askedAt);
      if (askedAt - target.status.at >= 0
          || target.status.failure != null && status.failure == null) {
        target.status = status;
      }
    }
    onChange.run();
  }

  private Status toStatus(Outcome outcome, long askedAt) {
    Endpoint server = outcome.endpoint();
    Failure failure = outcome.failure();
    Json status = outcome.response();
    if (failure != null && failure.is("NOT_ALLOWED")) {
      // The server's message asks for "inspect" on all resources, but any permission is enough.
      String message =
          "%s has no permissions; the access file of %s must give it one, such as \"hold\""
              .formatted(failure.metadata().get("principal"), server);
      failure = new Failure(Kind.REFUSAL, "NOT_ALLOWED", message, failure.metadata(), false, 0);
    } else if (failure == null && status.text("role").equals("NODE_ROLE_REMOVED")) {
      failure = Failure.notApplied(Kind.FAULT, "NODE_REMOVED", server + " has left its cluster");
    } else if (failure == null && !service.idIn(status).matches("[!-~]+")) {
      String message = server + " does not belong to a cluster yet; run `leasehold cluster init`";
      failure = Failure.notApplied(Kind.FAULT, "NO_LEADER", message);
    } else if (failure != null
        && failure.isFault()
        && System.nanoTime() - askedAt >= Clock.SECOND) {
      failure = Failure.unknown(Kind.SILENCE, failure.message()); // Packets may be dropped.
    }
    if (failure != null) {
      return new Status(server, failure, askedAt);
    }
    boolean isLeader = status.text("role").equals("NODE_ROLE_LEADER");
    int members = status.messages("members").size();
    return new Status(
        server, service.idIn(status), status.text("nodeId"), members, isLeader, null, askedAt);
  }
}
