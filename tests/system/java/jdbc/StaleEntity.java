import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertThrows;

import java.util.Map;
import javax.persistence.EntityManager;
import javax.persistence.EntityManagerFactory;
import javax.persistence.Persistence;
import leasehold.client.LeaseLostException;
import leasehold.client.Leasehold;

/** Runs the guide's JpaPayments with EclipseLink. The payments of 1 and 10 must both count. */
public class StaleEntity {
  public static void main(String[] arguments) {
    var settings = Map.of("javax.persistence.jdbc.url", System.getenv("JDBC_URL"));
    EntityManagerFactory factory = Persistence.createEntityManagerFactory("accounts", settings);
    EntityManager stale = factory.createEntityManager();
    EntityManager other = factory.createEntityManager();
    var request = Leasehold.fromEnv().request("account/7");

    stale.getTransaction().begin();
    assertEquals(0, stale.find(Account.class, "7").getBalance());

    other.getTransaction().begin();
    request.run(lease -> JpaPayments.pay(lease, other, "7", 1));
    other.getTransaction().commit();

    request.run(lease -> JpaPayments.pay(lease, stale, "7", 10));
    stale.getTransaction().commit();

    var released = request.acquire();
    released.release();
    other.getTransaction().begin();
    other.find(Account.class, "7").setBalance(-1);
    assertThrows(LeaseLostException.class, () -> JpaPayments.pay(released, other, "7", 100));
    assertThrows(RuntimeException.class, other.getTransaction()::commit);
  }
}
