package leasehold.client;

import java.nio.charset.StandardCharsets;

/** A key of the store with its value. Later versions can add methods. */
public interface Entry {
  /** Returns the key. */
  String key();

  /** Returns the value. */
  byte[] value();

  /** Returns the value as UTF-8 text. */
  default String text() {
    return new String(value(), StandardCharsets.UTF_8);
  }

  /** Returns the version, for {@link Mutation#expecting}. */
  long version();

  /** Returns the fencing token of the write that last changed the value. */
  long token();
}
