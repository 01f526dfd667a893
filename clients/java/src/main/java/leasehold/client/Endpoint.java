package leasehold.client;

import java.net.URI;
import java.net.URISyntaxException;
import java.util.concurrent.Executor;

/** The address of a node, of a store, or of a load balancer in front of them. */
final class Endpoint {
  /** Without this limit, thousands of calls would time out together, and overload the node. */
  private static final int CALLS_MAX = 32;

  final URI uri;
  final Executor calls = Threads.limited("call", CALLS_MAX);
  final Limiter newWaits = new Limiter(CALLS_MAX);

  /** The {@link System#nanoTime} of the last definite response. */
  volatile long answeredAt = System.nanoTime() - Clock.NEVER;

  /** Parses "host:port", which may have the right scheme. */
  Endpoint(String text, boolean usesTls) {
    String scheme = usesTls ? "https://" : "http://";
    String address = text.strip().replaceFirst("^" + scheme, "").replaceFirst("/$", "");
    uri = parse(scheme + address);
    if (uri == null || uri.getPort() < 1 || uri.getPort() > 65_535 || !address.equals(toString())) {
      throw Checks.invalid(
          "an endpoint",
          Json.quote(text.replaceFirst("(?s)\\?.*", "?...")), // A query may contain a secret.
          "host:port, without _ in the host; "
              + (usesTls ? "this client uses TLS" : "for https://, set LEASEHOLD_CA"));
    }
  }

  private static URI parse(String text) {
    try {
      return new URI(text);
    } catch (URISyntaxException e) {
      return null;
    }
  }

  @Override
  public String toString() {
    return uri.getHost() + ":" + uri.getPort();
  }
}
