//! Partitions: the bridge drops and counts the packets between given hosts.
//!
//! A partition is a set of directed pairs, so it can be symmetric, one-way or partial.

use super::network::{Host, run_tool};
use crate::Outcome;

/// The source and the destination of packets.
pub(crate) type HostPair = (Host, Host);

/// Drops all packets between these pairs. Replaces the previous partition.
pub(crate) fn cut(pairs: &[HostPair]) -> Outcome<()> {
    run_tool("nft", &["-f", "-"], &rules(pairs)).map(|_| ())
}

/// Ends the partition and returns the number of dropped packets.
pub(crate) fn heal() -> Outcome<u64> {
    let dropped = dropped_packets(&run_tool("nft", &["list", "table", "bridge", "chaos"], "")?);
    run_tool("nft", &["delete", "table", "bridge", "chaos"], "")?;
    Ok(dropped)
}

/// All pairs between the two groups, in both directions.
pub(crate) fn between(some: &[Host], others: &[Host]) -> Vec<HostPair> {
    let both =
        |one: &Host, other: &Host| [(one.clone(), other.clone()), (other.clone(), one.clone())];
    some.iter().flat_map(|one| others.iter().flat_map(move |other| both(one, other))).collect()
}

fn rules(pairs: &[HostPair]) -> String {
    let mut text = String::from("table bridge chaos\ndelete table bridge chaos\n");
    text += "table bridge chaos {\nchain forward {\n";
    text += "type filter hook forward priority 0; policy accept;\n";
    for (from, to) in pairs {
        text += &format!("ip saddr {} ip daddr {} counter drop\n", from.address(), to.address());
    }
    text + "}\n}\n"
}

fn dropped_packets(listing: &str) -> u64 {
    let after = listing.split("counter packets ").skip(1);
    after.filter_map(|rest| rest.split_whitespace().next()?.parse::<u64>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn host(octet: u8) -> Host {
        Host { name: format!("node-{octet}"), octet }
    }

    #[test]
    fn a_symmetric_partition_blocks_both_directions() {
        let pairs = between(&[host(1)], &[host(2), host(3)]);
        assert_eq!(pairs.len(), 4);
        assert!(pairs.contains(&(host(3), host(1))) && pairs.contains(&(host(1), host(3))));
        assert_eq!(rules(&pairs).matches("counter drop").count(), 4);
    }

    #[test]
    fn dropped_packets_are_added_up_over_all_rules() {
        let listing = "ip saddr 10.77.0.1 counter packets 12 bytes 700 drop\n\
                       ip saddr 10.77.0.2 counter packets 0 bytes 0 drop\n\
                       ip saddr 10.77.0.3 counter packets 3 bytes 60 drop";
        assert_eq!(dropped_packets(listing), 15);
        assert_eq!(dropped_packets("chain forward {}"), 0);
    }
}
