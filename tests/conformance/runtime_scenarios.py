"""The scenarios for a machine that fails its process: a slewed clock, an unreadable clock, and DNS."""

import tempfile
from pathlib import Path

import testkit
from cluster import WAIT_TIMEOUT, wait_for
from driver import HOUR, TTL, expect
from relay import CONTROL, REQUESTS, RESPONSES
from report_scenarios import LOSS, log_lines
from sandbox import ADDRESSES, Network, with_files
from scenarios import scenario

# The driver's /proc/uptime. It stands still, so it cannot make up for another clock.
UPTIME = {"/proc/uptime": "1000.00 1000.00\n"}


@scenario(81)
def a_lease_ends_in_time_on_a_slewed_clock(testbed):
    # Not in the testbed's directory, because a tmpfs may forbid programs.
    library = Path(testbed.stack.enter_context(tempfile.TemporaryDirectory())) / "slew.so"
    testkit.run("cc", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC", "-o", library, Path(__file__).with_name("slew.c"))
    driver = testbed.connected_driver(command=with_files(testbed, UPTIME, ["env", f"LD_PRELOAD={library}", *testbed.command]))
    expect("slew.c: the clocks are slow" in driver.process.output(), "the library that slews the clock was not loaded")
    lease = driver.acquire("a")
    testbed.stays_held(0, lease)
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    # The rival's grant comes at the moment of the expiry, and the oracle compares it with each check.
    taken = testbed.rival.enqueue("a")
    wait_for(lambda: lease.check() is None, "the loss")
    taken.result(WAIT_TIMEOUT)


@scenario(82)
def the_notice_and_the_loss_are_reported_when_proc_uptime_fails(testbed):
    driver = testbed.connected_driver(command=with_files(testbed, UPTIME, testbed.command))
    lease = driver.acquire("job")
    testbed.stays_held(0, lease)
    (testbed.directory / "uptime").write_text("")
    expect(not Path(f"/proc/{driver.process.pid}/root/proc/uptime").read_text(), "the driver can still read its uptime")
    testbed.hold(REQUESTS, RESPONSES, CONTROL)
    lease.wait_for_notice()
    lease.wait_for_loss()
    wait_for(lambda: log_lines(driver, LOSS, "job", lease.token), "the log line of the loss")
    testbed.reset()
    testbed.stays_held(0, driver.acquire("next", HOUR))


@scenario(83)
def a_holder_reconnects_while_the_resolver_hangs(testbed):
    network = Network(testbed, testbed.cluster.addresses)
    [relay], lease = network.relays, network.driver.acquire("a")
    network.resolver.is_silent = True
    # The second reset comes while a lookup that the first one has caused would still hang.
    for _ in range(2):
        count = len(relay.connections)
        relay.reset()
        testbed.stays_held(TTL // 2, lease)
        wait_for(lambda: len(relay.connections) > count, "a new connection")
    testbed.stays_held(TTL // 6, lease)


@scenario(84)
def a_holder_follows_a_name_that_moves(testbed):
    network = Network(testbed, 2 * testbed.cluster.addresses)
    (old, new), lease = network.relays, network.driver.acquire("a", 10_000)
    expect(old.connections and not new.connections, "the client has not used the name's first address")
    network.resolver.addresses = ADDRESSES[1:]
    old.close()
    # This is less than the 30 s for which a JVM caches a lookup.
    left = wait_for(lambda: new.connections and lease.check(), "a connection to the new address while the lease is valid")
    wait_for(lambda: (lease.check() or 0) > min(left, lease.remaining - 1_000), "a renewal")
    testbed.stays_held(0, lease)
