package leasehold.client;

import java.net.InetAddress;
import java.net.UnknownHostException;
import java.util.Arrays;
import java.util.Comparator;
import java.util.List;
import java.util.Locale;

/**
 * Looks up the addresses of one host, past the JVM's cache. One thread at a time may use it.
 *
 * <p>That cache keeps an address for 30 s or for ever, which is longer than a lease survives. It
 * has no bypass, but it distinguishes upper and lower case, and DNS does not. So each lookup after
 * the first uses a spelling that has left the cache. A name with few letters has few spellings, so
 * its addresses can be old: by up to 2 s with four letters, and 16 s with one.
 */
final class Resolver {
  private static final int ADDRESSES_MAX = 32;

  /** Limits the entries for one name in a cache that never expires. */
  private static final int LETTERS_MAX = 10;

  /** The spellings repeat after this time, which is longer than the cache keeps an address. */
  private static final long CYCLE = 32 * Clock.SECOND;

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
      InetAddress[] found = InetAddress.getAllByName(currentSpelling());
      hasSpellingWorked = true;
      return found;
    } catch (UnknownHostException e) {
      if (hasSpellingWorked) {
        throw e;
      }
      return InetAddress.getAllByName(host);
    }
  }

  /** Each spelling has its own part of the cycle. A bit of its number sets the case of a letter. */
  private String currentSpelling() {
    long letterCount = Math.min(host.chars().filter(Character::isLetter).count(), LETTERS_MAX);
    long bits = Math.floorMod(System.nanoTime(), CYCLE) / (CYCLE >> letterCount);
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
