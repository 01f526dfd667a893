package leasehold.client;

/**
 * The result of an attempt or a call. Exactly one of {@code response} and {@code failure} is null.
 *
 * @param sent the {@link Clock}'s reading before the request of this response was sent
 */
record Outcome(Endpoint endpoint, long sent, Json response, Failure failure) {
  Outcome(Endpoint endpoint, Failure failure) {
    this(endpoint, 0, null, failure);
  }

  Outcome orThrow() {
    if (failure != null) {
      throw failure.toException();
    }
    return this;
  }
}
