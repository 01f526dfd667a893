package leasehold.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Objects;

/** Validates the application's arguments. */
final class Checks {
  private Checks() {}

  static IllegalArgumentException invalid(String field, Object got, String allowed) {
    return new IllegalArgumentException(field + " is " + got + "; allowed: " + allowed);
  }

  static String resource(String name) {
    return text("the resource", name, 1, 256);
  }

  static String key(String key) {
    return text("the key", key, 1, 1_024);
  }

  /** Also refuses unpaired surrogates, because UTF-8 would replace them, and merge two names. */
  static String text(String field, String text, int bytesMin, int bytesMax) {
    int bytes = Objects.requireNonNull(text, field).getBytes(StandardCharsets.UTF_8).length;
    boolean isPrintable =
        text.codePoints()
            .map(Character::getType)
            .noneMatch(type -> type == Character.CONTROL || type == Character.SURROGATE);
    if (bytes < bytesMin || bytes > bytesMax || !isPrintable) {
      throw invalid(
          field,
          bytes > bytesMax ? bytes + " bytes long" : Json.quote(text),
          bytesMin + " to " + bytesMax + " bytes of UTF-8 without control characters");
    }
    return text;
  }

  /** Returns the nanoseconds of a duration from 1 ms to {@code hoursMax}. */
  static long duration(String field, Duration duration, int hoursMax) {
    if (Objects.requireNonNull(duration, field).compareTo(Duration.ofMillis(1)) < 0
        || duration.compareTo(Duration.ofHours(hoursMax)) > 0) {
      throw invalid(field, duration, "1 ms to " + hoursMax + " h");
    }
    return duration.toNanos();
  }
}
