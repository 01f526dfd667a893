package leasehold.client;

import java.util.HashMap;
import java.util.HashSet;
import java.util.List;
import java.util.Map;
import java.util.Set;

/**
 * The granted claims of one client by resource, and the lock-delays that its failed claims may have
 * left. An acquire consults them, because "held" must mean that some work has the resource.
 */
final class OwnClaims {
  static final String UNUSED_GRANT = "a claim of this client ended before its grant had arrived";
  static final String LOST_LEASE = "this client has lost its lease";

  /**
   * A lock-delay or a holdAtLeast after a lost lease or an unused grant.
   *
   * @param token 0 if the grant never arrived
   * @param until an instant of the {@link Clock}
   */
  record Block(long token, long until, String cause) {}

  private final Map<String, Set<Claim>> claims = new HashMap<>();
  private final Map<String, Block> blocks = new HashMap<>();
  private int sizeToPrune;

  synchronized void add(Claim claim) {
    claims.computeIfAbsent(claim.resource, resource -> new HashSet<>()).add(claim);
    if (claim.options.slots() == 0) {
      blocks.remove(claim.resource);
    }
  }

  synchronized void remove(Claim claim) {
    claims.computeIfPresent(
        claim.resource, (resource, all) -> all.remove(claim) && all.isEmpty() ? null : all);
  }

  /** Returns the claims whose Cancel has not begun. Some may be lost. */
  synchronized List<Claim> on(String resource) {
    return List.copyOf(claims.getOrDefault(resource, Set.of()));
  }

  synchronized List<Claim> all() {
    return claims.values().stream().flatMap(Set::stream).toList();
  }

  synchronized boolean isEmpty() {
    return claims.isEmpty();
  }

  /** Records that the cluster may block the resource for this long from now. */
  synchronized void block(String resource, long token, long duration, String cause) {
    long now = Clock.now();
    if (blocks.size() >= sizeToPrune) {
      blocks.values().removeIf(block -> block.until <= now);
      sizeToPrune = 2 * blocks.size() + 16;
    }
    if (duration > 0) {
      // The cluster's clock may be slower, and the end of the delay needs a commit.
      var block = new Block(token, now + duration + duration / 500 + Clock.SECOND / 4, cause);
      blocks.merge(resource, block, (old, added) -> old.until > added.until ? old : added);
    }
  }

  /** Returns null if no delay of this client can block the resource. */
  synchronized Block blockOf(String resource) {
    Block block = blocks.get(resource);
    return block != null && block.until > Clock.now() ? block : null;
  }

  /** Forgets a delay, because a later holder shows that it is over. */
  synchronized void unblock(String resource) {
    blocks.remove(resource);
  }
}
