package leasehold.client;

import java.net.URI;
import java.net.URISyntaxException;
import java.util.List;
import java.util.regex.Matcher;
import java.util.regex.Pattern;

/** A configured "host:port". The host is a name or an IP address, with brackets for IPv6. */
record Address(String host, int port) {
  private static final Pattern FORM =
      Pattern.compile("(?i)(?<scheme>https?://)?(?<host>[\\w.-]+|\\[.+]):(?<port>[0-9]{1,5})/?");

  /** Parses the parts of a setting. Each may have the right scheme. */
  static List<Address> parseAll(String setting, List<String> texts, boolean usesTls) {
    String field = "an address in " + setting;
    if (texts.isEmpty() || texts.size() > 64) {
      String allowed = "1 to 64; set " + setting + "=host:port";
      throw Checks.invalid("the number of addresses", texts.size(), allowed);
    } else if (String.join("", texts).contains("@")) { // A password may contain a comma.
      throw Checks.invalid(field, "a URL with a user name or password", "host:port");
    }
    return texts.stream().map(text -> parse(field, text, usesTls)).toList();
  }

  /** Returns whether the host needs a DNS lookup. */
  boolean isName() {
    return !host.matches("\\[.*]|[0-9]+(\\.[0-9]+){3}");
  }

  @Override
  public String toString() {
    return host + ":" + port;
  }

  private static Address parse(String field, String text, boolean usesTls) {
    String shown = Json.quote(text.replaceFirst("(?s)\\?.*", "?...")); // A query may be a secret.
    Matcher parts = FORM.matcher(text);
    int port = parts.matches() ? Integer.parseInt(parts.group("port")) : 0;
    if (port < 1 || port > 65_535 || !isHost(parts.group("host"))) {
      String allowed = "host:port with a port from 1 to 65535, and a comma between addresses";
      throw Checks.invalid(field, shown, allowed);
    }
    String scheme = parts.group("scheme");
    if (scheme != null && scheme.equalsIgnoreCase("https://") != usesTls) {
      String advice =
          usesTls
              ? "LEASEHOLD_CA is set, so this client uses TLS and https://"
              : "for https://, set LEASEHOLD_CA";
      throw Checks.invalid(field, shown, "host:port; " + advice);
    }
    return new Address(parts.group("host"), port);
  }

  private static boolean isHost(String host) {
    try {
      // URI refuses an underscore, but DNS allows it, and Docker Compose uses it.
      return new URI("//" + host.replace('_', 'x') + ":1").getPort() == 1;
    } catch (URISyntaxException e) {
      return false;
    }
  }
}
