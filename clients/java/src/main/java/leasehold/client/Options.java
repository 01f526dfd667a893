package leasehold.client;

/** The validated options of a {@link LeaseRequest}. Durations are nanoseconds, and 0 is unset. */
record Options(
    long ttl,
    long waitTime,
    long notice,
    long maxHold,
    long holdAtLeast,
    long lockDelay,
    boolean isShared,
    int slots,
    String note) {

  static final long TTL_DEFAULT = 30 * Clock.SECOND;

  Options {
    long noticeMax = (ttl == 0 ? TTL_DEFAULT : ttl) / 3;
    if (notice > noticeMax) {
      String allowed = "at most a third of the ttl, which is " + Clock.format(noticeMax);
      throw Checks.invalid("notice", Clock.format(notice), allowed);
    } else if (holdAtLeast > 0 && (waitTime > 0 || isShared)) {
      String allowed = "0 with a wait or shared(), because each host would run the job";
      throw Checks.invalid("holdAtLeast", Clock.format(holdAtLeast), allowed);
    } else if (slots > 0 && isShared) {
      throw Checks.invalid("slots", slots, "slots or shared(), but not both");
    }
  }
}
