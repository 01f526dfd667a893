package leasehold.client;

import static java.util.Collections.nCopies;
import static leasehold.client.Support.TTL;
import static leasehold.client.Support.assertFails;
import static leasehold.client.Support.await;
import static leasehold.client.Support.awaitRenewal;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.time.Duration;
import java.util.concurrent.atomic.AtomicInteger;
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

  @Test
  void theAddressOfAnotherServerIsNamedInTheError(TestCluster cluster) {
    String store = cluster.environment().get("LEASEHOLD_STORE");
    try (var client =
        new Leasehold(cluster.config().endpoints(store).timeout(Duration.ofSeconds(3)))) {
      assertFails(UnavailableException.class, "the right server", () -> client.get("a"));
    }
  }
}
