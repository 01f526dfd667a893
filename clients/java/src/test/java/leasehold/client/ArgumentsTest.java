package leasehold.client;

import static leasehold.client.Support.BINARY;
import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.assertFails;
import static org.junit.jupiter.api.Assertions.assertFalse;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;
import org.junit.jupiter.api.io.TempDir;

/** No server listens at the address, so each error must come before the first request. */
class ArgumentsTest {
  private static ClientConfig config() {
    return new ClientConfig().endpoints("127.0.0.1:1");
  }

  private static String assertInvalid(String words, Executable action) {
    return assertFails(IllegalArgumentException.class, words, action).getMessage();
  }

  @Test
  void aBadArgumentIsRefusedWithItsValueAndWhatIsAllowed() {
    var client = new Leasehold(config());
    assertInvalid("is \"\"; allowed: 1 to 256 bytes", () -> client.request(""));
    assertInvalid("is \"a\\n\"", () -> client.get("a\n"));
    assertInvalid("the resource", () -> client.observe("\uD83D"));
    assertInvalid("258 bytes long", () -> client.request("\u00e9".repeat(129)));
    assertInvalid("is 0; allowed: at least 1", () -> client.request(List.of()));
    assertInvalid(
        "ttl is PT0S; allowed: 1 ms to 24 h", () -> client.request("a").ttl(Duration.ZERO));
    assertInvalid("is PT-1H", () -> client.request("a").waitUpTo(HOUR.negated()));
    assertInvalid("slots is 0", () -> client.request("a").slots(0));
    assertInvalid("not both", client.request("a").slots(2).shared()::acquire);
    assertInvalid("which is 10.0s", client.request("a").notice(HOUR)::acquire);
    assertInvalid("each host", client.request("a").holdAtLeast(HOUR).waitForever()::acquire);
    assertInvalid("at most 1 MiB", () -> Mutation.put("k", new byte[(1 << 20) + 1]));
    assertInvalid("the token", () -> Grant.fromJson("{\"fenced_as\":\"a\"}"));
  }

  @Test
  void aBadSettingIsRefusedWithoutShowingASecret() {
    assertInvalid("set LEASEHOLD_ENDPOINTS", () -> new Leasehold(new ClientConfig()));
    assertInvalid("set LEASEHOLD_STORE", () -> new Store(config()));
    for (String address :
        List.of("host", "host:0", "host:65536", "https://host:1", "a:1/b", "a_b:1")) {
      assertInvalid(
          address + "\"; allowed: host:port", () -> new Leasehold(config().endpoints(address)));
    }
    new Leasehold(config().endpoints("http://host:1/", " [::1]:2")).close();
    for (String address : List.of("user:secret,x@host:1", "host:1?token=secret")) {
      assertFalse(
          assertInvalid("host:port", () -> new Leasehold(config().endpoints(address)))
              .contains("secret"));
    }
    assertInvalid("needs TLS", () -> new Leasehold(config().bearerFile(Path.of("token"))));
  }

  @Test
  void aKeyThatJavaCannotUseIsRefusedWithTheRemedy(@TempDir Path parent) throws Exception {
    Path certs = parent.resolve("certs");
    Path key = certs.resolve("worker.key");
    Path old = certs.resolve("traditional.key");
    Support.run(Map.of(), BINARY, "certs", certs.toString(), "--client", "worker");
    Support.run(
        Map.of(), "openssl", "pkey", "-traditional", "-in", key.toString(), "-out", old.toString());
    ClientConfig config = config().ca(certs.resolve("ca.pem"));
    Path certificate = certs.resolve("worker.pem");

    new Leasehold(config.certificate(certificate, key)).close();
    assertInvalid(
        "privateKey.encoding: PKCS8", () -> new Leasehold(config.certificate(certificate, old)));
    assertInvalid(
        "another key",
        () -> new Leasehold(config.certificate(certificate, certs.resolve("server.key"))));
    assertInvalid("LEASEHOLD_CA is a file without", () -> new Leasehold(config().ca(key)));
  }
}
