import java.time.Duration;
import java.util.concurrent.Semaphore;
import java.util.concurrent.locks.LockSupport;
import leasehold.client.ClientConfig;
import leasehold.client.Lease;
import leasehold.client.Leasehold;
import leasehold.client.UnavailableException;

/** Holds a lease, and then uses up all threads that the process may have. */
public class WithoutThreads {
  public static void main(String[] arguments) throws InterruptedException {
    var unused = new Leasehold(ClientConfig.fromEnv().timeout(Duration.ofSeconds(1)));
    var request = Leasehold.fromEnv().request("a").ttl(Duration.ofSeconds(6));
    Lease lease = request.maxHold(Duration.ofSeconds(3)).acquire();
    var notice = new Semaphore(0);
    lease.onNotice(notice::release);
    try {
      while (true) {
        new Thread(LockSupport::park).start();
      }
    } catch (OutOfMemoryError limit) {
      System.out.println("no threads");
    }
    try {
      unused.request("b").acquire();
    } catch (UnavailableException e) {
      System.out.println(e.getMessage());
    }
    notice.acquire();
    System.out.println("notice");
    Runtime.getRuntime().halt(0);
  }
}
