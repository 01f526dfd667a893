package leasehold.client;

import java.math.BigInteger;
import java.util.Map;

/**
 * A token that is passed to another process, for {@link Store#fenced(Grant)}. It cannot renew or
 * end its lease, and does not know whether the lease is valid.
 */
public final class Grant {
  final String clusterId;

  /** Hex digits. Without a proof, the store accepts only a live lease of the caller. */
  final String proof;

  private final String fencedAs;
  private final long token;
  private final boolean isShared;

  Grant(String fencedAs, long token, String clusterId, String proof, boolean isShared) {
    if (!proof.matches("([0-9a-fA-F]{2})*")) {
      throw Checks.invalid("the proof", "not hex", "hex digits, as Lease.grant() sets them");
    }
    this.fencedAs = Checks.exactText("the resource", fencedAs, 1, 256);
    this.token = token;
    this.clusterId = clusterId;
    this.proof = proof;
    this.isShared = isShared;
  }

  /**
   * Returns the grant of the {@code leasehold lock} that runs this process. It reads the name as
   * UTF-8, whatever the locale is.
   *
   * @throws IllegalArgumentException without {@code LEASEHOLD_RESOURCE} or {@code LEASEHOLD_TOKEN},
   *     or if the exact name is not available
   */
  public static Grant fromEnv() {
    return fromEnv(Environment.text("LEASEHOLD_RESOURCE"), Environment.text("LEASEHOLD_FENCED_AS"));
  }

  /** Takes the values of the two variables with names, and reads the others. */
  static Grant fromEnv(String resource, String fencedAs) {
    if (resource.isEmpty()) {
      throw Checks.invalid(
          "LEASEHOLD_RESOURCE", "empty", "a resource; run this program under `leasehold lock`");
    }
    Checks.exactText("LEASEHOLD_RESOURCE", resource, 1, 256);
    // For another resource, the fenced name and the kind come from an outer `leasehold lock`.
    boolean isOwn = fencedAs.replaceFirst("#[0-9]+$", "").equals(resource);
    return new Grant(
        isOwn ? fencedAs : resource,
        token("LEASEHOLD_TOKEN", trimmed("LEASEHOLD_TOKEN")),
        trimmed("LEASEHOLD_CLUSTER_ID"),
        trimmed("LEASEHOLD_PROOF"),
        isOwn && trimmed("LEASEHOLD_KIND").equals("shared"));
  }

  /**
   * Parses the text of {@link #toJson}, which is the same in the libraries for all languages.
   *
   * @throws IllegalArgumentException if the text is no grant
   */
  public static Grant fromJson(String text) {
    Map<String, String> fields;
    try {
      fields = Json.parse(text).toMap();
    } catch (RuntimeException e) {
      throw Checks.invalid("the grant", "not a flat JSON object", "the text of Grant.toJson()");
    }
    return new Grant(
        Checks.resource(fields.getOrDefault("fenced_as", "")),
        token("the token", fields.getOrDefault("token", "")),
        fields.getOrDefault("cluster_id", ""),
        fields.getOrDefault("proof", ""),
        "true".equals(fields.get("shared")));
  }

  /**
   * Returns the grant as a JSON object in ASCII, so that no locale changes it on its way. Keep it
   * out of logs, because it allows writes.
   */
  public String toJson() {
    return "{\"fenced_as\":%s,\"token\":%s,\"cluster_id\":%s,\"proof\":\"%s\",\"shared\":%s}"
        .formatted(
            Json.quoteInAscii(fencedAs),
            Long.toUnsignedString(token),
            Json.quote(clusterId),
            proof,
            isShared);
  }

  /** See {@link Lease#fencedAs}. */
  public String fencedAs() {
    return fencedAs;
  }

  /** See {@link Lease#token}. */
  public long token() {
    return token;
  }

  /** Returns whether the lease is shared, and so allows only reads. */
  public boolean isShared() {
    return isShared;
  }

  /** Returns the resource and the token, but not the proof. */
  @Override
  public String toString() {
    return Json.quote(fencedAs) + " with token " + Long.toUnsignedString(token);
  }

  private static String trimmed(String variable) {
    return Checks.trim(Environment.text(variable));
  }

  /** The error does not show the value, because it may be a bearer token. */
  private static long token(String field, String digits) {
    if (!digits.matches("0*[1-9][0-9]{0,19}") || new BigInteger(digits).bitLength() > Long.SIZE) {
      throw Checks.invalid(field, "not a fencing token", "a decimal number from 1 to 2^64 - 1");
    }
    return Long.parseUnsignedLong(digits);
  }
}
