package leasehold.client;

import java.util.Map;

/** The condition of {@link Mutation#expecting} is false, so the write has changed no data. */
public final class VersionMismatchException extends LeaseholdException {
  private static final long serialVersionUID = 1;

  VersionMismatchException(String reason, String message, Map<String, String> metadata) {
    super(reason, message, metadata);
  }
}
