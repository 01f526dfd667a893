import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import java.io.PrintStream;
import java.sql.Connection;
import java.sql.DriverManager;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.sql.SQLException;
import java.sql.Statement;
import java.time.Duration;
import java.util.List;
import java.util.Objects;
import leasehold.client.Lease;
import leasehold.client.LeaseLostException;
import leasehold.client.LeaseRequest;
import leasehold.client.LeaseSet;
import leasehold.client.Leasehold;
import leasehold.client.LeaseholdException;

/** Runs the commands of test_libraries.py with the Java library and pgjdbc. */
public class JdbcDriver {
  /** Like the exception of a framework, it is unchecked and does not quote its cause. */
  private static class FrameworkException extends RuntimeException {
    private static final long serialVersionUID = 1;

    FrameworkException(SQLException cause) {
      super("could not execute the query", cause);
    }
  }

  private final Leasehold client = Leasehold.fromEnv();
  private final String url;
  private final boolean usesFunction;
  private Connection connection;
  private LeaseSet set;

  JdbcDriver(String url, boolean usesFunction) {
    this.url = url;
    this.usesFunction = usesFunction;
  }

  public static void main(String[] arguments) throws IOException {
    String url =
        "jdbc:postgresql://%s:%s/postgres?sslmode=disable&user=%s"
            .formatted(arguments[1], arguments[2], arguments[3]);
    boolean isPooled = "1".equals(System.getenv("POOLED"));
    var driver =
        new JdbcDriver(
            url + (isPooled ? "&prepareThreshold=0" : ""), arguments[0].equals("jdbc-function"));
    var input = new BufferedReader(new InputStreamReader(System.in, UTF_8));
    var output = new PrintStream(System.out, true, UTF_8);
    for (String line; (line = input.readLine()) != null; ) {
      output.println(driver.answer(List.of(line.split("\t"))).replace('\n', ' '));
    }
  }

  private String answer(List<String> fields) {
    try {
      String value = execute(fields);
      return value.isEmpty() ? "ok" : "ok\t" + value;
    } catch (LeaseLostException e) {
      return "lost\t" + e.getMessage();
    } catch (SQLException e) {
      return describe(e);
    } catch (FrameworkException e) {
      return describe((SQLException) e.getCause());
    } catch (RuntimeException e) {
      return "error\t-\t" + e;
    }
  }

  private static String describe(SQLException error) {
    return "error\t" + Objects.toString(error.getSQLState(), "-") + "\t" + error.getMessage();
  }

  private String execute(List<String> fields) throws SQLException {
    switch (fields.get(0)) {
      case "acquire" -> {
        return acquire(fields.get(1), fields.get(2), fields.subList(3, fields.size()));
      }
      case "sql" -> {
        return query(fields.get(1));
      }
      case "begin" -> begin();
      case "fence" -> fence();
      case "commit", "rollback" -> end(fields.get(0).equals("commit"));
      case "check" -> set.check();
      case "release" -> set.release();
      default -> throw new IllegalArgumentException("unknown command: " + fields);
    }
    return "";
  }

  private String acquire(String ttl, String kind, List<String> names) {
    try {
      if (set != null) {
        set.close();
      }
    } catch (LeaseholdException e) {
      System.err.println("the previous lease: " + e);
    }
    LeaseRequest request =
        client
            .request(names)
            .ttl(Duration.ofMillis(Long.parseLong(ttl)))
            .waitUpTo(Duration.ofSeconds(60));
    request = kind.equals("shared") ? request.shared() : request;
    set = (kind.equals("slot") ? request.slots(2) : request).acquireAll();
    return Long.toString(set.get(names.get(0)).token());
  }

  private Connection connection() throws SQLException {
    if (connection == null) {
      connection = DriverManager.getConnection(url);
    }
    return connection;
  }

  private void begin() throws SQLException {
    if (connection != null && connection.isClosed()) {
      connection = null;
    }
    connection().setAutoCommit(false);
  }

  private void fence() throws SQLException {
    List<Lease> leases = set.leases();
    if (usesFunction && leases.size() == 1) {
      leases.get(0).fence(this::runAsFramework);
    } else if (usesFunction) {
      set.fence(this::runAsFramework);
    } else if (leases.size() == 1) {
      leases.get(0).fence(connection());
    } else {
      set.fence(connection());
    }
  }

  private String runAsFramework(String sql, String argument) {
    try (PreparedStatement statement = connection().prepareStatement(sql)) {
      statement.setString(1, argument);
      ResultSet rows = statement.executeQuery();
      rows.next();
      return rows.getString(1);
    } catch (SQLException e) {
      throw new FrameworkException(e);
    }
  }

  private String query(String sql) throws SQLException {
    try (Statement statement = connection().createStatement()) {
      ResultSet rows = statement.execute(sql) ? statement.getResultSet() : null;
      return rows != null && rows.next() ? Objects.toString(rows.getString(1), "") : "";
    }
  }

  private void end(boolean commits) throws SQLException {
    try {
      if (commits) {
        connection().commit();
      } else if (!connection().getAutoCommit()) {
        connection().rollback();
      }
    } catch (SQLException e) {
      // pgjdbc does not always know that the server has ended the session.
      connection.close();
      connection = null;
      throw e;
    }
    connection.setAutoCommit(true);
  }
}
