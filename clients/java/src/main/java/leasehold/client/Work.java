package leasehold.client;

/**
 * Work that runs under a lease.
 *
 * @param <E> the checked exception that the work may throw
 */
@FunctionalInterface
public interface Work<E extends Exception> {
  /** Does the work. It should return soon after {@link Lease#shouldStop} has become true. */
  void run(Lease lease) throws E;

  /**
   * Work with a result.
   *
   * @param <T> the result
   * @param <E> the checked exception that the work may throw
   */
  @FunctionalInterface
  interface WithResult<T, E extends Exception> {
    /** Like {@link Work#run}. */
    T call(Lease lease) throws E;
  }
}
