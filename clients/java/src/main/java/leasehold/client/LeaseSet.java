package leasehold.client;

import java.sql.Connection;
import java.sql.SQLException;
import java.util.List;
import java.util.NoSuchElementException;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.function.ObjLongConsumer;
import leasehold.client.Claim.Ending;

/** The leases of {@link LeaseRequest#acquireAll}. It is thread-safe. */
public final class LeaseSet implements AutoCloseable {
  private final List<Lease> leases;
  private final ClientContext context;
  private volatile boolean isEnded;

  LeaseSet(List<Lease> leases, ClientContext context) {
    this.leases = leases;
    this.context = context;
  }

  /** Returns the leases, in byte order of their resources. */
  public List<Lease> leases() {
    return leases;
  }

  /**
   * Returns the lease on a resource.
   *
   * @throws NoSuchElementException if the set has none
   */
  public Lease get(String resource) {
    return leases.stream()
        .filter(lease -> lease.resource().equals(resource))
        .findAny()
        .orElseThrow(
            () -> new NoSuchElementException(Json.quote(resource) + " is not in " + leases));
  }

  /** Calls {@link Lease#check} for each lease. */
  public void check() {
    leases.forEach(Lease::check);
  }

  /** Like {@link Lease#fence(Connection)}, for all leases in one statement. */
  public void fence(Connection connection) throws SQLException {
    SqlFence.fence(leases, connection);
  }

  /** Like {@link Lease#fence(StatementRunner)}, for all leases in one statement. */
  public <E extends Exception> void fence(StatementRunner<E> runner) throws E {
    SqlFence.fence(leases, runner);
  }

  /** Returns whether {@link Lease#shouldStop} is true for any lease. */
  public boolean shouldStop() {
    return leases.stream().anyMatch(Lease::shouldStop);
  }

  /** Like {@link Lease#onNotice}, for the first lease whose work must stop. */
  public void onNotice(Runnable listener) {
    var isCalled = new AtomicBoolean();
    for (Lease lease : leases) {
      lease.onNotice(
          () -> {
            if (!isCalled.getAndSet(true)) {
              listener.run();
            }
          });
    }
  }

  /**
   * Calls {@link Lease#release} for all leases, even if one fails. If one lease has had a stop
   * notice or was lost, the history says "abandoned" for all.
   */
  public void release() {
    end(Ending.RELEASE);
  }

  /** Calls {@link Lease#abandon} for all leases, even if one fails. */
  public void abandon() {
    end(Ending.ABANDON);
  }

  /** Like {@link Lease#close}, for all leases. After a release of the set, it does nothing. */
  @Override
  public void close() {
    if (!isEnded) {
      var open = leases.stream().filter(lease -> !lease.claim.isEndedByApplication()).toList();
      end(open, Ending.ABANDON, (lease, left) -> lease.endAfterWork(Ending.ABANDON, left));
    }
  }

  private void end(Ending how) {
    end(leases, how, (lease, left) -> lease.end(how, left));
  }

  /** The leases end concurrently, so that they share one timeout. A loss is thrown first. */
  private void end(List<Lease> open, Ending how, ObjLongConsumer<Lease> awaitEnd) {
    isEnded = true;
    var deadline = new Deadline(context.cluster.timeout);
    // This reads the clock, because a notice of any lease counts for all.
    open.forEach(Lease::shouldStop);
    context.together(() -> open.forEach(lease -> lease.claim.end(how)));
    LeaseholdException first = null;
    for (Lease lease : open) {
      try {
        awaitEnd.accept(lease, deadline.left());
      } catch (LeaseLostException e) {
        first = first instanceof LeaseLostException ? first : e;
      } catch (LeaseholdException e) {
        first = first == null ? e : first;
      }
    }
    if (first != null) {
      throw first;
    }
  }
}
