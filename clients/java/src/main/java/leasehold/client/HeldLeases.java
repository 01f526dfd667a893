package leasehold.client;

import static java.util.stream.Collectors.toMap;

import java.util.Comparator;
import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;
import java.util.function.BinaryOperator;

/** The valid leases of all clients of this process. A plain read of the store uses their tokens. */
final class HeldLeases {
  private static final Map<String, Set<Claim>> BY_FENCED_NAME = new HashMap<>();

  /** The grants of the {@code leasehold lock} processes that enclose this one, by name. */
  private static volatile Map<String, Grant> inherited;

  private HeldLeases() {}

  static synchronized void add(Claim claim) {
    BY_FENCED_NAME.computeIfAbsent(claim.fencedAs, name -> new HashSet<>()).add(claim);
  }

  static synchronized void remove(Claim claim) {
    BY_FENCED_NAME.computeIfPresent(
        claim.fencedAs, (name, all) -> all.remove(claim) && all.isEmpty() ? null : all);
  }

  /** Returns the newest grant of each cluster for this name, or else the inherited grant. */
  static List<Grant> grants(String fencedAs) {
    BinaryOperator<Grant> newest = BinaryOperator.maxBy(Comparator.comparingLong(Grant::token));
    Map<String, Grant> byCluster =
        claims(fencedAs).stream()
            .filter(Claim::isValid)
            .map(Claim::grant)
            .collect(toMap(grant -> grant.clusterId, grant -> grant, newest));
    return byCluster.isEmpty() && runsUnderLock(fencedAs)
        ? List.of(inherited().get(fencedAs))
        : List.copyOf(byCluster.values());
  }

  static boolean runsUnderLock(String fencedAs) {
    return inherited().containsKey(fencedAs);
  }

  private static synchronized List<Claim> claims(String fencedAs) {
    return List.copyOf(BY_FENCED_NAME.getOrDefault(fencedAs, Set.of()));
  }

  private static Map<String, Grant> inherited() {
    if (inherited == null) {
      inherited = inherit();
    }
    return inherited;
  }

  /** Throws if the exact names are not available, because the reads would lose their fencing. */
  private static Map<String, Grant> inherit() {
    String resource = Environment.text("LEASEHOLD_RESOURCE");
    String fencedAs = Environment.text("LEASEHOLD_FENCED_AS");
    String enclosing = Environment.text("LEASEHOLD_ENCLOSING");
    try {
      Grant innermost = Grant.fromEnv(resource, fencedAs);
      var grants = new HashMap<String, Grant>();
      for (String item : enclosing.split("\t")) {
        // The fields are SESSION:REQUEST_ID:TOKEN:KIND:PROOF:FENCED_AS. Inner locks come last.
        String[] fields = item.split(":", 6);
        if (fields.length == 6) {
          long token = Long.parseLong(fields[2]);
          boolean isShared = fields[3].equals("shared");
          grants.put(
              fields[5], new Grant(fields[5], token, innermost.clusterId, fields[4], isShared));
        }
      }
      grants.put(innermost.fencedAs(), innermost);
      return grants;
    } catch (IllegalArgumentException noGrant) {
      return Map.of();
    }
  }
}
