package leasehold.client;

import java.util.ArrayList;
import java.util.Collections;
import java.util.List;
import leasehold.client.Failure.Kind;

/**
 * The result of an attempt or a call. Exactly one of the last three components is not null.
 *
 * @param sent the {@link Clock}'s reading before the request of this response was sent
 * @param protobuf the response to a binary request
 */
record Outcome(Endpoint endpoint, long sent, Json response, byte[] protobuf, Failure failure) {
  Outcome(Endpoint endpoint, Failure failure) {
    this(endpoint, 0, null, null, failure);
  }

  Outcome orThrow() {
    if (failure != null) {
      throw failure.toException();
    }
    return this;
  }

  /** Returns whether it is a response or a refusal, and so needs no retry. */
  boolean isDefinite() {
    return failure == null || failure.kind() == Kind.REFUSAL;
  }

  /**
   * Returns the outcomes of the items of a batch. Each result in the field {@code list} has the
   * field {@code success} or "failed". A failure of the batch applies to each item.
   */
  List<Outcome> split(String list, String success, int count) {
    if (failure != null) {
      return Collections.nCopies(count, this);
    }
    List<Json> results = response.messages(list);
    var outcomes = new ArrayList<Outcome>(count);
    for (int at = 0; at < count; at++) {
      Json result = results.size() == count ? results.get(at) : new Json();
      if (result.has(success)) {
        outcomes.add(new Outcome(endpoint, sent, result.message(success), null, null));
      } else if (result.has("failed")) {
        outcomes.add(new Outcome(endpoint, Failure.decode(result.message("failed"), endpoint)));
      } else {
        String message = endpoint + " sent an unknown result of a batch";
        outcomes.add(new Outcome(endpoint, Failure.unknown(Kind.FAULT, message)));
      }
    }
    return outcomes;
  }
}
