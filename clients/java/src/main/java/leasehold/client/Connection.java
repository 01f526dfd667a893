package leasehold.client;

import static java.nio.charset.StandardCharsets.ISO_8859_1;

import java.io.BufferedInputStream;
import java.io.EOFException;
import java.io.IOException;
import java.io.InputStream;
import java.io.OutputStream;
import java.lang.System.Logger.Level;
import java.net.InetSocketAddress;
import java.net.ProtocolException;
import java.net.Socket;
import java.nio.ByteBuffer;
import java.nio.channels.SocketChannel;
import java.util.Arrays;
import java.util.List;
import java.util.Locale;
import java.util.function.Consumer;
import java.util.regex.Pattern;
import javax.net.ssl.SSLContext;

/**
 * A blocking HTTP/1.1 connection for POST requests. One thread uses it, and any thread may close
 * it. With HTTP/2, a hedged request would stay on the silent connection.
 *
 * <p>The JDK's HttpClient does not fit. It makes a DNS lookup for each connection, cannot verify a
 * name at a chosen IP address, and cannot end its thread before Java 21.
 */
final class Connection {
  private static final Pattern STATUS_LINE = Pattern.compile("HTTP/1\\.[01] [0-9]{3}( .*)?");
  private static final int LINE_MAX = 16 << 10;
  private static final int BUFFER_BYTES = 8 << 10;
  private static final int PIECE_BYTES_MAX = 64 << 10;
  private static final long UNTIL_CLOSE = -1;
  private static final long CHUNKED = -2;

  final Endpoint endpoint;

  /** The TLS files of this connection. It is null without TLS. */
  final SSLContext tls;

  /** The {@link System#nanoTime} at which the last response ended. */
  long idleSince;

  /** The node id from the header "leasehold-leader-id" of the last response, or "". */
  String leaderId = "";

  private final SocketChannel channel = SocketChannel.open();
  private InputStream input;
  private OutputStream output;
  private long bodyLength;
  private boolean staysOpen;

  Connection(Endpoint endpoint, SSLContext tls) throws IOException {
    this.endpoint = endpoint;
    this.tls = tls;
  }

  boolean isConnected() {
    return channel.isConnected();
  }

  void connect() throws IOException {
    channel.socket().setTcpNoDelay(true);
    channel.connect(new InetSocketAddress(endpoint.ip, endpoint.address.port()));
  }

  /** Prepares the connection for requests, after {@link #connect}. */
  void open() throws IOException {
    Socket socket =
        tls == null ? channel.socket() : Tls.shakeHands(tls, channel.socket(), endpoint.address);
    input = new BufferedInputStream(socket.getInputStream(), BUFFER_BYTES);
    output = socket.getOutputStream();
  }

  /** Sends a request, reads the head of its response, and returns the status. */
  int post(String path, List<String> headers, byte[] body) throws IOException {
    var text = new StringBuilder("POST ").append(path).append(" HTTP/1.1\r\nHost: ");
    text.append(endpoint.address).append("\r\nContent-Length: ").append(body.length);
    headers.forEach(header -> text.append("\r\n").append(header));
    byte[] head = text.append("\r\n\r\n").toString().getBytes(ISO_8859_1);
    try {
      output.write(ByteBuffer.allocate(head.length + body.length).put(head).put(body).array());
    } catch (IOException e) {
      // The server may have refused the request without reading all of it.
      int status = readHead();
      staysOpen = false;
      return status;
    }
    return readHead();
  }

  /** Passes the body of the response to the receiver, in pieces as they arrive. */
  void readBody(Consumer<byte[]> receiver) throws IOException {
    if (bodyLength != CHUNKED) {
      read(bodyLength, receiver);
    } else {
      for (long size; (size = parseLength(readLine().split(";", 2)[0], 16)) > 0; readLine()) {
        read(size, receiver);
      }
      while (!readLine().isEmpty()) {
        // The library needs no trailer.
      }
    }
    idleSince = System.nanoTime();
  }

  /** Returns whether the last response allows another request. */
  boolean staysOpen() {
    return staysOpen;
  }

  /** Returns whether the server has closed this idle connection, or has sent anything on it. */
  boolean isStale() {
    try {
      channel.configureBlocking(false);
      int count = channel.read(ByteBuffer.allocate(1));
      channel.configureBlocking(true);
      return count != 0 || input.available() > 0;
    } catch (IOException e) {
      return true;
    }
  }

  /** It never blocks, because it sends no TLS alert. A blocked reader or writer then fails. */
  void close() {
    try {
      channel.close();
    } catch (IOException e) {
      Log.write(Level.DEBUG, "cannot close the connection to " + endpoint, e);
    }
  }

  private int readHead() throws IOException {
    String first = readLine();
    if (!STATUS_LINE.matcher(first).matches()) {
      throw new ProtocolException("the response is not HTTP/1.1");
    }
    long length = UNTIL_CLOSE;
    boolean isChunked = false;
    leaderId = "";
    staysOpen = first.startsWith("HTTP/1.1");
    for (String line; !(line = readLine().toLowerCase(Locale.ROOT)).isEmpty(); ) {
      String value = line.substring(line.indexOf(':') + 1);
      length = line.startsWith("content-length:") ? parseLength(value, 10) : length;
      leaderId = line.startsWith("leasehold-leader-id:") ? value.strip() : leaderId;
      isChunked |= line.startsWith("transfer-encoding:") && value.contains("chunked");
      staysOpen &= !(line.startsWith("connection:") && value.contains("close"));
    }
    bodyLength = isChunked ? CHUNKED : length;
    staysOpen &= bodyLength != UNTIL_CLOSE;
    int status = Integer.parseInt(first.substring(9, 12));
    return status < 200 ? readHead() : status;
  }

  private void read(long length, Consumer<byte[]> receiver) throws IOException {
    long left = length == UNTIL_CLOSE ? Long.MAX_VALUE : length;
    var buffer = new byte[(int) Math.min(left, PIECE_BYTES_MAX)];
    for (int count; left > 0; left -= count) {
      count = input.read(buffer, 0, (int) Math.min(left, buffer.length));
      if (count < 0 && length == UNTIL_CLOSE) {
        return;
      } else if (count < 0) {
        throw new EOFException("the connection was closed during the response");
      }
      receiver.accept(Arrays.copyOf(buffer, count));
    }
  }

  private String readLine() throws IOException {
    var line = new StringBuilder();
    for (int next; (next = input.read()) != '\n'; line.append((char) next)) {
      if (next < 0) {
        throw new EOFException("the connection was closed before the end of the response");
      } else if (line.length() == LINE_MAX) {
        throw new ProtocolException("the response has a line of more than 16 KiB");
      }
    }
    return line.toString().strip();
  }

  private static long parseLength(String digits, int radix) throws ProtocolException {
    try {
      return Integer.toUnsignedLong(Integer.parseUnsignedInt(digits.strip(), radix));
    } catch (NumberFormatException e) {
      throw new ProtocolException("the response has an invalid length");
    }
  }
}
