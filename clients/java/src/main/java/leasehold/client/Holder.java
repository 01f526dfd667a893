package leasehold.client;

/** A lease of any client. It may have ended since it was read. Later versions can add methods. */
public interface Holder {
  /** Returns the {@link ClientConfig#holder} of its client. */
  String name();

  /** Returns the fencing token. */
  long token();

  /** Returns the {@linkplain LeaseRequest#note note}, which may be empty. */
  String note();

  /** Returns the number of the slot, or 0 if the resource has no slots. */
  int slot();

  /** Returns whether the lease is revoked. For an {@link Observer}, it is false. */
  boolean isRevoked();
}
