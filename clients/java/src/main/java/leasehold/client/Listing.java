package leasehold.client;

import java.util.ArrayList;
import java.util.List;
import java.util.Optional;
import java.util.function.Supplier;
import leasehold.client.Failure.Kind;

/**
 * Reads the pages of {@link Leasehold#list}, and decodes each while the node builds the next. The
 * pages are binary, because converting them to and from JSON would take most of the time. The field
 * numbers are those of lease.proto.
 */
final class Listing {
  /** The largest page that the servers allow. */
  static final int PAGE_SIZE = 10_000;

  private final ClientContext context;
  private final Supplier<Deadline> deadlines;
  private final CallRunner runner;
  private final List<ResourceStatus> resources = new ArrayList<>();

  /** The resources of the last page, until they are decoded. */
  private final List<Protobuf> undecoded = new ArrayList<>();

  /** {@code deadlines} is called for each page. */
  Listing(ClientContext context, Supplier<Deadline> deadlines, CallRunner runner) {
    this.context = context;
    this.deadlines = deadlines;
    this.runner = runner;
  }

  List<ResourceStatus> read(String prefix) {
    try {
      String token = "";
      do {
        var request = new Protobuf.Writer().set(1, prefix).set(2, PAGE_SIZE).set(3, token);
        token = split(readPage(request.toBytes()));
      } while (!token.isEmpty());
      decode();
      return List.copyOf(resources);
    } catch (IndexOutOfBoundsException e) {
      String message = "the response to List is malformed: " + e.getMessage();
      throw Failure.unknown(Kind.FAULT, message).toException();
    }
  }

  private Protobuf readPage(byte[] message) {
    Deadline deadline = deadlines.get();
    Outcome page =
        context.read(
            deadline,
            runner,
            id -> {
              Request request = Service.NODES.request("List", id, null).withProtobuf(message);
              Call call = new Call(context.cluster, id, request, deadline).start();
              decode();
              return call;
            });
    return new Protobuf(page.protobuf());
  }

  /** Finds the resources of a ListResponse, and returns the token of the next page. */
  private String split(Protobuf page) {
    String token = "";
    while (page.next()) {
      switch (page.field()) {
        case 1 -> undecoded.add(page.message());
        case 2 -> token = page.text();
        default -> {}
      }
    }
    return token;
  }

  private void decode() {
    undecoded.forEach(state -> resources.add(status(state)));
    undecoded.clear();
  }

  private static ResourceStatus status(Protobuf state) {
    String resource = "";
    Holder holder = null;
    int queueLength = 0;
    int holderCount = 0;
    while (state.next()) {
      switch (state.field()) {
        case 1 -> resource = state.text();
        case 2 -> holder = holder(state.message());
        case 4 -> queueLength = (int) state.number();
        case 5 -> holderCount = (int) state.number();
        default -> {}
      }
    }
    return new Results.StatusRecord(
        resource, Optional.ofNullable(holder), holderCount, queueLength);
  }

  private static Holder holder(Protobuf lease) {
    long token = 0;
    String name = "";
    int slot = 0;
    String note = "";
    boolean isRevoked = false;
    while (lease.next()) {
      switch (lease.field()) {
        case 2 -> token = lease.number();
        case 3 -> name = lease.text();
        case 9 -> slot = (int) lease.number();
        case 11 -> note = lease.text();
        case 14 -> isRevoked = lease.number() != 0;
        default -> {}
      }
    }
    return new Results.HolderRecord(name, token, note, slot, isRevoked);
  }
}
