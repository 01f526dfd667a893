package leasehold.client;

import java.util.Map;

/**
 * The cluster has responded that the resource is not free. An outage never causes this exception.
 * The reason is {@code HELD}, {@code WAIT_OVER} or {@code IN_LOCK_DELAY}.
 */
public final class HeldException extends LeaseholdException {
  private static final long serialVersionUID = 1;

  HeldException(String reason, String message, Map<String, String> metadata) {
    super(reason, message, metadata);
  }
}
