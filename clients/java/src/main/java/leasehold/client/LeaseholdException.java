package leasehold.client;

import java.util.Map;

/**
 * A refusal or a fault. The subclasses are the failures that programs usually handle.
 *
 * <p>The page "Errors" of the manual describes each {@link #reason}.
 */
public class LeaseholdException extends RuntimeException {
  private static final long serialVersionUID = 1;

  /** The stable name of the error. */
  private final String reason;

  /** The details. The map is serializable. */
  @SuppressWarnings("serial")
  private final Map<String, String> metadata;

  LeaseholdException(String reason, String message, Map<String, String> metadata) {
    super(message);
    this.reason = reason;
    this.metadata = Map.copyOf(metadata);
  }

  /**
   * Returns the stable name of the error, such as {@code HELD} or {@code NOT_ALLOWED}. A newer
   * server can send further reasons.
   */
  public String reason() {
    return reason;
  }

  /** Returns the details, such as {@code holder} and {@code token} for {@code HELD}. */
  public Map<String, String> metadata() {
    return metadata;
  }
}
