package leasehold.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.List;
import java.util.Map;
import java.util.concurrent.Callable;
import java.util.concurrent.CopyOnWriteArrayList;
import java.util.concurrent.ExecutorService;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import java.util.function.BiFunction;
import java.util.function.Predicate;

/** A TCP proxy that edits the responses of a real server. */
final class Proxy implements AutoCloseable {
  final AtomicInteger accepted = new AtomicInteger();
  final AtomicInteger open = new AtomicInteger();

  /** Gets the number of the connection, from 1, and a response. Null closes the connection. */
  volatile BiFunction<Integer, String, String> edit = (connection, response) -> response;

  /** Says whether to close the connection instead of passing a request on. */
  volatile Predicate<String> drops = request -> false;

  private final ServerSocket listener =
      new ServerSocket(0, 100, InetAddress.getByName("127.0.0.1"));
  private final List<Socket> clients = new CopyOnWriteArrayList<>();
  private final List<String> paths = new CopyOnWriteArrayList<>();
  private final ExecutorService threads = Executors.newCachedThreadPool();

  Proxy(String target) throws IOException {
    Callable<Void> accept =
        () -> {
          while (true) {
            Socket client = listener.accept();
            var server = new Socket("127.0.0.1", Integer.parseInt(target.split(":")[1]));
            int number = accepted.incrementAndGet();
            open.incrementAndGet();
            clients.add(client);
            threads.submit(() -> passRequests(client, server));
            threads.submit(() -> passResponses(number, server, client));
          }
        };
    threads.submit(accept);
  }

  String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  /** Returns the number of requests for a method that the server has got. */
  long count(String method) {
    return paths.stream().filter(path -> path.endsWith("/" + method)).count();
  }

  /** Returns a short response to a batch, in which the results at these indexes have failed. */
  static String replaceResults(String response, String list, Map<Integer, Json> failures) {
    Json body = Json.parse(response.substring(response.indexOf('{')));
    List<Json> results = body.messages(list);
    failures.forEach((at, failure) -> results.set(at, new Json().set("failed", failure)));
    String text = body.set(list, results).toString();
    return "HTTP/1.1 200 OK\r\nContent-Length: " + text.length() + "\r\n\r\n" + text;
  }

  /** Returns when the clients' kernels have been told. */
  void closeConnections() throws IOException {
    for (Socket client : clients) {
      client.shutdownOutput();
    }
  }

  @Override
  public void close() throws IOException {
    listener.close();
    threads.shutdown();
  }

  private Void passRequests(Socket client, Socket server) throws IOException {
    var bytes = new byte[1 << 16];
    try (server) {
      server.setTcpNoDelay(true);
      for (int count; (count = client.getInputStream().read(bytes)) > 0; ) {
        var request = new String(bytes, 0, count, ISO_8859_1);
        if (drops.test(request)) {
          break;
        } else if (request.startsWith("POST ")) {
          paths.add(request.split(" ", 3)[1]);
        }
        server.getOutputStream().write(bytes, 0, count);
      }
      return null;
    } finally {
      open.decrementAndGet();
    }
  }

  private Void passResponses(int number, Socket server, Socket client) throws IOException {
    var bytes = new byte[1 << 16];
    try (client) {
      for (int count; (count = server.getInputStream().read(bytes)) > 0; ) {
        String edited = edit.apply(number, new String(bytes, 0, count, ISO_8859_1));
        if (edited == null) {
          break;
        }
        client.getOutputStream().write(edited.getBytes(ISO_8859_1));
      }
    }
    return null;
  }
}
