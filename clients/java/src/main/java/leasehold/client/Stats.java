package leasehold.client;

import java.time.Duration;
import java.util.Optional;

/** A snapshot of the leases of one client. Later versions can add methods. */
public interface Stats {
  /** Returns the number of leases that are valid now. */
  int held();

  /** Returns the number of acquires in progress. */
  int waiting();

  /** Returns the number of leases that acquires have returned. */
  long grants();

  /** Returns how many of those were lost, or had their work interrupted at a stop notice. */
  long losses();

  /** Counts the renewals with an error or without a response in time, per lease and attempt. */
  long failedRenewals();

  /** Returns the total duration of the acquires that have ended, with any result. */
  Duration waitTime();

  /** Returns the smallest remaining validity of the held leases. It is empty without a lease. */
  Optional<Duration> minRemaining();
}
