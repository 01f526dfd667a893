package leasehold.client;

/**
 * Runs one statement of {@link Lease#fence(StatementRunner)} in the application's transaction.
 *
 * @param <E> the checked exception that the driver or the framework can throw
 */
@FunctionalInterface
public interface StatementRunner<E extends Exception> {
  /**
   * Runs {@code sql} with {@code argument} for its only placeholder {@code ?}, and returns the only
   * value of its only row. It must throw the driver's exception, which it may wrap.
   */
  String run(String sql, String argument) throws E;
}
