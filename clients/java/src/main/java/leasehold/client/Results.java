package leasehold.client;

import java.time.Duration;
import java.util.Base64;
import java.util.Optional;

/** The records behind the public results. They are hidden, so that they can gain components. */
final class Results {
  private Results() {}

  record StatsRecord(
      int held,
      int waiting,
      long grants,
      long losses,
      long failedRenewals,
      Duration waitTime,
      Optional<Duration> minRemaining)
      implements Stats {}

  record HolderRecord(String name, long token, String note, int slot, boolean isRevoked)
      implements Holder {}

  record StatusRecord(String resource, Optional<Holder> holder, int holderCount, int queueLength)
      implements ResourceStatus {}

  record EntryRecord(String key, String base64, long version, long token) implements Entry {
    @Override
    public byte[] value() {
      return Base64.getDecoder().decode(base64);
    }
  }

  /** Reads a lease or an event. */
  static Holder holder(Json lease, boolean isRevoked) {
    int slot = (int) lease.number("slot");
    return new HolderRecord(
        lease.text("holder"), lease.number("token"), lease.text("note"), slot, isRevoked);
  }

  static Holder holder(Json lease) {
    return holder(lease, lease.flag("isRevoked"));
  }

  static Entry entry(Json entry) {
    return new EntryRecord(
        entry.text("key"), entry.text("value"), entry.number("version"), entry.number("token"));
  }
}
