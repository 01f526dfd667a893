package leasehold.client;

import com.google.gson.JsonArray;
import com.google.gson.JsonElement;
import com.google.gson.JsonObject;
import com.google.gson.JsonParser;
import com.google.gson.JsonPrimitive;
import java.math.BigDecimal;
import java.nio.charset.StandardCharsets;
import java.util.ArrayList;
import java.util.HashMap;
import java.util.HexFormat;
import java.util.List;
import java.util.Map;

/** A message in proto3's JSON. An absent field reads as its default value. */
record Json(JsonObject fields) {
  Json() {
    this(new JsonObject());
  }

  /** Throws a {@link RuntimeException} unless the text is a JSON object. */
  static Json parse(String text) {
    return new Json(JsonParser.parseString(text).getAsJsonObject());
  }

  static String quote(String text) {
    return new JsonPrimitive(text).toString();
  }

  static String quoteInAscii(String text) {
    var ascii = new StringBuilder();
    for (char unit : quote(text).toCharArray()) {
      ascii.append(unit < 0x80 ? unit : "\\u" + HexFormat.of().toHexDigits(unit));
    }
    return ascii.toString();
  }

  /** Sets a field to a string, a boolean, a number, a message or a list of these. */
  Json set(String name, Object value) {
    fields.add(name, element(value));
    return this;
  }

  /** Sets a string, unless it is empty. */
  Json setText(String name, String text) {
    return text.isEmpty() ? this : set(name, text);
  }

  Json remove(String name) {
    fields.remove(name);
    return this;
  }

  /** Sets a duration, unless it is 0. */
  Json setDuration(String name, long nanos) {
    return nanos == 0 ? this : set(name, BigDecimal.valueOf(nanos, 9).toPlainString() + "s");
  }

  boolean has(String name) {
    return fields.has(name) && !fields.get(name).isJsonNull();
  }

  String text(String name) {
    return has(name) ? fields.get(name).getAsString() : "";
  }

  boolean flag(String name) {
    return text(name).equals("true");
  }

  long number(String name) {
    return has(name) ? Long.parseUnsignedLong(text(name)) : 0;
  }

  /** Returns nanoseconds. */
  long duration(String name) {
    return has(name) ? new BigDecimal(text(name).replace("s", "e9")).longValue() : 0;
  }

  Json message(String name) {
    return has(name) ? new Json(fields.getAsJsonObject(name)) : new Json();
  }

  List<Json> messages(String name) {
    var messages = new ArrayList<Json>();
    if (has(name)) {
      fields.getAsJsonArray(name).forEach(item -> messages.add(new Json(item.getAsJsonObject())));
    }
    return messages;
  }

  Map<String, String> toMap() {
    var map = new HashMap<String, String>();
    fields.keySet().forEach(name -> map.put(name, text(name)));
    return Map.copyOf(map);
  }

  /** Returns an upper bound for the length of {@link #toBytes}. The message must have no list. */
  long bytesAtMost() {
    long bytes = 3; // The braces, and a comma after the message.
    for (var field : fields.entrySet()) {
      bytes += field.getKey().length() + 6; // Four quotes, a colon and a comma.
      JsonElement value = field.getValue();
      if (value.isJsonObject()) {
        bytes += new Json(value.getAsJsonObject()).bytesAtMost();
        continue;
      }
      String text = value.getAsString();
      for (int at = 0; at < text.length(); at++) {
        char unit = text.charAt(at);
        bytes += unit >= ' ' && unit <= '~' && unit != '"' && unit != '\\' ? 1 : 6;
      }
    }
    return bytes;
  }

  byte[] toBytes() {
    return toString().getBytes(StandardCharsets.UTF_8);
  }

  @Override
  public String toString() {
    return fields.toString();
  }

  private static JsonElement element(Object value) {
    if (value instanceof Json message) {
      return message.fields;
    } else if (value instanceof List<?> items) {
      var array = new JsonArray();
      items.forEach(item -> array.add(element(item)));
      return array;
    } else if (value instanceof Boolean flag) {
      return new JsonPrimitive(flag);
    }
    return new JsonPrimitive(value instanceof Long n ? Long.toUnsignedString(n) : value.toString());
  }
}
