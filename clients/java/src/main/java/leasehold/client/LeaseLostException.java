package leasehold.client;

import java.util.Map;

/**
 * The lease is over, and another client may hold the resource. The message has the cause. The
 * reason is {@code LEASE_LOST}, or {@code STALE_TOKEN} or {@code BELOW_FLOOR} if the store or the
 * database has refused the token.
 */
public final class LeaseLostException extends LeaseholdException {
  private static final long serialVersionUID = 1;

  LeaseLostException(String reason, String message, Map<String, String> metadata) {
    super(reason, message, metadata);
  }
}
