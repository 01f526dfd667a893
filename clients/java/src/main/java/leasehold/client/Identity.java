package leasehold.client;

import static java.lang.Math.min;
import static java.util.stream.Collectors.joining;

import java.lang.System.Logger.Level;
import java.util.List;
import java.util.Map;
import leasehold.client.Failure.Kind;
import leasehold.client.Survey.Status;

/**
 * Decides which cluster a client uses, or which database of stores. An address is not enough,
 * because another cluster can reuse it, and leases of two clusters do not exclude each other.
 *
 * <ul>
 *   <li>The id comes from the configuration, or else from the endpoints.
 *   <li>An endpoint with another id is a conflict. It stops new claims, but never renewals.
 *   <li>The client switches to a new id, as after a restore, only if no id is configured, no lease
 *       is valid, and every endpoint reports the new id.
 * </ul>
 */
final class Identity {
  /** When most endpoints have responded, a new client waits this long for the others. */
  private static final long STRAGGLER_WAIT = 200 * Clock.MILLISECOND;

  /** What a call needs. */
  enum Purpose {
    /** A new claim without a wait. It fails at any conflict. */
    TRY_LOCK,
    /** A new claim. It waits for the end of any conflict. */
    WAIT,
    /** It fails if all endpoints have other ids. */
    READ,
    /** It waits while all endpoints have other ids. */
    OBSERVE;

    boolean isClaim() {
      return this == TRY_LOCK || this == WAIT;
    }

    boolean isPatient() {
      return this == WAIT || this == OBSERVE;
    }
  }

  private final Service service;
  private final boolean isPinned;
  private final long timeout;
  private volatile String id;
  private List<Status> statuses = List.of();
  private Failure conflict;
  private int validLeases;

  /** Whether the endpoints have ever agreed on the id. */
  private boolean isConfirmed;

  /** Starts with the first id that an endpoint reports, and is longer by that round trip. */
  private Deadline firstAnswer;

  /** {@code id} is empty unless it is configured. */
  Identity(Service service, String id, long timeout) {
    this.service = service;
    this.id = id;
    this.timeout = timeout;
    isPinned = !id.isEmpty();
  }

  /** Takes over the id of a closed client. */
  synchronized void inherit(Identity old) {
    synchronized (old) {
      id = old.id;
      isConfirmed = old.isConfirmed;
    }
  }

  String id() {
    return id;
  }

  /** Counts a valid lease. Returns false if the client has left the cluster that granted it. */
  synchronized boolean addLease(String clusterId) {
    validLeases += clusterId.equals(id) ? 1 : 0;
    return clusterId.equals(id);
  }

  synchronized void removeLease() {
    validLeases--;
    switchIfRestored();
  }

  /** Applies the survey's current results. */
  synchronized void update(Survey survey) {
    statuses = survey.statuses();
    if (firstAnswer == null && !answers().isEmpty()) {
      firstAnswer = new Deadline(min(System.nanoTime() - answers().get(0).at(), timeout / 4));
    }
    findConflict();
    switchIfRestored();
  }

  /**
   * Returns null if a call may begin. Otherwise it returns a fault if the call should wait, and a
   * refusal if it should fail. {@code isSettled} says that no newer results are expected.
   */
  synchronized Failure decide(Purpose purpose, boolean isSettled) {
    if (conflict == null) {
      return isConfirmed ? null : confirm(isSettled);
    } else if (isConfirmed
        && !purpose.isClaim()
        && statuses.stream()
            .anyMatch(status -> status.failure() != null || status.id().equals(id))) {
      return null;
    }
    // Stores with one new id have a restored database, so only two different ids are an error.
    boolean isCertain =
        service == Service.NODES
            || answers().stream()
                    .map(Status::id)
                    .filter(it -> !it.equals(Survey.OTHER_ID))
                    .distinct()
                    .count()
                > 1;
    boolean isFinal = isSettled && isCertain && !(isConfirmed && purpose.isPatient());
    return isFinal ? conflict : Failure.unreachable(conflict.message() + failures());
  }

  private Failure confirm(boolean isSettled) {
    List<Status> answers = answers();
    if (answers.isEmpty()) {
      Failure last = Failure.unreachable("no endpoint has reported its " + service.group);
      String problem = last.message() + failures();
      for (Status status : statuses) {
        last = status.failure();
        if (!last.isFault() && isSettled) {
          return last;
        }
      }
      boolean isSpecific = last.isFault() && !last.mayBeApplied();
      return Failure.notApplied(Kind.FAULT, isSpecific ? last.reason() : "UNREACHABLE", problem);
    }
    int all = statuses.size();
    long silent = statuses.stream().filter(Status::isSilent).count();
    int members = answers.stream().mapToInt(Status::members).max().orElseThrow();
    // Such a cluster may be a single node that was initialised by mistake.
    if (service == Service.NODES && !isPinned && silent * 2 > all && members * 2 < all) {
      String doubt =
          "%s of %s endpoints do not respond, and cluster %s has too few members to include them;"
              + " if it is the right cluster, list only its nodes, or set LEASEHOLD_CLUSTER_ID";
      return Failure.unreachable(doubt.formatted(silent, all, answers.get(0).id()) + failures());
    }
    long wait = min(answers.size() * 2 > all ? STRAGGLER_WAIT : Clock.SECOND, timeout / 4);
    if (silent > 0 && -firstAnswer.left() < wait) {
      return Failure.unreachable("some endpoints have not responded yet" + failures());
    }
    id = answers.get(0).id();
    isConfirmed = true;
    return null;
  }

  private void findConflict() {
    conflict = null;
    List<Status> answers = answers();
    String expected = id.isEmpty() && !answers.isEmpty() ? answers.get(0).id() : id;
    for (Status status : answers) {
      if (!status.id().equals(expected)) {
        conflict = describeConflict(status, expected);
      }
    }
  }

  private Failure describeConflict(Status other, String expected) {
    boolean isKnown = !other.id().equals(Survey.OTHER_ID);
    String message =
        "%s belongs to %s, not to %s; "
            .formatted(
                other.endpoint(),
                isKnown ? service.group + " " + other.id() : "another " + service.group,
                expected);
    if (service == Service.STORES) {
      message += "different databases do not fence each other, so list only stores of one database";
    } else {
      message += "check that all endpoints belong to one cluster";
      message += isPinned ? ", and that LEASEHOLD_CLUSTER_ID is right" : "";
      message += validLeases > 0 && !isPinned ? "; the client stays while it holds a lease" : "";
    }
    var metadata =
        Map.of("address", "" + other.endpoint().address, "found", other.id(), "expected", expected);
    return new Failure(Kind.REFUSAL, service.conflict, message, metadata, false, 0);
  }

  private void switchIfRestored() {
    if (conflict == null || !isConfirmed || isPinned || validLeases > 0) {
      return;
    }
    String next = statuses.get(0).id();
    if (!next.equals(Survey.OTHER_ID) && statuses.stream().allMatch(it -> it.id().equals(next))) {
      String message = "all endpoints belong to the new %s %s, so the client leaves %s";
      Log.write(Level.WARNING, message.formatted(service.group, next, id));
      id = next;
      conflict = null;
    }
  }

  private List<Status> answers() {
    return statuses.stream().filter(status -> status.failure() == null).toList();
  }

  private String failures() {
    return statuses.stream()
        .filter(status -> status.failure() != null)
        .map(status -> "; " + status.failure().message())
        .collect(joining());
  }
}
