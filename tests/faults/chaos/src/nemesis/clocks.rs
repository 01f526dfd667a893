//! Shifts the wall clocks of hosts by up to 35 years. Tokens may skip, but no lease may end
//! early or late.

use crate::Outcome;
use crate::testbed::Testbed;

const DAY: i64 = 86_400;
const YEARS: i64 = 35 * 365 * DAY;

/// Shifts the wall clocks of random nodes, stores and clients. The offsets are not reset.
pub(super) fn set(testbed: &mut Testbed) -> Outcome<()> {
    let mut hosts = [
        testbed.network.hosts_of("node"),
        testbed.network.hosts_of("store"),
        testbed.network.hosts_of("client"),
    ]
    .concat();
    testbed.random.shuffle(&mut hosts);
    hosts.truncate(testbed.random.usize(1..=hosts.len()));
    for host in &hosts {
        let maximum = if testbed.random.bool() { DAY } else { YEARS };
        testbed.clocks.set(host, testbed.random.i64(-maximum..=maximum))?;
    }
    testbed.tally.add("dates set", hosts.len() as u64);
    Ok(())
}
