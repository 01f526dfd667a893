package leasehold.client;

import static java.nio.charset.StandardCharsets.UTF_8;

import java.io.ByteArrayOutputStream;
import java.util.Objects;

/**
 * A cursor over the fields of a binary protobuf message. Its methods throw an {@link
 * IndexOutOfBoundsException} if the message is malformed.
 */
final class Protobuf {
  private static final int VARINT = 0;
  private static final int FIXED_64 = 1;
  private static final int LENGTH_DELIMITED = 2;
  private static final int FIXED_32 = 5;

  /** Builds a message. */
  static final class Writer {
    private final ByteArrayOutputStream bytes = new ByteArrayOutputStream();

    Writer set(int field, long number) {
      writeVarint(field << 3 | VARINT);
      writeVarint(number);
      return this;
    }

    Writer set(int field, String text) {
      byte[] encoded = text.getBytes(UTF_8);
      writeVarint(field << 3 | LENGTH_DELIMITED);
      writeVarint(encoded.length);
      bytes.writeBytes(encoded);
      return this;
    }

    byte[] toBytes() {
      return bytes.toByteArray();
    }

    private void writeVarint(long number) {
      for (; (number & ~0x7F) != 0; number >>>= 7) {
        bytes.write((int) number & 0x7F | 0x80);
      }
      bytes.write((int) number);
    }
  }

  private final byte[] bytes;
  private final int end;

  /** The current field's content is from {@code start} to {@code at}. */
  private int start;

  private int at;
  private int field;
  private long number;

  Protobuf(byte[] bytes) {
    this(bytes, 0, bytes.length);
  }

  private Protobuf(byte[] bytes, int at, int end) {
    this.bytes = bytes;
    this.at = at;
    this.end = end;
  }

  /** Moves to the next field. Returns false at the end of the message. */
  boolean next() {
    if (at == end) {
      return false;
    }
    long tag = readVarint();
    int type = (int) tag & 7;
    field = (int) (tag >>> 3);
    number = type == VARINT ? readVarint() : 0;
    long length =
        switch (type) {
          case VARINT -> 0;
          case FIXED_64 -> Long.BYTES;
          case LENGTH_DELIMITED -> readVarint();
          case FIXED_32 -> Integer.BYTES;
          default -> throw new IndexOutOfBoundsException("unknown wire type " + type);
        };
    start = (int) Objects.checkFromIndexSize(at, length, end);
    at += (int) length;
    return true;
  }

  int field() {
    return field;
  }

  /** Returns the value of a varint field. */
  long number() {
    return number;
  }

  String text() {
    return new String(bytes, start, at - start, UTF_8);
  }

  Protobuf message() {
    return new Protobuf(bytes, start, at);
  }

  private long readVarint() {
    long value = 0;
    for (int shift = 0; ; shift += 7) {
      byte next = bytes[Objects.checkIndex(at++, end)];
      value |= (long) (next & 0x7F) << shift;
      if (next >= 0) {
        return value;
      }
    }
  }
}
