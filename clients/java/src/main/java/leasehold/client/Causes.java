package leasehold.client;

import java.util.LinkedHashMap;
import java.util.Map;
import leasehold.client.Failure.Kind;

/**
 * The last error of each endpoint, for a message. A timeout is kept beside it, because it says
 * less.
 */
final class Causes {
  private final Map<String, String> messages = new LinkedHashMap<>();

  void add(Endpoint endpoint, Failure failure) {
    String prefix = failure.kind() == Kind.REFUSAL ? endpoint + ": " : "";
    String key = endpoint + (failure.kind() == Kind.SILENCE ? " is silent" : "");
    messages.remove(key);
    messages.put(key, prefix + failure.message());
  }

  void clear() {
    messages.clear();
  }

  /** Returns each cause after a semicolon, oldest first. */
  @Override
  public String toString() {
    return messages.isEmpty() ? "" : "; " + String.join("; ", messages.values());
  }
}
