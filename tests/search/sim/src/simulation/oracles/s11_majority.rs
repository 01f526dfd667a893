//! S11: each applied entry is durable on the disks of a majority of the voters. It would survive if
//! all nodes lost power at that moment. While the voters change, a majority of either the old or
//! the new ones is enough for this check.

use std::collections::BTreeMap;
use std::time::Duration;

use super::Oracle;
use crate::simulation::event::SimEvent;
use crate::simulation::log_on_disk::DurableEntry;

#[derive(Default)]
pub(super) struct DurabilityOracle;

impl Oracle for DurabilityOracle {
    fn name(&self) -> &'static str {
        "S11 applied entries are durable on a majority"
    }

    fn observe(&mut self, _: Duration, sim_event: &SimEvent) -> Result<(), String> {
        let SimEvent::LogsOnDisk { index, logs } = sim_event else { return Ok(()) };
        let mut configs = logs.iter().map(|voters| voters.iter().map(|(_, kept)| *kept));
        if configs.any(is_on_a_majority) {
            return Ok(());
        }
        Err(format!("{index} was applied, and this is on disk: {logs:?}"))
    }
}

fn is_on_a_majority(logs: impl Iterator<Item = DurableEntry>) -> bool {
    let (mut nodes, mut any_term, mut by_term) = (0, 0, BTreeMap::<u64, usize>::new());
    for kept in logs {
        nodes += 1;
        match kept {
            DurableEntry::Entry(term) => *by_term.entry(term).or_default() += 1,
            DurableEntry::Purged | DurableEntry::Unchecked => any_term += 1,
            DurableEntry::Nothing => {}
        }
    }
    let most = by_term.values().max().copied().unwrap_or_default();
    most + any_term > nodes / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_with_different_terms_do_not_form_a_majority() {
        use DurableEntry::{Entry, Nothing, Purged, Unchecked};
        let holds = |logs: &[DurableEntry]| is_on_a_majority(logs.iter().copied());
        assert!(holds(&[Entry(1), Entry(1), Nothing]));
        assert!(!holds(&[Entry(1), Entry(2), Nothing]));
        assert!(!holds(&[Entry(1), Nothing, Nothing]));
        assert!(holds(&[Entry(1), Purged, Nothing]));
        assert!(holds(&[Entry(1), Unchecked, Entry(2)]));
        assert!(!holds(&[Entry(1), Unchecked, Nothing, Nothing, Nothing]));
    }
}
