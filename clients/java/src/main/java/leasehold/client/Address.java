package leasehold.client;

import java.net.URI;
import java.net.URISyntaxException;

/** A configured "host:port". The host is a name or an IP address, with brackets for IPv6. */
record Address(String host, int port) {
  /** The text may have the right scheme. */
  static Address parse(String text, boolean usesTls) {
    String scheme = usesTls ? "https://" : "http://";
    String bare = text.strip().replaceFirst("^" + scheme, "").replaceFirst("/$", "");
    URI uri = toUri(scheme + bare);
    var address = uri == null ? new Address("", 0) : new Address(uri.getHost(), uri.getPort());
    if (address.port < 1 || address.port > 65_535 || !bare.equals(address.toString())) {
      throw Checks.invalid(
          "an endpoint",
          Json.quote(text.replaceFirst("(?s)\\?.*", "?...")), // A query may contain a secret.
          "host:port, without _ in the host; "
              + (usesTls ? "this client uses TLS" : "for https://, set LEASEHOLD_CA"));
    }
    return address;
  }

  /** Returns whether the host needs a DNS lookup. */
  boolean isName() {
    return !host.matches("\\[.*]|[0-9]+(\\.[0-9]+){3}");
  }

  @Override
  public String toString() {
    return host + ":" + port;
  }

  private static URI toUri(String text) {
    try {
      return new URI(text);
    } catch (URISyntaxException e) {
      return null;
    }
  }
}
