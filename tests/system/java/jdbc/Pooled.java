import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import com.zaxxer.hikari.HikariDataSource;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import leasehold.client.Lease;
import leasehold.client.LeaseLostException;
import leasehold.client.Leasehold;
import org.springframework.dao.DataAccessException;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.SingleConnectionDataSource;

/** Fences the only connection of a HikariCP pool, with pgjdbc's option autosave. */
public class Pooled {
  private static final String URL = System.getenv("JDBC_URL");
  private static final String ADD = "update accounts set balance = balance + 1 returning balance";

  private final Leasehold client = Leasehold.fromEnv();
  private final HikariDataSource pool = new HikariDataSource();
  private final Connection admin = DriverManager.getConnection(URL);

  Pooled() throws SQLException {
    pool.setJdbcUrl(URL + "&autosave=always");
    pool.setMaximumPoolSize(1);
    pool.setAutoCommit(false);
  }

  public static void main(String[] arguments) throws Exception {
    var test = new Pooled();
    test.theFenceOutlastsAFailedStatement();
    test.aRejectionEndsTheConnectionWhoseTransactionHasSurvived();
    test.aFailedFenceWithAFunctionFailsTheCommitAndKeepsTheConnection();
    test.withoutAutosaveAFailedFenceKeepsTheConnection();
    test.aFunctionUnderAutocommitIsRejectedAndKeepsTheConnection();
    test.thePoolReplacesTheConnectionOfAPausedHolder();
  }

  void theFenceOutlastsAFailedStatement() throws SQLException {
    try (Connection connection = pool.getConnection()) {
      client.request("a").acquire().fence(connection);
      assertThrows(SQLException.class, () -> query(connection, "select 1 / 0"));
      assertEquals("30s", query(connection, "show idle_in_transaction_session_timeout"));
      query(connection, ADD);
      connection.commit();
    }
  }

  void aRejectionEndsTheConnectionWhoseTransactionHasSurvived() throws SQLException {
    String session = session();
    Lease lease = staleLease("b");
    Connection connection = pool.getConnection();
    query(connection, ADD);
    var loss = assertThrows(LeaseLostException.class, () -> lease.fence(connection));
    assertEquals("STALE_TOKEN", loss.reason());
    assertThrows(
        SQLException.class,
        () -> {
          try (connection) {
            connection.commit();
          }
        });
    assertNotEquals(session, session());
  }

  void aFailedFenceWithAFunctionFailsTheCommitAndKeepsTheConnection() throws SQLException {
    String session = session();
    Lease lease = staleLease("d");
    // The database rejects the first fence. At the second one, the library knows of the loss.
    for (int attempt = 0; attempt < 2; attempt++) {
      try (Connection connection = pool.getConnection()) {
        assertThrows(LeaseLostException.class, () -> fenceWithSpring(lease, connection));
        query(connection, ADD);
        var error = assertThrows(SQLException.class, connection::commit);
        assertTrue(error.getMessage().contains("the fence has failed"), error.getMessage());
      }
    }
    assertEquals(session, session());
  }

  void withoutAutosaveAFailedFenceKeepsTheConnection() throws SQLException {
    Lease lease = client.request("e").acquire();
    lease.release();
    try (Connection connection = DriverManager.getConnection(URL)) {
      connection.setAutoCommit(false);
      Thread.currentThread().interrupt();
      assertThrows(LeaseLostException.class, () -> lease.fence(connection));
      assertTrue(Thread.interrupted());
      var error = assertThrows(SQLException.class, () -> query(connection, ADD));
      assertEquals("25P02", error.getSQLState());
      connection.rollback();
      assertEquals("1", query(connection, "select 1"));
    }
  }

  void aFunctionUnderAutocommitIsRejectedAndKeepsTheConnection() throws SQLException {
    Lease lease = client.request("f").acquire();
    var error = assertThrows(DataAccessException.class, () -> fenceWithSpring(lease, admin));
    assertEquals("LH005", ((SQLException) error.getCause()).getSQLState());
    assertEquals("0", query(admin, "select count(*) from pg_cursors where is_holdable"));
    lease.check();
  }

  void thePoolReplacesTheConnectionOfAPausedHolder() throws Exception {
    String session = session();
    Connection connection = pool.getConnection();
    client.request("c").ttl(Duration.ofSeconds(2)).acquire().fence(connection);
    while (query(admin, "select count(*) from pg_stat_activity where pid = " + session)
        .equals("1")) {
      Thread.sleep(10);
    }
    assertThrows(
        SQLException.class,
        () -> {
          try (connection) {
            query(connection, ADD);
          }
        });
    assertNotEquals(session, session());
  }

  private Lease staleLease(String resource) throws SQLException {
    Lease lease = client.request(resource).acquire();
    try (Connection successor = DriverManager.getConnection(URL)) {
      successor.setAutoCommit(false);
      query(successor, "select leasehold.fence('%s', %s)".formatted(resource, lease.token() + 1));
      successor.commit();
    }
    return lease;
  }

  private static void fenceWithSpring(Lease lease, Connection connection) {
    var jdbc = new JdbcTemplate(new SingleConnectionDataSource(connection, true));
    lease.fence((sql, argument) -> jdbc.queryForObject(sql, String.class, argument));
  }

  private String session() throws SQLException {
    try (Connection connection = pool.getConnection()) {
      return query(connection, "select pg_backend_pid()");
    }
  }

  private static String query(Connection connection, String sql) throws SQLException {
    try (Statement statement = connection.createStatement();
        ResultSet rows = statement.executeQuery(sql)) {
      rows.next();
      return rows.getString(1);
    }
  }
}
