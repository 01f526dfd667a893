import jakarta.servlet.ServletContextEvent;
import jakarta.servlet.ServletContextListener;
import java.io.File;
import java.time.Duration;
import java.util.concurrent.locks.LockSupport;
import leasehold.client.Lease;
import leasehold.client.Leasehold;
import leasehold.client.Store;

/** Its job outlives the undeploy. The library has not renewed, written or released before. */
public class WebJob implements ServletContextListener, Runnable {
  private final Leasehold client = Leasehold.fromEnv();
  private final Store store = Store.fromEnv();
  private final Lease lease = client.request("job").ttl(Duration.ofSeconds(6)).acquire();
  private final File undeployed = new File("undeployed");

  @Override
  public void contextInitialized(ServletContextEvent event) {
    new Thread(this).start();
  }

  @Override
  public void contextDestroyed(ServletContextEvent event) {
    client.close();
    store.close();
  }

  @Override
  public void run() {
    do {
      LockSupport.parkNanos(10_000_000);
    } while (!undeployed.exists());
    for (Duration left = lease.remaining(); lease.remaining().compareTo(left) <= 0; lease.check()) {
      left = lease.remaining();
      LockSupport.parkNanos(10_000_000);
    }
    store.fenced(lease).put("status", "saved");
    lease.release();
  }
}
