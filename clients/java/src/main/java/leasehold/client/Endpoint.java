package leasehold.client;

import java.net.InetAddress;

/** One IP address of a node, of a store, or of a load balancer in front of them. */
final class Endpoint {
  /** Without this limit, thousands of calls would time out together, and overload the node. */
  static final int CALLS_MAX = 32;

  final Address address;
  final InetAddress ip;
  final Limiter calls;
  final Limiter newWaits;
  final Batcher.Queue unsent = new Batcher.Queue();

  /** The {@link System#nanoTime} of the last definite response. */
  volatile long answeredAt = System.nanoTime() - Clock.NEVER;

  /** The {@link System#nanoTime} at which a call or a renewal has last failed here. */
  volatile long failedAt = System.nanoTime() - Clock.NEVER;

  Endpoint(Address address, InetAddress ip, Threads threads) {
    this.address = address;
    this.ip = ip;
    calls = new Limiter(CALLS_MAX, threads);
    newWaits = new Limiter(CALLS_MAX, threads);
  }

  @Override
  public String toString() {
    return address + (address.isName() ? " (" + ip.getHostAddress() + ")" : "");
  }
}
