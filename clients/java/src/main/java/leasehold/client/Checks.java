package leasehold.client;

import java.nio.charset.StandardCharsets;
import java.time.Duration;
import java.util.Objects;
import java.util.regex.Pattern;

/** Validates the application's arguments. */
final class Checks {
  private static final Pattern PADDING =
      Pattern.compile("\\A[\\p{IsWhite_Space}\\uFEFF]+|[\\p{IsWhite_Space}\\uFEFF]+\\z");

  private Checks() {}

  static IllegalArgumentException invalid(String field, Object got, String allowed) {
    return new IllegalArgumentException(field + " is " + got + "; allowed: " + allowed);
  }

  /** Unlike {@link String#strip}, it also removes no-break spaces and byte order marks. */
  static String trim(String text) {
    return PADDING.matcher(text).replaceAll("");
  }

  static String resource(String name) {
    return text("the resource", name, 1, 256);
  }

  static String key(String key) {
    return text("the key", key, 1, 1_024);
  }

  /**
   * Checks a text of the application. It may come from a program argument that the JVM could not
   * decode. Hosts with different locales would then hold different locks.
   */
  static String text(String field, String text, int bytesMin, int bytesMax) {
    exactText(field, text, bytesMin, bytesMax);
    if (Environment.hasReplacement(text) && !Environment.ENCODING.equals(StandardCharsets.UTF_8)) {
      String cause = ", with U+FFFD for bytes that are not " + Environment.ENCODING;
      throw invalid(field, Json.quote(text) + cause, "the exact text; " + Environment.REMEDY);
    }
    return text;
  }

  /** Also refuses unpaired surrogates, because UTF-8 would replace them, and merge two names. */
  static String exactText(String field, String text, int bytesMin, int bytesMax) {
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
