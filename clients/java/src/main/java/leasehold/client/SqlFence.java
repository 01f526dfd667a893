package leasehold.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParseException;
import com.google.gson.JsonParser;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.ArrayList;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.regex.MatchResult;
import java.util.regex.Pattern;
import leasehold.client.Failure.Kind;

/**
 * Calls the fence in the application's PostgreSQL transaction. The rules are in the SQL functions.
 *
 * <p>Only this class has code that uses the module java.sql, so other programs run without it.
 */
final class SqlFence {
  private static final String FENCE =
      "select coalesce(leasehold.fence_leases(?), '[]') as leasehold";
  private static final String PRUNE =
      "select cast(leasehold.prune_at_commit(request ->> 'prefix', request ->> 'held') as text)"
          + " as leasehold from cast(cast(? as text) as jsonb) as request";
  private static final String ABORT = "select leasehold.abort_transaction(?) as leasehold";
  private static final String ABORT_ARGUMENT = "see the exception of Lease.fence";

  /**
   * Succeeds, so autosave does not undo it. PostgreSQL runs the query of such a cursor at the
   * commit, which then fails because the setting does not exist.
   */
  private static final String FAIL_AT_COMMIT =
      "declare leasehold_abort cursor with hold for select current_setting(?)";

  private static final String IN_FAILED_TRANSACTION = "25P02";

  private static final Pattern REJECTION_TAG =
      Pattern.compile("\\[leasehold (LH001|LH003) token=(\\d+) limit=(\\d+)\\]");

  private static final long LIST_TIMEOUT_MAX = 2 * Clock.SECOND;

  /**
   * The library's access to the application's transaction.
   *
   * @param hasBegun whether the driver has ruled out autocommit
   * @param preventCommit the last resort if the transaction survives the abort
   */
  private record Session<E extends Exception>(
      StatementRunner<E> runner, boolean hasBegun, Action<E> preventCommit) {}

  private interface Action<E extends Exception> {
    void run() throws E;
  }

  private SqlFence() {}

  /** See {@link Lease#fence(Connection)}. */
  static void fence(List<Lease> leases, Connection connection) throws SQLException {
    Objects.requireNonNull(connection, "the connection");
    if (connection.getAutoCommit()) {
      throw new IllegalStateException(
          "the connection is in autocommit mode, but a fence protects only its own transaction;"
              + " call setAutoCommit(false) first, or use @Transactional");
    }
    StatementRunner<SQLException> runner = (sql, argument) -> select(connection, sql, argument);
    fence(leases, new Session<>(runner, true, () -> connection.abort(Runnable::run)));
  }

  /** See {@link Lease#fence(StatementRunner)}. */
  static <E extends Exception> void fence(List<Lease> leases, StatementRunner<E> runner) throws E {
    Objects.requireNonNull(runner, "the function");
    // The statement returns no rows, so most functions throw after it has had its effect.
    Action<E> failAtCommit = () -> failureOf(runner, FAIL_AT_COMMIT, "the fence has failed");
    fence(leases, new Session<>(runner, false, failAtCommit));
  }

  private static <E extends Exception> void fence(List<Lease> leases, Session<E> session) throws E {
    try {
      runSteps(leases, session);
    } catch (Throwable error) {
      abort(session, error);
      throw error;
    }
  }

  private static <E extends Exception> void runSteps(List<Lease> leases, Session<E> session)
      throws E {
    leases.forEach(Lease::check);
    JsonArray prefixes = runFence(leases, session);
    if (!prefixes.isEmpty()) {
      prune(leases, session, prefixes);
    }
    // A lease that is valid while its mark is locked is the current one, even if the database has
    // lost marks.
    leases.forEach(Lease::check);
  }

  /** Returns the prefixes of the prune that is due, if any. */
  private static <E extends Exception> JsonArray runFence(List<Lease> leases, Session<E> session)
      throws E {
    String result;
    try {
      result = session.runner.run(FENCE, fenceArgument(leases, session.hasBegun));
    } catch (Exception error) {
      translateError(leases, error);
      throw error;
    }
    try {
      if (result != null && JsonParser.parseString(result) instanceof JsonArray prefixes) {
        return prefixes;
      }
    } catch (JsonParseException notJson) {
      throw badResult(result);
    }
    throw badResult(result);
  }

  private static String fenceArgument(List<Lease> leases, boolean hasBegun) {
    var array = new JsonArray();
    for (Lease lease : leases) {
      var item = new JsonObject();
      item.addProperty("resource", lease.fencedAs());
      item.addProperty("token", lease.token());
      item.addProperty("ttl_ms", lease.claim.ttl / Clock.MILLISECOND);
      item.addProperty("is_shared", lease.claim.options.isShared());
      if (hasBegun) {
        item.addProperty("has_begun", true);
      }
      if (lease.claim.options.isShared()) {
        item.addProperty("client", lease.claim.context.id);
      }
      array.add(item);
    }
    return array.toString();
  }

  private static IllegalArgumentException badResult(String result) {
    return Checks.invalid(
        "the result of the function for fence",
        result == null ? "null" : Json.quote(result),
        "the statement's result, which is a JSON array;"
            + " the function must run the statement, and return its value");
  }

  /** Makes the transaction fail, so that the application cannot commit it. */
  private static void abort(Session<?> session, Throwable original) {
    // A driver or a pool may send nothing for an interrupted thread.
    boolean wasInterrupted = Thread.interrupted();
    try {
      // With pgjdbc's autosave=always, the transaction survives an error. The second abort shows
      // it.
      if (!findsTransactionFailed(session) && !findsTransactionFailed(session)) {
        session.preventCommit.run();
      }
    } catch (Exception error) {
      original.addSuppressed(error);
    } finally {
      if (wasInterrupted) {
        Thread.currentThread().interrupt();
      }
    }
  }

  /** Runs the abort, and returns whether the transaction had failed before it. */
  private static boolean findsTransactionFailed(Session<?> session) {
    return sqlStates(failureOf(session.runner, ABORT, ABORT_ARGUMENT))
        .contains(IN_FAILED_TRANSACTION);
  }

  /** Runs a statement that is expected to fail. Returns its exception, or null. */
  private static Exception failureOf(StatementRunner<?> runner, String sql, String argument) {
    try {
      runner.run(sql, argument);
      return null;
    } catch (Exception expected) {
      return expected;
    }
  }

  /**
   * Throws the exception for the application, or returns if that is the driver's own. If the
   * database has rejected a token, that lease is lost.
   */
  private static void translateError(List<Lease> leases, Exception error) {
    List<MatchResult> tags =
        withCauses(error).stream()
            .flatMap(it -> REJECTION_TAG.matcher(Objects.toString(it.getMessage())).results())
            .toList();
    for (MatchResult tag : tags) {
      for (Lease lease : leases) {
        if (Long.toString(lease.token()).equals(tag.group(2))) {
          loseRejectedLease(lease, tag.group(1), tag.group(3), error);
        }
      }
    }
    List<String> states = sqlStates(error);
    boolean isOldSchema = tags.isEmpty() && (states.contains("LH001") || states.contains("LH003"));
    if (isOldSchema || states.contains("42883") || states.contains("3F000")) {
      String message =
          "the database has no fence, or an older one than this library needs;"
              + " run `leasehold data install-sql URL`";
      var missing = new LeaseholdException("FENCE_NOT_INSTALLED", message, Map.of());
      missing.initCause(error);
      throw missing;
    }
  }

  /** Marks the lease as lost, and throws the loss. The limit is the mark or the floor. */
  private static void loseRejectedLease(Lease lease, String code, String limit, Exception cause) {
    boolean isStale = code.equals("LH001");
    String token = Long.toString(lease.token());
    String format =
        isStale
            ? "stale fencing token %s of %s (highest seen: %s)"
            : "fencing token %s of %s is below the floor %s";
    String message = format.formatted(token, Json.quote(lease.fencedAs()), limit);
    String limitKey = isStale ? "mark_token" : "floor";
    var metadata = Map.of("resource", lease.fencedAs(), "token", token, limitKey, limit);
    String reason = isStale ? "STALE_TOKEN" : "BELOW_FLOOR";
    lease.claim.loseToStorage(
        "the database", new Failure(Kind.REFUSAL, reason, message, metadata, false, 0));
    try {
      lease.check();
    } catch (LeaseLostException loss) {
      loss.initCause(cause);
      throw loss;
    }
  }

  /** Frameworks wrap the driver's exception. The list is empty for null. */
  private static List<Throwable> withCauses(Throwable error) {
    var chain = new ArrayList<Throwable>();
    for (Throwable it = error; it != null && !chain.contains(it); it = it.getCause()) {
      chain.add(it);
    }
    return chain;
  }

  private static List<String> sqlStates(Throwable error) {
    var states = new ArrayList<String>();
    for (Throwable cause : withCauses(error)) {
      if (cause instanceof SQLException failure) {
        states.add(failure.getSQLState());
      }
    }
    return states;
  }

  /** Sends the live leases under the first prefix that this client may list. */
  private static <E extends Exception> void prune(
      List<Lease> leases, Session<E> session, JsonArray prefixes) throws E {
    ClientContext context = leases.get(0).claim.context;
    long ttl = leases.stream().mapToLong(lease -> lease.claim.ttl).min().orElseThrow();
    // The transaction is idle meanwhile, and the database ends it after one ttl.
    var deadline = new Deadline(Math.min(ttl / 4, LIST_TIMEOUT_MAX));
    String warning = null;
    for (JsonElement element : prefixes) {
      String prefix = element.getAsString();
      List<ResourceStatus> resources;
      try {
        // A stop notice interrupts the thread, but the work may still save its state.
        resources = new Listing(context, () -> deadline, CallRunner.uninterruptible()).read(prefix);
      } catch (LeaseholdException e) {
        warning = "the marks of " + Json.quote(prefix) + " were not pruned: " + e.getMessage();
        if (!e.reason().equals("NOT_ALLOWED")) {
          break;
        }
        warning += "; the client needs the permission `inspect`";
        continue;
      }
      var held = new JsonObject();
      for (ResourceStatus status : resources) {
        status.holder().ifPresent(oldest -> held.addProperty(status.resource(), oldest.token()));
      }
      var argument = new JsonObject();
      argument.addProperty("prefix", prefix);
      argument.add("held", held);
      session.runner.run(PRUNE, argument.toString());
      return;
    }
    Log.write(Level.WARNING, warning);
  }

  private static String select(Connection connection, String sql, String argument)
      throws SQLException {
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      statement.setString(1, argument);
      try (ResultSet result = statement.executeQuery()) {
        result.next();
        return result.getString(1);
      }
    }
  }
}
