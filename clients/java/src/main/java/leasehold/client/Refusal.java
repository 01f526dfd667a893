package leasehold.client;

import static leasehold.client.Acquisition.outage;

import java.util.HashMap;
import java.util.List;
import java.util.Map;
import leasehold.client.OwnClaims.Block;

/**
 * Explains why a resource is not free. If the cause is a lost lease or an unused grant of this
 * client, the result is an outage, because "held" would make the application skip its work.
 */
final class Refusal {
  private final OwnClaims own;
  private final String resource;
  private final Options options;
  private final String reason;
  private final Map<String, String> metadata;
  private String message;

  Refusal(OwnClaims own, String resource, Options options, HeldException held) {
    this.own = own;
    this.resource = resource;
    this.options = options;
    reason = held.reason();
    metadata = new HashMap<>(held.metadata());
    message = held.getMessage();
  }

  /** Adds the holder after WAIT_OVER, which names none. The state may be empty. */
  void addState(Json state) {
    message = Json.quote(resource) + " was not acquired within " + Clock.format(options.waitTime());
    if (state.has("lease")) {
      metadata.put("holder", state.message("lease").text("holder"));
      metadata.put("token", state.message("lease").text("token"));
      message += ": it is held by " + Json.quote(metadata.get("holder"));
      message += " with token " + metadata.get("token");
    } else if (state.has("lockDelayEndsIn")) {
      message += ": its lock-delay lasts " + Clock.format(state.duration("lockDelayEndsIn"));
    }
  }

  /**
   * {@code claims} are those of this client on the resource. Either one is valid, or all are lost.
   */
  LeaseholdException explain(List<Claim> claims, boolean isHeldHere) {
    if (isHeldHere) {
      metadata.put("same_client", "true");
      message += "; this client already holds it, and leases are not reentrant";
      return new HeldException(reason, message, metadata);
    }
    long token = Long.parseUnsignedLong(metadata.getOrDefault("token", "0"));
    for (Claim claim : claims) {
      if (token == 0 || token == claim.token || options.slots() > 0) {
        String cause =
            " is blocked by a lost lease of this client, until the application ends it: ";
        return outage(Json.quote(resource) + cause + message);
      }
    }
    Block block = own.blockOf(resource);
    boolean hasHolder = token != 0 || reason.equals("HELD");
    // An older holder has another slot. The same token is a claim whose Cancel has failed.
    if (block != null
        && (!hasHolder || token != 0 && token <= block.token() && !options.isShared())) {
      return outage(
          Json.quote(resource) + " is blocked, because " + block.cause() + ": " + message);
    } else if (hasHolder) {
      own.unblock(resource);
    }
    return new HeldException(reason, message, metadata);
  }
}
