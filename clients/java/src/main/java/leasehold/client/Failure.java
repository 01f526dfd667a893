package leasehold.client;

import java.util.Map;
import java.util.Set;

/**
 * An error inside the library. It becomes an exception in the application's thread, so that the
 * stack trace shows the application's call.
 *
 * @param mayBeApplied whether the attempt may have had an effect
 * @param retryAfter the server's hint for the backoff, in nanoseconds
 */
record Failure(
    Kind kind,
    String reason,
    String message,
    Map<String, String> metadata,
    boolean mayBeApplied,
    long retryAfter) {

  /** Says what another attempt can achieve. */
  enum Kind {
    /** The response is definite. */
    REFUSAL,
    /** This server refuses the client, but another server may accept it. */
    REJECTION,
    /** Another attempt may succeed. */
    FAULT,
    /** A fault: the server has reported that the attempt's timeout is over. */
    DEADLINE,
    /** A fault: the server has not responded. */
    SILENCE
  }

  static final Failure CLOSED =
      new Failure(Kind.REFUSAL, "CLOSED", "the client is closed", Map.of(), true, 0);

  /** Status codes by name, and by number as in the result of a renewal. */
  private static final Set<String> FAULT_CODES =
      Set.of(
          "canceled 1 unknown 2 deadline_exceeded 4 internal 13 unavailable 14 data_loss 15"
              .split(" "));

  /** These faults are known by name, because the result of a write in a batch has no retryAfter. */
  private static final Set<String> LIMITS = Set.of("QUEUE_FULL", "TOO_MANY_REQUESTS");

  private static final Set<String> REJECTIONS =
      Set.of("NOT_AUTHENTICATED", "OTHER_CLUSTER", "WRONG_DATABASE");

  static Failure notApplied(Kind kind, String reason, String message) {
    return new Failure(kind, reason, message, Map.of(), false, 0);
  }

  static Failure unknown(Kind kind, String message) {
    return new Failure(kind, "OUTCOME_UNKNOWN", message, Map.of(), true, 0);
  }

  static Failure unreachable(String message) {
    return notApplied(Kind.FAULT, "UNREACHABLE", message);
  }

  static Failure noThread(Endpoint endpoint) {
    return unreachable("this process cannot start a thread for a request to " + endpoint);
  }

  static Failure silence(Endpoint endpoint, long waited) {
    return unknown(Kind.SILENCE, "no response from " + endpoint + " for " + Clock.format(waited));
  }

  /** Classifies a server's error by its code, because a newer server can send any reason. */
  static Failure decode(Json error, Endpoint server) {
    String code = error.text("code");
    String reason = error.text("reason");
    String message = error.text("message");
    if (reason.isEmpty()) {
      String quoted = server + ": " + message;
      return switch (code) {
        case "out_of_range", "invalid_argument" -> notApplied(Kind.REFUSAL, "BAD_FIELD", message);
        case "deadline_exceeded" -> unknown(Kind.DEADLINE, quoted);
        case "unauthenticated" -> unreachable(server + " needs TLS; set LEASEHOLD_CA");
        case "unimplemented" -> unreachable(quoted + "; check that it is the right server");
        default -> unknown(Kind.FAULT, quoted);
      };
    }
    Map<String, String> metadata = error.message("metadata").toMap();
    boolean mayBeApplied = !"no".equals(metadata.get("applied"));
    long retryAfter = error.duration("retryAfter");
    // A grace period can last for hours, so only an acquire that waits retries it.
    boolean isFault =
        FAULT_CODES.contains(code)
            || LIMITS.contains(reason)
            || !mayBeApplied && retryAfter > 0 && !reason.equals("GRACE_PERIOD");
    Kind kind = REJECTIONS.contains(reason) ? Kind.REJECTION : isFault ? Kind.FAULT : Kind.REFUSAL;
    if (kind != Kind.REFUSAL) {
      message = server + ": " + message + " (" + reason + ")";
    }
    return new Failure(kind, reason, message, metadata, mayBeApplied, retryAfter);
  }

  boolean is(String reason) {
    return this.reason.equals(reason);
  }

  boolean isFault() {
    return kind != Kind.REFUSAL && kind != Kind.REJECTION;
  }

  /** Returns whether a server belongs to another cluster or database than the call expects. */
  boolean isConflict() {
    return is("OTHER_CLUSTER") || is("WRONG_DATABASE");
  }

  /** Returns whether the resource is not free. */
  boolean isHeld() {
    return kind == Kind.REFUSAL && (is("HELD") || is("IN_LOCK_DELAY"));
  }

  Failure asMaybeApplied() {
    return new Failure(kind, reason, message, metadata, true, retryAfter);
  }

  boolean isStaleToken() {
    return is("STALE_TOKEN") || is("BELOW_FLOOR");
  }

  LeaseholdException toException() {
    if (isFault()) {
      return new UnavailableException(reason, message, metadata);
    }
    return switch (reason) {
      case "HELD", "WAIT_OVER", "IN_LOCK_DELAY" -> new HeldException(reason, message, metadata);
      case "LEASE_LOST", "STALE_TOKEN", "BELOW_FLOOR" ->
          new LeaseLostException(reason, message, metadata);
      case "VERSION_MISMATCH" -> new VersionMismatchException(reason, message, metadata);
      default -> new LeaseholdException(reason, message, metadata);
    };
  }
}
