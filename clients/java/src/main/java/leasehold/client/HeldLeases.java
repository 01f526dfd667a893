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

  /** The grant of the {@code leasehold lock} that runs this process, or null. */
  private static final Grant INHERITED = inherit();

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
    boolean isInherited = INHERITED != null && INHERITED.fencedAs().equals(fencedAs);
    return byCluster.isEmpty() && isInherited
        ? List.of(INHERITED)
        : List.copyOf(byCluster.values());
  }

  private static synchronized List<Claim> claims(String fencedAs) {
    return List.copyOf(BY_FENCED_NAME.getOrDefault(fencedAs, Set.of()));
  }

  private static Grant inherit() {
    try {
      return Grant.fromEnv();
    } catch (IllegalArgumentException noGrant) {
      return null;
    }
  }
}
