/**
 * Leases with fencing tokens, from a Leasehold cluster.
 *
 * <pre>{@code
 * try (var client = Leasehold.fromEnv(); var store = Store.fromEnv()) {
 *   client.request("jobs/report").waitUpTo(Duration.ofMinutes(10))
 *       .run(lease -> store.fenced(lease).put("status", "done"));
 * }
 * }</pre>
 *
 * <p>Start at {@link leasehold.client.Leasehold}. All exceptions are unchecked. An invalid argument
 * or setting causes an {@link IllegalArgumentException}, unless only the server can detect it. An
 * interrupted wait throws {@link java.util.concurrent.CancellationException}, and leaves the
 * thread's interrupt status set. Every other failure is a {@link
 * leasehold.client.LeaseholdException}.
 *
 * <p>The library logs to the {@link System.Logger} {@code leasehold.client}.
 */
package leasehold.client;
