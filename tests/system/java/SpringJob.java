import java.nio.file.Files;
import java.nio.file.Path;
import java.time.Duration;
import leasehold.client.Lease;
import leasehold.client.Leasehold;
import leasehold.client.Store;
import org.springframework.beans.factory.support.RootBeanDefinition;
import org.springframework.context.support.GenericApplicationContext;
import org.springframework.scheduling.concurrent.ThreadPoolTaskScheduler;

/** Spring closes the client and the store, and only then waits for a job that holds a lease. */
public class SpringJob {
  public static void main(String[] arguments) {
    var scheduler = new RootBeanDefinition(ThreadPoolTaskScheduler.class);
    scheduler.getPropertyValues().add("waitForTasksToCompleteOnShutdown", true);
    scheduler.getPropertyValues().add("awaitTerminationSeconds", 120);
    var spring = new GenericApplicationContext();
    spring.registerBeanDefinition("scheduler", scheduler); // The first bean is destroyed last.
    for (Class<?> type : new Class<?>[] {Leasehold.class, Store.class}) {
      var bean = new RootBeanDefinition(type);
      bean.setFactoryMethodName("fromEnv");
      spring.registerBeanDefinition(type.getName(), bean);
    }
    spring.refresh();
    spring.registerShutdownHook();
    Leasehold client = spring.getBean(Leasehold.class);
    Store store = spring.getBean(Store.class);
    spring.getBean(ThreadPoolTaskScheduler.class).submit(() -> work(client, store));
  }

  private static Void work(Leasehold client, Store store) throws InterruptedException {
    Lease lease = client.request("invoices").ttl(Duration.ofSeconds(6)).acquire();
    System.out.println("began");
    lease.awaitNotice();
    for (Duration left = lease.remaining(); lease.remaining().compareTo(left) <= 0; ) {
      left = lease.remaining();
      Thread.sleep(10);
    }
    System.out.println("renewed after the notice");
    while (!Files.exists(Path.of("finish"))) {
      Thread.sleep(10);
    }
    store.fenced(lease).put("status", "saved");
    lease.release();
    return null;
  }
}
