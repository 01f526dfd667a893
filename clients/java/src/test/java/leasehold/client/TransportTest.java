package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;
import static java.util.Collections.nCopies;
import static leasehold.client.Support.TTL;
import static leasehold.client.Support.assertFails;
import static leasehold.client.Support.await;
import static leasehold.client.Support.awaitRenewal;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.io.ByteArrayOutputStream;
import java.io.EOFException;
import java.io.IOException;
import java.net.InetAddress;
import java.net.ProtocolException;
import java.net.ServerSocket;
import java.net.Socket;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.regex.Pattern;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.extension.ExtendWith;

@ExtendWith(LeaseholdExtension.class)
class TransportTest {
  @Test
  void aLeaseSurvivesTheSilentLossOfAllItsConnections(TestCluster cluster) throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client =
            new Leasehold(
                cluster.config().endpoints(String.join(",", nCopies(9, proxy.address()))))) {
      Lease lease = client.request("a").ttl(TTL).acquire();
      awaitRenewal(lease);
      int last = proxy.accepted.get();
      proxy.edit = (connection, response) -> connection <= last ? "" : response;

      awaitRenewal(lease);
      assertTrue(client.stats().failedRenewals() > 0);
      assertEquals(lease.token(), client.get("a").get(0).token());
      lease.release();
    }
  }

  @Test
  void aResponseWithoutItsBodyTimesOutAndItsConnectionIsClosed(TestCluster cluster)
      throws Exception {
    try (var proxy = new Proxy(cluster.environment().get("LEASEHOLD_ENDPOINTS"));
        var client = new Leasehold(cluster.config().endpoints(proxy.address()).timeout(TTL))) {
      var cut = new AtomicInteger();
      proxy.edit =
          (connection, response) -> {
            cut.addAndGet(response.contains("{") ? 1 : 0);
            return response.replaceFirst("(?s)\\{.*", "");
          };
      assertFails(UnavailableException.class, "no response from", () -> client.get("a"));
      assertTrue(cut.get() > 0);
      await(() -> proxy.open.get() == 0);
    }
  }

  /** Two proxies make one node look like a follower with the id 1, and a leader with the id 2. */
  @Test
  void callsFollowALeaderHintButNotToANodeThatHasFailed(TestCluster cluster) throws Exception {
    String node = cluster.environment().get("LEASEHOLD_ENDPOINTS");
    try (var follower = new Proxy(node);
        var leader = new Proxy(node);
        var client =
            new Leasehold(cluster.config().endpoints(follower.address(), leader.address()))) {
      follower.edit =
          (n, it) -> asNode(1, it).replaceFirst("\r\n", "\r\nLeasehold-Leader-Id: 2\r\n");
      // The follower is the first to answer, and so gets the first call.
      leader.edit =
          (n, it) -> {
            await(() -> follower.count("Acquire") > 0);
            return asNode(2, it);
          };
      await(() -> client.request("a").tryRun(lease -> {}) && leader.count("Cancel") > 5);
      assertTrue(leader.count("Acquire") >= 5);

      var dropped = new AtomicInteger();
      leader.drops = request -> !request.contains("/Acquire") || dropped.incrementAndGet() > 0;
      for (int count = 0; count < 20; count++) {
        client.request("a").acquire().release();
      }
      assertTrue(dropped.get() > 0 && dropped.get() < 10, dropped.toString());
    }
  }

  /** Edits a response to Status without changing its length. No node says that it leads. */
  private static String asNode(int id, String response) {
    return Pattern.compile("\"nodeId\": ?\"[0-9]+\"")
        .matcher(response.replace("NODE_ROLE_LEADER", "NODE_ROLE_FUTURE"))
        .replaceFirst(
            old -> ("%-" + old.group().length() + "s").formatted("\"nodeId\":\"" + id + "\""));
  }

  @Test
  void aWriteDoesNotUseAConnectionThatTheServerHasClosed(TestCluster cluster, Leasehold client)
      throws Exception {
    try (var relay = new Proxy(cluster.environment().get("LEASEHOLD_STORE"));
        var store = new Store(cluster.config().stores(relay.address()))) {
      // A write under a grant fails if its connection breaks, because it is never retried.
      FencedStore data = store.fenced(client.request("a").acquire().grant());
      data.put("k", "first");
      relay.closeConnections();
      data.put("k", "second");
      assertTrue(relay.accepted.get() > 1);
    }
  }

  /** A load balancer may frame a response in any way that HTTP/1.1 allows. */
  @Test
  void aResponseMayBeChunkedOrEndWithItsConnection() throws Exception {
    String chunked =
        "HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n";
    assertEquals(
        "200 hello, world!",
        exchange(chunked + "3;a=b\r\nhel\r\nA\r\nlo, world!\r\n0\r\nA: b\r\n\r\n"));
    assertEquals("503 hello", exchange("HTTP/1.0 503\r\n\r\nhello"));
    assertThrows(EOFException.class, () -> exchange(chunked + "3\r\nhel\r\n"));
    assertThrows(
        EOFException.class, () -> exchange("HTTP/1.1 200 OK\r\nContent-Length: 9\r\n\r\nhello"));
    assertThrows(
        ProtocolException.class, () -> exchange("HTTP/1.1 200 OK\r\nContent-Length: -1\r\n\r\n"));
    assertThrows(ProtocolException.class, () -> exchange("SSH-2.0\r\n"));
  }

  private static String exchange(String response) throws IOException {
    try (var listener = new ServerSocket(0, 1, InetAddress.getLoopbackAddress())) {
      var address = new Address("localhost", listener.getLocalPort());
      var connection =
          new Connection(new Endpoint(address, listener.getInetAddress(), new Threads()), null);
      connection.connect();
      connection.open();
      try (Socket server = listener.accept()) {
        server.getOutputStream().write(response.getBytes(UTF_8));
        server.shutdownOutput();
        int status = connection.post("/", List.of(), new byte[0]);
        var body = new ByteArrayOutputStream();
        connection.readBody(body::writeBytes);
        return status + " " + body.toString(UTF_8);
      } finally {
        connection.close();
      }
    }
  }

  @Test
  void theAddressOfAnotherServerIsNamedInTheError(TestCluster cluster) {
    String store = cluster.environment().get("LEASEHOLD_STORE");
    try (var client =
        new Leasehold(cluster.config().endpoints(store).timeout(Duration.ofSeconds(3)))) {
      assertFails(UnavailableException.class, "the right server", () -> client.get("a"));
    }
  }
}
