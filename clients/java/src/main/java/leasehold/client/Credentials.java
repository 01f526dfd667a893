package leasehold.client;

import java.io.File;
import java.io.FileInputStream;
import java.io.IOException;
import java.lang.System.Logger.Level;
import java.nio.charset.StandardCharsets;
import java.util.Arrays;
import java.util.List;
import java.util.concurrent.Executor;
import java.util.concurrent.atomic.AtomicBoolean;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;

/** The TLS settings and the bearer token of a client. Their files can change at any time. */
final class Credentials {
  /** A usual extension, or short lower-case words. A token in base64 can begin with a slash too. */
  private static final Pattern PATH =
      Pattern.compile("[^=:\n]*\\.(pem|key|crt|toml|txt)|~?([/._-]+[a-z0-9]{1,15})+");

  private final String ca;
  private final String certificate;
  private final String key;
  private final String bearerFile;
  private final AtomicBoolean isReloading = new AtomicBoolean();
  private volatile long loadedAt = System.nanoTime();
  private volatile SSLContext tls;
  private volatile String bearer = "";
  private List<String> tlsContents;
  private boolean hasWarned;

  Credentials(ClientConfig config) {
    ca = checkPath("LEASEHOLD_CA", config.ca);
    certificate = checkPath("LEASEHOLD_CERT", config.certificate);
    key = checkPath("LEASEHOLD_KEY", config.key);
    bearerFile = checkPath("LEASEHOLD_BEARER_FILE", config.bearerFile);
    if (certificate.isEmpty() != key.isEmpty()) {
      throw new IllegalArgumentException("LEASEHOLD_CERT and LEASEHOLD_KEY must be set together");
    } else if (!usesTls() && !(certificate + bearerFile).isEmpty()) {
      String setting = certificate.isEmpty() ? "LEASEHOLD_BEARER_FILE" : "LEASEHOLD_CERT";
      throw new IllegalArgumentException(setting + " needs TLS; set LEASEHOLD_CA");
    }
    loadTls();
    loadBearer();
  }

  boolean usesTls() {
    return !ca.isEmpty();
  }

  /**
   * Returns the same object until the files change. It is null without TLS, whose setup is slow.
   */
  SSLContext tls() {
    return tls;
  }

  /** Returns the token, or "" without one. */
  String bearer() {
    return bearer;
  }

  /** Reloads at most once a second, and in the background, because the disk may be slow. */
  void reloadSoon(Executor threads) {
    if (usesTls()
        && System.nanoTime() - loadedAt > Clock.SECOND
        && isReloading.compareAndSet(false, true)) {
      threads.execute(
          () -> {
            try {
              reload();
            } finally {
              isReloading.set(false);
            }
          });
    }
  }

  /** Reads the files again. After an error, the old credential stays in use. */
  synchronized void reload() {
    boolean hasFailed = false;
    for (Runnable load : List.<Runnable>of(this::loadTls, this::loadBearer)) {
      try {
        load.run();
      } catch (IllegalArgumentException e) {
        hasFailed = true;
        if (!hasWarned) {
          Log.write(Level.WARNING, "keeping the old credentials: " + e.getMessage());
        }
      }
    }
    hasWarned = hasFailed;
    loadedAt = System.nanoTime();
  }

  private void loadTls() {
    List<String> contents =
        Arrays.asList(
            read("LEASEHOLD_CA", ca),
            read("LEASEHOLD_CERT", certificate),
            read("LEASEHOLD_KEY", key));
    if (usesTls() && !contents.equals(tlsContents)) {
      tls =
          Tls.context(
              pem("LEASEHOLD_CA", ca, contents.get(0)),
              pem("LEASEHOLD_CERT", certificate, contents.get(1)),
              pem("LEASEHOLD_KEY", key, contents.get(2)));
      tlsContents = contents;
    }
  }

  private void loadBearer() {
    if (bearerFile.isEmpty()) {
      return;
    }
    String token = Checks.trim(read("LEASEHOLD_BEARER_FILE", bearerFile));
    if (!token.matches("[ -~]+")) {
      throw Checks.invalid(
          "LEASEHOLD_BEARER_FILE " + Json.quote(bearerFile),
          token.isEmpty() ? "empty" : "not a bearer token",
          "one line of printable ASCII, saved as UTF-8");
    }
    bearer = token;
  }

  /** Returns "" for a path that is not set. An empty path must not turn TLS off. */
  private static String checkPath(String setting, String path) {
    if (path == null) {
      return "";
    }
    path = Checks.trim(path);
    if (path.isEmpty()) {
      throw Checks.invalid(setting, "empty", "the path of a file; unset it to use none");
    } else if (!Environment.ENCODING.newEncoder().canEncode(path)) {
      String got = "a path that Java cannot open in the encoding " + Environment.ENCODING;
      throw Checks.invalid(setting, got, "ASCII, or " + Environment.REMEDY);
    }
    return path;
  }

  private static Pem pem(String setting, String path, String text) {
    return text == null ? null : new Pem(setting + " " + Json.quote(path), text);
  }

  /** The error shows the path only if it cannot be a secret, which is often given by mistake. */
  private static String read(String setting, String path) {
    if (path.isEmpty()) {
      return null;
    }
    try (var file = new FileInputStream(path)) {
      return new String(file.readAllBytes(), StandardCharsets.UTF_8);
    } catch (IOException e) {
      File parent = new File(path).getParentFile();
      boolean isInDirectory = parent != null && parent.getParent() != null && parent.isDirectory();
      if (isInDirectory || new File(path).exists() || PATH.matcher(path).matches()) {
        throw new IllegalArgumentException("cannot read " + setting + ": " + e.getMessage(), e);
      }
      throw new IllegalArgumentException(
          setting
              + " must be the path of a readable file, not its contents; the value is not shown,"
              + " because it may be a secret");
    }
  }
}
