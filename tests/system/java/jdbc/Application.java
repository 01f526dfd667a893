import com.zaxxer.hikari.HikariDataSource;
import java.io.BufferedReader;
import java.io.IOException;
import java.io.InputStreamReader;
import leasehold.client.Leasehold;
import org.springframework.aop.framework.ProxyFactory;
import org.springframework.jdbc.core.JdbcTemplate;
import org.springframework.jdbc.datasource.DataSourceTransactionManager;
import org.springframework.transaction.annotation.AnnotationTransactionAttributeSource;
import org.springframework.transaction.interceptor.TransactionInterceptor;

/** Runs the guide's PaymentService with HikariCP. Each line of stdin starts a payment of 100. */
public class Application {
  /** The proxy needs an interface, because Debian's Spring cannot generate subclasses. */
  public interface Payer {
    void pay(String account, long amount);
  }

  static class Service extends PaymentService implements Payer {
    Service(JdbcTemplate jdbc) {
      super(Leasehold.fromEnv(), jdbc);
    }
  }

  public static void main(String[] arguments) throws IOException {
    var pool = new HikariDataSource();
    pool.setJdbcUrl(System.getenv("JDBC_URL"));
    pool.setMaximumPoolSize(2);
    var proxies = new ProxyFactory(new Service(new JdbcTemplate(pool)));
    proxies.addAdvice(
        new TransactionInterceptor(
            new DataSourceTransactionManager(pool), new AnnotationTransactionAttributeSource()));
    var service = (Payer) proxies.getProxy();
    var input = new BufferedReader(new InputStreamReader(System.in));
    while (input.readLine() != null) {
      new Thread(
              () -> {
                service.pay("7", 100);
                System.out.println("paid");
              })
          .start();
    }
  }
}
