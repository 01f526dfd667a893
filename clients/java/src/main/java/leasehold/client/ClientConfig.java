package leasehold.client;

import java.nio.file.Path;
import java.time.Duration;
import java.util.Arrays;
import java.util.List;
import java.util.Map;
import java.util.function.UnaryOperator;

/**
 * The settings of a {@link Leasehold} or a {@link Store}. Both copy them when they are created.
 * This class is not thread-safe.
 *
 * <pre>{@code
 * var client = new Leasehold(ClientConfig.fromEnv().holder("billing-1"));
 * }</pre>
 */
public final class ClientConfig {
  List<String> endpoints = List.of();
  List<String> stores = List.of();
  String clusterId = "";
  String holder;
  long timeout = 10 * Clock.SECOND;

  // A path is null unless it is set.
  String ca;
  String certificate;
  String key;
  String bearerFile;

  /** Creates the default settings, which have no addresses, and ignore the environment. */
  public ClientConfig() {}

  /**
   * Reads the {@code LEASEHOLD_*} variables that the methods of this class name, and trims them. A
   * client refuses the variable of a file if it is set but empty.
   */
  public static ClientConfig fromEnv() {
    return read(Environment::text, Environment::path);
  }

  /** Like {@link #fromEnv()}, with these variables in place of the environment. */
  public static ClientConfig fromEnv(Map<String, String> variables) {
    return read(name -> variables.getOrDefault(name, ""), variables::get);
  }

  /**
   * Sets the addresses of 1 to 64 nodes, as "host:port" ({@code LEASEHOLD_ENDPOINTS}, separated by
   * commas). Each IP address of a name counts. List all nodes or a TCP load balancer, because the
   * client does not discover others.
   */
  public ClientConfig endpoints(String... addresses) {
    endpoints = split(String.join(",", addresses));
    return this;
  }

  /** Sets the addresses of the stores, which must share one database ({@code LEASEHOLD_STORE}). */
  public ClientConfig stores(String... addresses) {
    stores = split(String.join(",", addresses));
    return this;
  }

  /**
   * Sets the id of the only cluster that the client may use, as {@code leasehold status} shows it
   * ({@code LEASEHOLD_CLUSTER_ID}). By default, the client takes the id that all its endpoints
   * report, and follows a restored cluster once it has no lease.
   */
  public ClientConfig clusterId(String id) {
    String trimmed = Checks.trim(id);
    if (!trimmed.matches("[!-~]{0,256}")) {
      throw Checks.invalid("the cluster id", Json.quote(id), "the id in `leasehold status`");
    }
    clusterId = trimmed;
    return this;
  }

  /** Sets this client's name for humans: at most 256 bytes. The default is "host/pid/java". */
  public ClientConfig holder(String name) {
    holder = Checks.text("holder", name, 0, 256);
    return this;
  }

  /**
   * Limits a request with all its retries: 1 ms to 1 h, by default 10 s. The time in the queue of a
   * resource does not count.
   */
  public ClientConfig timeout(Duration limit) {
    timeout = Checks.duration("timeout", limit, 1);
    return this;
  }

  /**
   * Enables TLS, with the servers' CA certificates in this PEM file ({@code LEASEHOLD_CA}). The
   * client reloads all its files after a change, so a rotation needs no restart.
   */
  public ClientConfig ca(Path file) {
    ca = file.toString();
    return this;
  }

  /**
   * Sets the PEM files of the client certificate and of its unencrypted key ({@code
   * LEASEHOLD_CERT}, {@code LEASEHOLD_KEY}). It needs {@link #ca}.
   */
  public ClientConfig certificate(Path certificateFile, Path keyFile) {
    certificate = certificateFile.toString();
    key = keyFile.toString();
    return this;
  }

  /** Sets the file with a bearer token ({@code LEASEHOLD_BEARER_FILE}). It needs {@link #ca}. */
  public ClientConfig bearerFile(Path file) {
    bearerFile = file.toString();
    return this;
  }

  private static ClientConfig read(UnaryOperator<String> texts, UnaryOperator<String> paths) {
    var config = new ClientConfig();
    config.ca = paths.apply("LEASEHOLD_CA");
    config.certificate = paths.apply("LEASEHOLD_CERT");
    config.key = paths.apply("LEASEHOLD_KEY");
    config.bearerFile = paths.apply("LEASEHOLD_BEARER_FILE");
    return config
        .endpoints(texts.apply("LEASEHOLD_ENDPOINTS"))
        .stores(texts.apply("LEASEHOLD_STORE"))
        .clusterId(texts.apply("LEASEHOLD_CLUSTER_ID"));
  }

  private static List<String> split(String addresses) {
    return Arrays.stream(addresses.split(","))
        .map(Checks::trim)
        .filter(it -> !it.isEmpty())
        .toList();
  }
}
