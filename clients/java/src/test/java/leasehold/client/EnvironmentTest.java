package leasehold.client;

import static leasehold.client.Support.BINARY;
import static leasehold.client.Support.assertFails;
import static org.junit.jupiter.api.Assertions.assertDoesNotThrow;
import static org.junit.jupiter.api.Assertions.assertEquals;
import static org.junit.jupiter.api.Assertions.assertFalse;
import static org.junit.jupiter.api.Assertions.assertTrue;

import java.util.List;
import leasehold.client.testing.LeaseholdExtension;
import leasehold.client.testing.TestCluster;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.condition.EnabledOnOs;
import org.junit.jupiter.api.condition.OS;
import org.junit.jupiter.api.extension.ExtendWith;

/** Each test runs a program under cron's locale. A shell passes the bytes that are not ASCII. */
@EnabledOnOs(OS.LINUX)
@ExtendWith(LeaseholdExtension.class)
class EnvironmentTest {
  private static final String NAME = "z\u00fcrich";

  /** The script has NAME in UTF-8, and the JVM with its class path in "$@". */
  private static void run(TestCluster cluster, String script, Class<?> program) throws Exception {
    String java = ProcessHandle.current().info().command().orElseThrow();
    String line = "NAME=$(printf 'z\\303\\274rich'); " + script;
    ProcessBuilder command =
        cluster.command(
            "sh", "-ec", line, "sh", java, "-cp", System.getProperty("java.class.path"));
    command.environment().put("LC_ALL", "POSIX");
    command.environment().put("LEASEHOLD_BINARY", BINARY);
    command.environment().put("PROGRAM", program.getName());
    Support.run(command);
  }

  @Test
  void aTimerMayReconnectAClosedCluster() throws Exception {
    var cluster = TestCluster.start();
    cluster.close();
    assertDoesNotThrow(cluster::reconnect);
  }

  @Test
  void theNamesOfAllEnclosingLocksAreExact(TestCluster cluster) throws Exception {
    // Java 17 decodes variables with file.encoding, so this option imitates a Latin-1 locale.
    for (String option : List.of("", "-Dfile.encoding=ISO-8859-1")) {
      String lock = "$LEASEHOLD_BINARY lock ";
      run(
          cluster,
          lock + "outer/$NAME -- " + lock + "$NAME -- \"$@\" " + option + " $PROGRAM",
          UnderLocks.class);
    }
    assertEquals("xx", cluster.store().get(NAME, "runs").orElseThrow().text());
  }

  static final class UnderLocks {
    public static void main(String[] arguments) {
      Store.fromEnv().fenced(Grant.fromEnv()).append("runs", new byte[] {'x'});
      assertEquals(1, HeldLeases.grants(NAME).size());
      assertEquals(1, HeldLeases.grants("outer/" + NAME).size());
    }
  }

  @Test
  void aTextThatCannotBeExactIsRefusedWithTheRemedy(TestCluster cluster) throws Exception {
    String variables =
        "LEASEHOLD_RESOURCE=$(printf 'z\\374rich') LEASEHOLD_TOKEN=1 LEASEHOLD_CA=/$NAME/ca.pem";
    run(cluster, variables + " \"$@\" $PROGRAM $NAME", Inexact.class);
  }

  static final class Inexact {
    public static void main(String[] arguments) {
      var config = new ClientConfig().endpoints("127.0.0.1:1").stores("127.0.0.1:1");
      var invalid = IllegalArgumentException.class;
      assertFails(invalid, "LC_ALL=C.UTF-8", () -> new Leasehold(config).request(arguments[0]));
      assertFails(invalid, "LC_ALL=C.UTF-8", () -> Mutation.delete(arguments[0]));
      assertFails(invalid, "LC_ALL=C.UTF-8", Leasehold::fromEnv);
      assertFails(invalid, "LEASEHOLD_RESOURCE is not valid UTF-8", Grant::fromEnv);
      assertFails(invalid, "LEASEHOLD_RESOURCE", () -> new Store(config).get(NAME, "key"));
    }
  }

  @Test
  void theTestKitIgnoresTheLocaleAndTheSettingsOfItsProcess(TestCluster cluster) throws Exception {
    run(
        cluster,
        "LEASEHOLD_CA=/none LEASEHOLD_KEY= \"$@\" -Duser.language=tr $PROGRAM",
        UsesKit.class);
  }

  static final class UsesKit {
    public static void main(String[] arguments) {
      try (var cluster = TestCluster.start()) {
        Lease old = cluster.client().request(NAME).acquire();
        cluster.revoke(NAME);
        assertTrue(cluster.client().get(NAME).get(0).isRevoked());
        assertTrue(cluster.takeOver(NAME).token() > old.token());
        assertFalse(cluster.command("true").environment().containsKey("LEASEHOLD_CA"));
      }
    }
  }
}
