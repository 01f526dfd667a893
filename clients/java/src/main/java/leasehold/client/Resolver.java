package leasehold.client;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;
import java.util.concurrent.atomic.AtomicInteger;

/**
 * Looks up the addresses of one host, past the JVM's cache. One thread at a time may use it.
 *
 * <p>That cache keeps an address for 30 s or for ever, which is longer than a lease survives. It
 * has no bypass, but it distinguishes upper and lower case, and DNS does not. So each lookup after
 * the first spells the name differently. Then it also never waits for a lookup of the application.
 */
final class Resolver {
  private static final int ADDRESSES_MAX = 32;

  /** Limits the entries for one name in a cache that never expires. */
  private static final int SPELLINGS_MAX = 1_024;

  /** It is static, because all clients share the cache. */
  private static final AtomicInteger LOOKUPS = new AtomicInteger();

  private final String host;
  private boolean isFirst = true;

  /** It stays false with the JVM's own hosts file, which distinguishes the spellings. */
  private boolean hasSpellingWorked;

  Resolver(String host) {
    this.host = host;
  }

  /** Returns the addresses in a stable order, because name servers rotate their responses. */
  List<InetAddress> lookUp() throws UnknownHostException {
    return Arrays.stream(ask())
        .distinct()
        .sorted(Comparator.comparing(InetAddress::getHostAddress))
        .limit(ADDRESSES_MAX)
        .toList();
  }

  private InetAddress[] ask() throws UnknownHostException {
    if (isFirst) {
      isFirst = false;
      return InetAddress.getAllByName(host);
    }
    try {
      InetAddress[] found = InetAddress.getAllByName(nextSpelling());
      hasSpellingWorked = true;
      return found;
    } catch (UnknownHostException e) {
      if (hasSpellingWorked) {
        throw e;
      }
      return InetAddress.getAllByName(host);
    }
  }

  /** Each bit of a counter sets the case of one letter. The first letter is always upper case. */
  private String nextSpelling() {
    int bits = Math.floorMod(LOOKUPS.getAndIncrement(), SPELLINGS_MAX) << 1 | 1;
    char[] letters = host.toLowerCase(Locale.ROOT).toCharArray();
    for (int at = 0; at < letters.length; at++) {
      if (Character.isLetter(letters[at])) {
        letters[at] = (bits & 1) == 1 ? Character.toUpperCase(letters[at]) : letters[at];
        bits >>= 1;
      }
    }
    return new String(letters);
  }
}
