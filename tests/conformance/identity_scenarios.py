"""The scenarios for the ids of clusters and databases: endpoints that disagree, and restores."""

import socket

from cluster import wait_for
from driver import FOREVER, HOUR, expect
from relay import REQUESTS
from sandbox import ADDRESSES, NAME, Network, with_files
from scenarios import scenario, wait_behind_rival
from waiter_scenarios import REACTION_TIMEOUT


@scenario(78)
def a_new_client_refuses_the_endpoints_of_two_clusters(testbed):
    clusters = testbed.cluster, testbed.start_cluster("other")
    addresses = [cluster.addresses[0] for cluster in clusters]
    network = Network(testbed, addresses, ADDRESSES)
    for driver in testbed.start_driver(ENDPOINTS=",".join(addresses)), network.driver:
        for wait in 0, FOREVER:
            driver.start_acquire("a", HOUR, wait).fails("OTHER_CLUSTER")
    expect(not any(cluster.token("a") for cluster in clusters), "a cluster has granted a lease")

    # The name is mended, and the client needs no restart.
    network.relays[1].target = addresses[0]
    network.relays[1].reset()
    wait_for(lambda: (request := network.driver.start_acquire("a", HOUR)).wait().get("token") and request.lease(), "a grant")
    testbed.stays_held(0, *testbed.leases)


@scenario(79)
def a_waiter_and_an_observer_follow_a_restored_cluster_after_the_last_lease(testbed):
    follows_a_restored_cluster(testbed, testbed.start_driver())


@scenario(86)
def one_address_of_a_name_with_two_address_families_is_enough_to_follow_a_restore(testbed):
    hosts = {"/etc/hosts": f"127.0.0.1 {NAME} localhost {socket.gethostname()}\n::1 {NAME}\n"}
    endpoint = testbed.cluster.relays[0].address.replace("127.0.0.1", NAME)
    follows_a_restored_cluster(testbed, testbed.start_driver(with_files(testbed, hosts, testbed.command), ENDPOINTS=endpoint))


def follows_a_restored_cluster(testbed, driver):
    cluster = testbed.cluster
    lease = driver.acquire("own", HOUR)
    held, waiter = wait_behind_rival(testbed, driver, "busy", HOUR)
    driver.send("observe", resource="busy").succeeds()
    driver.wait_for_leader(int(held["token"]), "")
    testbed.stays_held(0, lease)

    lease.expect_end()
    cluster.restore(testbed.stack)
    held = testbed.rival.acquire("busy")

    def reports_conflict():
        attempt = driver.start_acquire("other")
        attempt.fails()
        return attempt.answer["error"] == "OTHER_CLUSTER"

    wait_for(reports_conflict, "OTHER_CLUSTER for a try-lock")
    # The first waiter can spend the whole conflict in a backoff, so a second one starts during it.
    late = driver.start_acquire("late", HOUR, FOREVER)
    wait_for(reports_conflict, "OTHER_CLUSTER for another try-lock")
    expect(not late.answer, f"the waiter has ended with {late.answer}")
    expect(lease.check() and not cluster.queue("busy"), "the client has left its cluster while its lease was valid")

    # The lost lease leaves a Cancel that the old cluster will never confirm.
    driver.suspend(HOUR)
    wait_for(lambda: waiter.answer or cluster.queue("busy"), "the waiter's claim in the restored cluster", REACTION_TIMEOUT)
    expect(not waiter.answer, f"the waiter has ended with {waiter.answer}")
    driver.wait_for_leader(int(held["token"]), "")
    cluster.release(held)
    testbed.stays_held(0, waiter.lease(), late.lease(), driver.acquire("own", HOUR))


@scenario(80, has_store=True)
def a_store_that_is_restored_during_a_read_is_not_a_wrong_address(testbed):
    cluster, relay = testbed.cluster, testbed.start_relay(testbed.cluster.store)
    driver = testbed.start_driver(timeout=HOUR // 60, STORE=relay.address)
    done, lease = driver.acquire("done", HOUR), driver.acquire("job", HOUR)
    done.increments_to(1)
    done.send("release").succeeds()
    lease.increments_to(1)
    testbed.stays_held(0, lease)

    relay.hold(REQUESTS)
    plain, fenced = driver.send("read", resource="done", key="counter"), lease.send("increment")
    wait_for(lambda: relay.withheld, "a read in the relay")
    lease.expect_end()
    cluster.restore_store(testbed.stack)
    relay.reset()
    relay.hold()
    expect(plain.succeeds()["value"] == "1", f"the read must return the restored value, but got {plain.answer}")
    fenced.fails("LOST")
    driver.acquire("done", HOUR).increments_to(2)
