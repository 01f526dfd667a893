package leasehold.client;

import java.util.function.Supplier;
import java.util.function.UnaryOperator;

/**
 * What an attempt sends.
 *
 * @param clusterId if it is not empty, only the nodes of this cluster accept the request
 * @param message builds the message just before it is sent; null if the message is binary
 * @param protobuf the binary message, or null
 * @param review may replace the outcome of each attempt; it runs on the attempt's thread
 */
record Request(
    String path,
    String clusterId,
    Supplier<Json> message,
    byte[] protobuf,
    UnaryOperator<Outcome> review) {

  Request(String path, String clusterId, Supplier<Json> message) {
    this(path, clusterId, message, null, UnaryOperator.identity());
  }

  /** Returns a copy with a binary message. Its response is binary too. */
  Request withProtobuf(byte[] binary) {
    return new Request(path, clusterId, null, binary, review);
  }

  Request withReview(UnaryOperator<Outcome> reviewer) {
    return new Request(path, clusterId, message, protobuf, reviewer);
  }

  byte[] body() {
    return protobuf == null ? message.get().toBytes() : protobuf;
  }
}
