package leasehold.client.testing;

import java.io.IOException;
import java.net.InetAddress;
import java.net.ServerSocket;
import java.net.Socket;
import java.util.HashSet;
import java.util.Set;

/** A TCP proxy that can be switched off. It keeps its port meanwhile. */
final class Relay {
  private final ServerSocket listener =
      new ServerSocket(0, 1_024, InetAddress.getByName("127.0.0.1"));
  private final Set<Socket> clients = new HashSet<>();
  private final String target;
  private boolean isOn = true;

  Relay(String target) throws IOException {
    this.target = target;
    inBackground(
        () -> {
          while (true) {
            Socket client = listener.accept();
            inBackground(() -> pass(client));
          }
        });
  }

  String address() {
    return "127.0.0.1:" + listener.getLocalPort();
  }

  synchronized void switchOn() {
    isOn = true;
  }

  synchronized void switchOff() throws IOException {
    isOn = false;
    for (Socket client : clients) {
      client.close();
    }
  }

  void close() throws IOException {
    listener.close();
    switchOff();
  }

  private void pass(Socket client) throws IOException {
    try (client) {
      synchronized (this) {
        clients.removeIf(Socket::isClosed);
        if (!isOn) {
          return;
        }
        clients.add(client);
      }
      String[] hostAndPort = target.split(":");
      var node = new Socket(hostAndPort[0], Integer.parseInt(hostAndPort[1]));
      inBackground(() -> copy(client, node));
      copy(node, client);
    }
  }

  private static void copy(Socket source, Socket sink) throws IOException {
    try (sink) {
      sink.setTcpNoDelay(true);
      source.getInputStream().transferTo(sink.getOutputStream());
    }
  }

  private interface Task {
    void run() throws IOException;
  }

  private static void inBackground(Task task) {
    Runnable untilClosed =
        () -> {
          try {
            task.run();
          } catch (IOException closed) {
            // The client sees every error as a closed connection.
          }
        };
    var thread = new Thread(untilClosed, "leasehold-test-relay");
    thread.setDaemon(true);
    thread.start();
  }
}
