package leasehold.client;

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
    this.fencedAs = Checks.resource(fencedAs);
    this.token = token;
    this.clusterId = clusterId;
    this.proof = proof;
    this.isShared = isShared;
  }

  /**
   * Returns the grant of the {@code leasehold lock} that runs this process.
   *
   * @throws IllegalArgumentException without {@code LEASEHOLD_RESOURCE} or {@code LEASEHOLD_TOKEN}
   */
  public static Grant fromEnv() {
    Map<String, String> variables = System.getenv();
    String resource = variables.getOrDefault("LEASEHOLD_RESOURCE", "");
    if (resource.isEmpty()) {
      throw Checks.invalid(
          "LEASEHOLD_RESOURCE", "empty", "a resource; run this program under `leasehold lock`");
    }
    // For another resource, these two variables come from an outer `leasehold lock`.
    String fencedAs = variables.getOrDefault("LEASEHOLD_FENCED_AS", "");
    boolean isOwn = fencedAs.replaceFirst("#[0-9]+$", "").equals(resource);
    return new Grant(
        isOwn ? fencedAs : resource,
        token("LEASEHOLD_TOKEN", variables.getOrDefault("LEASEHOLD_TOKEN", "")),
        variables.getOrDefault("LEASEHOLD_CLUSTER_ID", ""),
        variables.getOrDefault("LEASEHOLD_PROOF", ""),
        isOwn && "shared".equals(variables.get("LEASEHOLD_KIND")));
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
        fields.getOrDefault("fenced_as", ""),
        token("the token", fields.getOrDefault("token", "")),
        fields.getOrDefault("cluster_id", ""),
        fields.getOrDefault("proof", ""),
        "true".equals(fields.get("shared")));
  }

  /** Returns the grant as a JSON object. Keep it out of logs, because it allows writes. */
  public String toJson() {
    return "{\"fenced_as\":%s,\"token\":%s,\"cluster_id\":%s,\"proof\":\"%s\",\"shared\":%s}"
        .formatted(
            Json.quote(fencedAs),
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
    return fencedAs + " with token " + Long.toUnsignedString(token);
  }

  /** The error does not show the value, because it may be a bearer token. */
  private static long token(String field, String digits) {
    if (!digits.matches("[1-9][0-9]{0,18}")) {
      throw Checks.invalid(field, "not a positive number", "a fencing token");
    }
    return Long.parseUnsignedLong(digits);
  }
}
