package leasehold.client;

import java.nio.charset.StandardCharsets;
import java.util.Base64;

/**
 * A change of one key, for {@link FencedStore#write}. A key has 1 to 1,024 bytes of UTF-8, and a
 * value at most 1 MiB. A mutation is immutable.
 */
public final class Mutation {
  private static final int VALUE_BYTES_MAX = 1 << 20;

  private final String operation;
  private final Json change;
  private final Long expectedVersion;

  private Mutation(String operation, Json change, Long expectedVersion) {
    this.operation = operation;
    this.change = change;
    this.expectedVersion = expectedVersion;
  }

  /** Returns a mutation that sets a value. */
  public static Mutation put(String key, byte[] value) {
    return new Mutation("put", change(key, value), null);
  }

  /** Returns a mutation that sets a value to a text in UTF-8. */
  public static Mutation put(String key, String text) {
    if (!StandardCharsets.UTF_8.newEncoder().canEncode(text)) {
      throw Checks.invalid(
          "the value",
          "a text with an unpaired surrogate",
          "a text that UTF-8 can encode, or bytes");
    }
    return put(key, text.getBytes(StandardCharsets.UTF_8));
  }

  /** Returns a mutation that adds bytes to the end of a value, and creates a missing key. */
  public static Mutation append(String key, byte[] value) {
    return new Mutation("append", change(key, value), null);
  }

  /** Returns a mutation that removes a key. A missing key is not an error. */
  public static Mutation delete(String key) {
    return new Mutation("delete", new Json().set("key", Checks.key(key)), null);
  }

  /**
   * Returns this mutation with a condition: the key must have this {@link Entry#version}, or must
   * not exist if it is 0. Otherwise the whole write throws {@link VersionMismatchException}.
   */
  public Mutation expecting(long version) {
    return new Mutation(operation, change, version);
  }

  Json toJson() {
    Json json = new Json().set(operation, change);
    return expectedVersion == null ? json : json.set("expectedVersion", expectedVersion);
  }

  private static Json change(String key, byte[] value) {
    if (value.length > VALUE_BYTES_MAX) {
      throw Checks.invalid("the value", value.length + " bytes long", "at most 1 MiB");
    }
    String base64 = Base64.getEncoder().encodeToString(value);
    return new Json().set("key", Checks.key(key)).set("value", base64);
  }
}
