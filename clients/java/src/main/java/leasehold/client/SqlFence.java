package leasehold.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import java.lang.System.Logger.Level;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.util.List;
import java.util.Map;
import java.util.Objects;
import java.util.regex.Matcher;
import java.util.regex.Pattern;
import leasehold.client.Failure.Kind;

/**
 * Calls the fence in the application's PostgreSQL transaction. The rules are in the SQL functions.
 *
 * <p>Only this class has code that uses the module java.sql, so other programs run without it.
 */
final class SqlFence {
  /** The driver adds a prefix, and further lines. */
  private static final Pattern REFUSAL = Pattern.compile("token (\\d+) of [^\\n]*");

  private static final long LIST_TIMEOUT_MAX = 2 * Clock.SECOND;

  private SqlFence() {}

  /** See {@link Lease#fence}. */
  static void fence(List<Lease> leases, Connection connection) throws SQLException {
    Objects.requireNonNull(connection, "the connection");
    leases.forEach(Lease::check);
    if (connection.getAutoCommit()) {
      throw new IllegalStateException(
          "the connection is in autocommit mode, but a fence protects only its own transaction;"
              + " call setAutoCommit(false) first, or use @Transactional");
    }
    String prefixes;
    try {
      prefixes = select(connection, "select leasehold.fence_leases(?)", toJson(leases));
    } catch (SQLException e) {
      switch (Objects.toString(e.getSQLState())) {
        case "LH001" -> loseRefusedLease(leases, "STALE_TOKEN", e);
        case "LH003" -> loseRefusedLease(leases, "BELOW_FLOOR", e);
        case "42883", "3F000" -> throw notInstalled(e);
        default -> {}
      }
      throw e;
    }
    if (prefixes != null) {
      prune(leases, connection, JsonParser.parseString(prefixes).getAsJsonArray());
    }
  }

  private static String toJson(List<Lease> leases) {
    var array = new JsonArray();
    for (Lease lease : leases) {
      var item = new JsonObject();
      item.addProperty("resource", lease.fencedAs());
      item.addProperty("token", lease.token());
      item.addProperty("ttl_ms", lease.claim.ttl / Clock.MILLISECOND);
      item.addProperty("is_shared", lease.claim.options.isShared());
      item.addProperty("has_begun", true); // The caller has checked the autocommit mode.
      array.add(item);
    }
    return array.toString();
  }

  private static LeaseholdException notInstalled(SQLException cause) {
    String message =
        "the database has no fence, or an old one; run `leasehold data install-sql URL`";
    var error = new LeaseholdException("FENCE_NOT_INSTALLED", message, Map.of());
    error.initCause(cause);
    return error;
  }

  /** Throws the loss of the lease that the error names. Returns if it names none of these. */
  private static void loseRefusedLease(List<Lease> leases, String reason, SQLException error) {
    Matcher refusal = REFUSAL.matcher(Objects.toString(error.getMessage()));
    if (!refusal.find()) {
      return;
    }
    for (Lease lease : leases) {
      if (Long.toString(lease.token()).equals(refusal.group(1))) {
        lease.claim.loseToStorage(
            "the database", Failure.notApplied(Kind.REFUSAL, reason, refusal.group()));
        try {
          lease.check();
        } catch (LeaseLostException loss) {
          loss.initCause(error);
          throw loss;
        }
      }
    }
  }

  /** Sends the live leases under the first prefix that this client may list. */
  private static void prune(List<Lease> leases, Connection connection, JsonArray prefixes)
      throws SQLException {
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
      var tokens = new JsonObject();
      for (ResourceStatus status : resources) {
        status.holder().ifPresent(oldest -> tokens.addProperty(status.resource(), oldest.token()));
      }
      select(connection, "select leasehold.prune_at_commit(?, ?)", prefix, tokens.toString());
      return;
    }
    Log.write(Level.WARNING, warning);
  }

  private static String select(Connection connection, String sql, String... parameters)
      throws SQLException {
    try (PreparedStatement statement = connection.prepareStatement(sql)) {
      for (int i = 0; i < parameters.length; i++) {
        statement.setString(i + 1, parameters[i]);
      }
      try (ResultSet result = statement.executeQuery()) {
        result.next();
        return result.getString(1);
      }
    }
  }
}
