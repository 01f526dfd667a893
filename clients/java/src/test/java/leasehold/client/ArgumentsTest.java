package leasehold.client;

import static leasehold.client.Support.HOUR;
import static leasehold.client.Support.assertFails;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.nio.file.Path;
import java.time.Duration;
import java.util.List;
import java.util.Map;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.function.Executable;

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
    assertInvalid("comma", () -> new Leasehold(config().endpoints("a:1 b:2")));
    String error =
        assertInvalid("host:port", () -> new Leasehold(config().endpoints("user:secret,x@host:1")));
    assertFalse(error.contains("secret"));
    assertInvalid("needs TLS", () -> new Leasehold(config().bearerFile(Path.of("token"))));
  }

  @Test
  void theBuilderTrimsAndSplitsAsTheVariablesDo() {
    var config = config().endpoints("\uFEFFa:1, b:2,", "", "c:3\r").clusterId("\u00a0id\r\n");
    assertEquals(List.of("a:1", "b:2", "c:3"), config.endpoints);
    assertEquals("id", config.clusterId);
    assertInvalid("CA: missing.pem (", () -> new Leasehold(config().ca(Path.of(" missing.pem\r"))));
  }

  @Test
  void anEmptyPathDoesNotTurnTlsOff() {
    Path empty = Path.of("");
    assertInvalid("LEASEHOLD_CA is empty", () -> new Leasehold(config().ca(empty)));
    assertInvalid(
        "LEASEHOLD_CERT is empty", () -> new Leasehold(config().certificate(empty, empty)));
    assertInvalid(
        "LEASEHOLD_BEARER_FILE is empty", () -> new Leasehold(config().bearerFile(empty)));
    var fromMap = ClientConfig.fromEnv(Map.of("LEASEHOLD_STORE", "a:1", "LEASEHOLD_CA", "\r"));
    assertInvalid("LEASEHOLD_CA is empty", () -> new Store(fromMap));
  }

  @Test
  void anUnpairedSurrogateIsNeverReplaced() {
    String half = "a\uD83D";
    assertInvalid("the value", () -> Mutation.put("k", half));
    assertInvalid("the key", () -> Mutation.delete(half));
    assertInvalid("holder", () -> config().holder(half));
    assertInvalid("the note", () -> new Leasehold(config()).request("a").note(half));
    assertInvalid("the resource", () -> Grant.fromJson("{\"fenced_as\":\"\\ud83d\",\"token\":1}"));
  }

  @Test
  void aGrantTravelsInAscii() {
    String json = new Grant("z\u00fcrich/\uD83D\uDE00", 7, "", "", false).toJson();
    assertTrue(json.contains("\"z\\u00fcrich/\\ud83d\\ude00\""), json);
    assertEquals("z\u00fcrich/\uD83D\uDE00", Grant.fromJson(json).fencedAs());
  }
}
