package leasehold.client.testing;

import static java.nio.charset.StandardCharsets.UTF_8;

import com.google.gson.Gson;
import java.io.IOException;
import java.io.UncheckedIOException;
import java.nio.file.Files;
import java.nio.file.Path;
import java.util.List;
import java.util.concurrent.locks.LockSupport;

/** The process of {@code leasehold dev --control}. It also exits if this process is killed. */
final class DevProcess implements AutoCloseable {
  private static final Gson GSON = new Gson();

  /** The addresses of the relay, the node and the store. */
  final List<String> addresses;

  private final Process process;
  private boolean isClosed;

  DevProcess() throws IOException {
    String binary = System.getenv().getOrDefault("LEASEHOLD_BINARY", "leasehold");
    Path log = Files.createTempFile("leasehold-dev", ".log");
    try {
      var command = withoutSettings(new ProcessBuilder(binary, "dev", "--control"));
      process = command.redirectError(log.toFile()).start();
      addresses = readReply();
    } catch (IOException e) {
      throw new IOException(Files.readString(log) + e.getMessage());
    } finally {
      Files.delete(log);
    }
  }

  /** Sends a command, and returns the values of its reply. */
  synchronized List<String> call(String... command) {
    try {
      process.outputWriter(UTF_8).append(GSON.toJson(command)).append('\n').flush();
      return readReply();
    } catch (IOException e) {
      throw new UncheckedIOException(e);
    }
  }

  synchronized void callUnlessClosed(String command) {
    if (!isClosed) {
      call(command);
    }
  }

  private List<String> readReply() throws IOException {
    String line = process.inputReader(UTF_8).readLine();
    if (line == null) {
      throw new IOException("`leasehold dev --control` has exited");
    }
    List<String> reply = List.of(GSON.fromJson(line, String[].class));
    if (!reply.get(0).equals("ok")) {
      throw new IOException(reply.get(1));
    }
    return reply.subList(1, reply.size());
  }

  /** Works on an interrupted thread. Not onExit, because that needs the common pool. */
  @Override
  public synchronized void close() throws IOException {
    isClosed = true;
    process.getOutputStream().close();
    while (process.isAlive()) {
      LockSupport.parkNanos(1_000_000);
    }
  }

  static ProcessBuilder withoutSettings(ProcessBuilder command) {
    command.environment().keySet().removeIf(name -> name.startsWith("LEASEHOLD_"));
    return command;
  }
}
