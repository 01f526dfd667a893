import jakarta.servlet.ServletContextEvent;
import jakarta.servlet.ServletContextListener;
import leasehold.client.Lease;
import leasehold.client.Leasehold;
import leasehold.client.Observer;
import leasehold.client.Store;

/** Bundles the library, and holds a lease and an observer until Tomcat undeploys it. */
public class WebApplication implements ServletContextListener {
  private final Leasehold client = Leasehold.fromEnv();
  private final Store store = Store.fromEnv();
  private final Observer observer = client.observe("leader");
  private Lease lease;

  @Override
  public void contextInitialized(ServletContextEvent event) {
    client.request("migration").run(held -> store.fenced(held).put("status", "done"));
    lease = client.request("leader").acquire();
    observer.next();
  }

  @Override
  public void contextDestroyed(ServletContextEvent event) {
    client.close();
    store.close();
    lease.release();
    System.out.println("closed");
  }
}
