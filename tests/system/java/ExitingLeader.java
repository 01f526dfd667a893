import java.time.Duration;
import java.util.concurrent.CompletableFuture;
import leasehold.client.Leasehold;

/** The work calls exit, and a shutdown hook waits for the work for ever. */
public class ExitingLeader {
  public static void main(String[] arguments) {
    Runtime.getRuntime().addShutdownHook(new Thread(new CompletableFuture<Void>()::join));
    Leasehold.fromEnv()
        .request("leader")
        .ttl(Duration.ofSeconds(3))
        .run(
            lease -> {
              System.out.println("leading");
              System.exit(3);
            });
  }
}
