package leasehold.client;

import java.util.Map;

/**
 * The cluster or the store gave no definite response within {@link ClientConfig#timeout}. A later
 * call may succeed. A write may have been applied.
 */
public final class UnavailableException extends LeaseholdException {
  private static final long serialVersionUID = 1;

  UnavailableException(String reason, String message, Map<String, String> metadata) {
    super(reason, message, metadata);
  }
}
