package leasehold.client;

import static java.lang.reflect.Proxy.newProxyInstance;
import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.TTL;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.Method;
import java.sql.Connection;
import java.sql.PreparedStatement;
import java.sql.ResultSet;
import java.util.ArrayList;
import java.util.List;
import java.util.concurrent.atomic.AtomicBoolean;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

/** The database is a stub here. The tests with a real one are in tests/system. */
@ExtendWith(LeaseholdExtension.class)
class SqlFenceTest {
  private static final String DENIAL =
      "{\"code\":\"permission_denied\",\"reason\":\"NOT_ALLOWED\",\"message\":\"denied\"}";

  /** Its fence asks for a prune of "a/" or "a/b/". */
  private record Database(List<Object> parameters) implements InvocationHandler {
    /** Returns the parameters of the prune. */
    static List<Object> fence(Lease lease) throws Exception {
      var database = new Database(new ArrayList<>());
      lease.fence(database.as(Connection.class));
      return database.parameters.subList(1, database.parameters.size());
    }

    @Override
    public Object invoke(Object proxy, Method method, Object[] arguments) {
      return switch (method.getName()) {
        case "getAutoCommit" -> false;
        case "next" -> true;
        case "setString" -> parameters.add(arguments[1]);
        case "getString" -> "[\"a/\", \"a/b/\"]";
        case "prepareStatement" -> as(PreparedStatement.class);
        case "executeQuery" -> as(ResultSet.class);
        default -> null;
      };
    }

    private <T> T as(Class<T> type) {
      return type.cast(newProxyInstance(getClass().getClassLoader(), new Class<?>[] {type}, this));
    }
  }

  @Test
  void aPruneWorksOnAnInterruptedThread(Leasehold client) throws Exception {
    Lease lease = client.request("a/b/c").acquire();
    Thread.currentThread().interrupt();

    assertEquals(List.of("a/", "{\"a/b/c\":" + lease.token() + "}"), Database.fence(lease));
    assertTrue(Thread.interrupted());
  }

  @Test
  void aPruneUsesTheNextPrefixAfterADenial(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()));
        Lease lease = client.request("a/b/c").acquire()) {
      var isDenied = new AtomicBoolean();
      String denial = "HTTP/1.1 403 \r\ncontent-length: " + DENIAL.length() + "\r\n\r\n" + DENIAL;
      proxy.edit =
          (connection, response) ->
              response.contains("/proto") && !isDenied.getAndSet(true) ? denial : response;

      assertEquals("a/b/", Database.fence(lease).get(0));
    }
  }

  @Test
  void aFenceSucceedsWithoutAPruneIfTheClusterDoesNotAnswer(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()).timeout(HOUR));
        Lease lease = client.request("a/b/c").ttl(TTL).acquire()) {
      proxy.drops = request -> request.contains("/List");

      assertEquals(List.of(), Database.fence(lease));
    }
  }
}
