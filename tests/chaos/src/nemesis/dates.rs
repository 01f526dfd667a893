//! Changes the date of hosts by up to 35 years. This must have no effect, because no decision reads
//! the date.

use crate::Outcome;
use crate::rig::Rig;

const DAY: i64 = 86_400;
const YEARS: i64 = 35 * 365 * DAY;

/// Sets the dates of one or more nodes, stores and clients. They stay changed.
pub(super) fn set(rig: &mut Rig) -> Outcome<()> {
    let mut hosts = [
        rig.network.hosts_of("node"),
        rig.network.hosts_of("store"),
        rig.network.hosts_of("client"),
    ]
    .concat();
    rig.random.shuffle(&mut hosts);
    hosts.truncate(rig.random.usize(1..=hosts.len()));
    for host in &hosts {
        let most = if rig.random.bool() { DAY } else { YEARS };
        rig.dates.set(host, rig.random.i64(-most..=most))?;
    }
    rig.tally.add("dates set", hosts.len() as u64);
    Ok(())
}
