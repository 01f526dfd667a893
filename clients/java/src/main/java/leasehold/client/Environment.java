package leasehold.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;
import static java.nio.charset.StandardCharsets.US_ASCII;
import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.FileInputStream;
import java.io.IOException;
import java.nio.charset.CharacterCodingException;
import java.nio.charset.Charset;
import java.util.Arrays;
import java.util.Optional;

/**
 * Reads the environment variables as UTF-8. {@link System#getenv} uses the locale's encoding, so it
 * changes a name under cron, or in an image without LANG.
 */
final class Environment {
  static final String REMEDY = "run Java with a UTF-8 locale, such as LC_ALL=C.UTF-8";

  /** Windows passes variables and paths as Unicode. */
  private static final boolean IS_WINDOWS = System.getProperty("os.name").startsWith("Windows");

  /** The JVM's encoding of paths and program arguments. */
  static final Charset ENCODING =
      IS_WINDOWS ? UTF_8 : Charset.forName(System.getProperty("sun.jnu.encoding", "UTF-8"));

  /** Java 17 decodes variables with the default charset, and later versions with the locale's. */
  private static final boolean DECODES_UTF_8 =
      ENCODING.equals(UTF_8) && (IS_WINDOWS || Charset.defaultCharset().equals(UTF_8));

  private Environment() {}

  /** Returns the exact value, or "" if the variable is not set. */
  static String text(String name) {
    String value = System.getenv().getOrDefault(name, "");
    if (US_ASCII.newEncoder().canEncode(value) || DECODES_UTF_8 && !hasReplacement(value)) {
      return value;
    }
    String lossy = "not ASCII, so Java may have changed it";
    String bytes =
        bytes(name).orElseThrow(() -> Checks.invalid(name, lossy, "ASCII, or " + REMEDY));
    try {
      return UTF_8.newDecoder().decode(ISO_8859_1.encode(bytes)).toString();
    } catch (CharacterCodingException e) {
      throw Checks.invalid(name, "not valid UTF-8", "text in UTF-8, whatever the locale is");
    }
  }

  /** Returns the value in the form that opens the file, or null if the variable is not set. */
  static String path(String name) {
    String value = System.getenv(name);
    return value == null || ENCODING.newEncoder().canEncode(value) ? value : text(name);
  }

  /** Returns whether the text has U+FFFD, which a decoder puts in place of unknown bytes. */
  static boolean hasReplacement(String text) {
    return text.indexOf('\uFFFD') >= 0;
  }

  /** Returns one character for each byte of the value. Only Linux offers these bytes. */
  private static Optional<String> bytes(String name) {
    try (var file = new FileInputStream("/proc/self/environ")) {
      return Arrays.stream(new String(file.readAllBytes(), ISO_8859_1).split("\0"))
          .filter(entry -> entry.startsWith(name + "="))
          .map(entry -> entry.substring(name.length() + 1))
          .findFirst();
    } catch (IOException e) {
      return Optional.empty();
    }
  }
}
