package leasehold.client;

import static leasehold.client.Support.assertFails;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.nio.file.Files;
import java.nio.file.Path;
import java.security.KeyStore;
import java.util.Map;
import javax.net.ssl.KeyManagerFactory;
import javax.net.ssl.SSLContext;
import javax.net.ssl.SSLException;
import org.junit.jupiter.api.Test;
import org.junit.jupiter.api.io.TempDir;

class TlsTest {
  private static final char[] PASSWORD = "test".toCharArray();

  @Test
  void aNameWithAnUnderscoreIsVerified(@TempDir Path directory) throws Exception {
    Pem own = certificate(directory.resolve("own"));
    Pem other = certificate(directory.resolve("other"));
    try (ServerSocket server = serve(directory.resolve("own.p12"))) {
      connect(server, own, "Node_1");
      connect(server, own, "node_2.locks.test.");
      assertFails(SSLException.class, "node_2", () -> connect(server, own, "node_2"));
      assertFails(SSLException.class, "a.b_c", () -> connect(server, own, "a.b_c.locks.test"));
      assertFails(SSLException.class, "PKIX", () -> connect(server, other, "node_1"));
    }
  }

  /** Writes a self-signed certificate to NAME.pem, and with its key to NAME.p12. */
  private static Pem certificate(Path name) throws Exception {
    String script =
        """
        openssl req -x509 -newkey ed25519 -nodes -subj /CN=node_2 -keyout "$0.key" -out "$0.pem" \\
          -addext 'subjectAltName=DNS:node_1,DNS:*.locks.test'
        openssl pkcs12 -export -inkey "$0.key" -in "$0.pem" -passout pass:test -out "$0.p12"
        """;
    Support.run(Map.of(), "sh", "-ec", script, name.toString());
    return new Pem("the CA", Files.readString(Path.of(name + ".pem")));
  }

  private static ServerSocket serve(Path identity) throws Exception {
    var keys = KeyManagerFactory.getInstance(KeyManagerFactory.getDefaultAlgorithm());
    keys.init(KeyStore.getInstance(identity.toFile(), PASSWORD), PASSWORD);
    SSLContext tls = SSLContext.getInstance("TLS");
    tls.init(keys.getKeyManagers(), null, null);
    var server =
        tls.getServerSocketFactory().createServerSocket(0, 0, InetAddress.getLoopbackAddress());
    Runnable accept =
        () -> {
          while (!server.isClosed()) {
            try (Socket socket = server.accept()) {
              socket.getInputStream().read();
            } catch (IOException e) {
              // The client has refused the certificate, or the test is over.
            }
          }
        };
    new Thread(accept).start();
    return server;
  }

  private static void connect(ServerSocket server, Pem ca, String host) throws IOException {
    try (var plain = new Socket(server.getInetAddress(), server.getLocalPort())) {
      Tls.shakeHands(Tls.context(ca, null, null), plain, new Address(host, plain.getPort()));
    }
  }
}
