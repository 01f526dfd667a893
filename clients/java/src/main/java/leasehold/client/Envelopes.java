package leasehold.client;

import java.io.ByteArrayOutputStream;
import java.nio.ByteBuffer;
import java.nio.charset.StandardCharsets;
import java.util.function.Consumer;

/**
 * Splits a stream of the Connect protocol into its messages. Each has a byte of flags, its length
 * in four bytes, and its JSON.
 */
final class Envelopes {
  private static final int HEADER_BYTES = 5;

  private final ByteArrayOutputStream rest = new ByteArrayOutputStream();
  private final Consumer<Json> receiver;

  Envelopes(Consumer<Json> receiver) {
    this.receiver = receiver;
  }

  static byte[] wrap(byte[] message) {
    var envelope = ByteBuffer.allocate(HEADER_BYTES + message.length);
    return envelope.put((byte) 0).putInt(message.length).put(message).array();
  }

  void add(byte[] chunk) {
    rest.writeBytes(chunk);
    byte[] bytes = rest.toByteArray();
    int at = 0;
    while (bytes.length - at >= HEADER_BYTES) {
      int length = ByteBuffer.wrap(bytes).getInt(at + 1);
      if (bytes.length - at - HEADER_BYTES < length) {
        break;
      }
      receiver.accept(
          Json.parse(new String(bytes, at + HEADER_BYTES, length, StandardCharsets.UTF_8)));
      at += HEADER_BYTES + length;
    }
    rest.reset();
    rest.write(bytes, at, bytes.length - at);
  }
}
