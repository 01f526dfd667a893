package leasehold.client;

import java.util.Optional;

/** An item of {@link Leasehold#list}. Later versions can add methods. */
public interface ResourceStatus {
  /** Returns the name of the resource. */
  String resource();

  /** Returns the oldest holder. There is none during a lock-delay, for example. */
  Optional<Holder> holder();

  /** Returns the number of leases. */
  int holderCount();

  /** Returns the number of waiting claims. */
  int queueLength();
}
