"""The scenarios for fenced reads and writes in the store."""

from driver import HOUR, expect
from report_scenarios import LOSS, close, expect_logged
from scenarios import scenario


@scenario(65, has_store=True)
def a_stale_token_loses_the_lease_but_the_claim_stays_until_the_release(testbed):
    cluster, driver = testbed.cluster, testbed.start_driver()
    stopping = driver.acquire("job/1", HOUR, max_hold=500)
    stopping.increments_to(1)
    stopping.wait_for_notice()
    stopping.increments_to(2)

    released, expiring = driver.acquire("job/2", HOUR, lock_delay=HOUR), driver.acquire("job/3")
    larger = cluster.acquire("other")["token"]
    for lease in released, expiring:
        lease.increments_to(1)
        testbed.stays_held(0, lease)
        cluster.call_store("Write", resource=lease.resource, token=larger)
        lease.send("increment").fails("LOST")
        expect(lease.check() is None, "`check` succeeds after the store has refused the token")
        lease.wait_for_loss()
        expect(cluster.counter(lease.resource) == 1, "a stale token has changed the counter")

    # This expiry shows that the renewals have stopped. It also gives a premature Cancel the time to arrive.
    testbed.wait_for_count(expiring.resource, "holderCount", 0)
    expect(cluster.token(released.resource) == released.token, "the claim has ended before the application has released it")
    released.send("release").fails("LOST")
    expect(testbed.rival.acquire(released.resource, 0, ["HELD", "IN_LOCK_DELAY"]), "the release has not freed the resource")
    close(driver)
    for lease in released, expiring:
        expect_logged(driver, lease.resource, lease.token, [LOSS])
