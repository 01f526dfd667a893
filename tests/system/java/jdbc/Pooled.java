import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertNotEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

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
    test.aRefusalKeepsTheConnectionAndAllowsNoProtectedWrite();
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

  void aRefusalKeepsTheConnectionAndAllowsNoProtectedWrite() throws SQLException {
    String session = session();
    try (Connection connection = pool.getConnection()) {
      query(connection, "select leasehold.fence('b', " + (1L << 62) + ")");
      connection.commit();
      Lease lease = client.request("b").acquire();
      var loss = assertThrows(LeaseLostException.class, () -> lease.fence(connection));
      assertEquals("STALE_TOKEN", loss.reason());
      assertEquals("1", query(connection, "select 1"), "autosave keeps the transaction open");
      assertThrows(SQLException.class, () -> query(connection, ADD));
    }
    assertEquals(session, session());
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
