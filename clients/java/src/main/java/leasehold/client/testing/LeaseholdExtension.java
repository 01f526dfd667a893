package leasehold.client.testing;

import leasehold.client.Leasehold;
import leasehold.client.Store;
import org.junit.jupiter.api.extension.ExtensionContext;
import org.junit.jupiter.api.extension.ExtensionContext.Namespace;
import org.junit.jupiter.api.extension.ParameterContext;
import org.junit.jupiter.api.extension.ParameterResolver;

/**
 * A JUnit 5 extension that gives each test its own cluster. It resolves parameters of the types
 * {@link TestCluster}, {@link Leasehold} and {@link Store}. If a {@code @BeforeAll} method or the
 * constructor has such a parameter, all tests of the class share one cluster.
 *
 * <pre>{@code
 * @ExtendWith(LeaseholdExtension.class)
 * class ReportTest {
 *   @Test
 *   void aLateWriteIsRefused(TestCluster cluster) {
 *     Lease lease = cluster.client().request("jobs/report").acquire();
 *     cluster.takeOver("jobs/report");
 *     assertThrows(LeaseLostException.class, () -> cluster.store().fenced(lease).put("a", "b"));
 *   }
 * }
 * }</pre>
 */
public final class LeaseholdExtension implements ParameterResolver {
  /** JUnit closes the first interface before version 5.13, and the second since. */
  private record Resource(TestCluster cluster)
      implements ExtensionContext.Store.CloseableResource, AutoCloseable {
    @Override
    public void close() {
      cluster.close();
    }
  }

  /** JUnit calls this constructor. */
  public LeaseholdExtension() {}

  @Override
  public boolean supportsParameter(ParameterContext parameter, ExtensionContext context) {
    Class<?> type = parameter.getParameter().getType();
    return type == TestCluster.class || type == Leasehold.class || type == Store.class;
  }

  @Override
  public Object resolveParameter(ParameterContext parameter, ExtensionContext context) {
    TestCluster cluster =
        context
            .getStore(Namespace.create(LeaseholdExtension.class))
            .getOrComputeIfAbsent(
                "cluster", key -> new Resource(TestCluster.start()), Resource.class)
            .cluster();
    Class<?> type = parameter.getParameter().getType();
    return type == Leasehold.class
        ? cluster.client()
        : type == Store.class ? cluster.store() : cluster;
  }
}
