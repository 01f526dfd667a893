//! Compares the final counters with the acknowledged increments.
//!
//! A counter is stored in two ways: as a number that clients read, raise and write back, and as a
//! log of the ids of its increments. This shows three kinds of errors:
//! - After a lost update, the log is longer than the number.
//! - After a lost write, an id is missing from the log.
//! - If a refused write was applied, the log has one id too many.

use std::collections::HashMap;

use leasehold_history::record::{Increment, Outcome as Answer, OutcomeKind, Total};

fn outcome_kind<T>(outcome: &Answer<T>) -> OutcomeKind {
    match outcome {
        Answer::Ok(_) => OutcomeKind::Ok,
        Answer::Refused(_) => OutcomeKind::Refused,
        Answer::Unknown => OutcomeKind::Unknown,
    }
}

/// The increments of one counter by result, and the errors found.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct CounterAudit {
    pub(crate) acknowledged: u64,
    pub(crate) unknown: u64,
    pub(crate) refused: u64,
    /// Acknowledged, but not in the log.
    pub(crate) missing: u64,
    /// In the log, but refused, never sent, or there twice.
    pub(crate) unexpected: u64,
    /// Lost updates: in the log but not in the count, because a client wrote back a stale count.
    pub(crate) overwritten: u64,
}

impl CounterAudit {
    /// Compares a total with the increments of its counter.
    pub(crate) fn of<'a>(
        total: &Total,
        increments: impl IntoIterator<Item = &'a Increment>,
    ) -> Self {
        let mut audit = Self::default();
        let mut outcomes: HashMap<&str, OutcomeKind> = HashMap::new();
        for one in increments.into_iter().filter(|one| one.counter == total.counter) {
            outcomes.insert(&one.id, outcome_kind(&one.outcome));
        }
        for outcome_kind in outcomes.values() {
            match outcome_kind {
                OutcomeKind::Ok => audit.acknowledged += 1,
                OutcomeKind::Unknown => audit.unknown += 1,
                OutcomeKind::Refused => audit.refused += 1,
            }
        }
        let ids = total.ids.as_deref().unwrap_or_default();
        audit.overwritten = (ids.len() as u64).saturating_sub(total.value);
        for id in ids {
            // Removes the id, so that a second entry counts as an error.
            match outcomes.remove(id.as_str()) {
                Some(OutcomeKind::Ok | OutcomeKind::Unknown) => {}
                Some(OutcomeKind::Refused) | None => audit.unexpected += 1,
            }
        }
        audit.missing =
            outcomes.values().filter(|outcome_kind| **outcome_kind == OutcomeKind::Ok).count()
                as u64;
        audit
    }

    /// The number of acknowledged increments that were lost.
    pub(crate) fn lost(&self) -> u64 {
        self.missing + self.overwritten
    }
}

#[cfg(test)]
mod tests {
    use leasehold_history::record::{IncrementResult, RefusalDetails};

    use super::*;

    fn increment(id: &str, outcome: Answer<IncrementResult>) -> Increment {
        let (client, counter, id) = ("c".into(), "n".into(), id.into());
        Increment { client, counter, id, invoked_ns: 1, answered_ns: None, outcome }
    }

    fn sample_increments() -> Vec<Increment> {
        vec![
            increment("yes", Answer::Ok(IncrementResult {})),
            increment("also", Answer::Ok(IncrementResult {})),
            increment("perhaps", Answer::Unknown),
            increment("no", Answer::Refused(RefusalDetails::because("STALE_TOKEN"))),
        ]
    }

    fn audit(value: u64, ids: &[&str]) -> CounterAudit {
        let ids = Some(ids.iter().map(|id| (*id).to_owned()).collect());
        CounterAudit::of(&Total { counter: "n".into(), value, ids }, &sample_increments())
    }

    #[test]
    fn an_increment_with_an_unknown_outcome_may_be_present_or_absent() {
        for (value, ids) in [(2, &["yes", "also"][..]), (3, &["yes", "perhaps", "also"][..])] {
            let audit = audit(value, ids);
            assert_eq!((audit.lost(), audit.unexpected), (0, 0));
            assert_eq!((audit.acknowledged, audit.unknown, audit.refused), (2, 1, 1));
        }
    }

    #[test]
    fn a_missing_acknowledged_increment_is_reported_as_lost() {
        assert_eq!(audit(1, &["yes"]).missing, 1);
        assert_eq!(audit(2, &["yes", "perhaps"]).missing, 1);
    }

    #[test]
    fn a_lost_update_is_detected_even_if_the_log_is_complete() {
        assert_eq!(audit(1, &["yes", "also"]).overwritten, 1);
        assert_eq!(audit(1, &["yes", "also"]).lost(), 1);
    }

    #[test]
    fn refused_and_duplicate_increments_in_the_log_are_detected() {
        assert_eq!(audit(3, &["yes", "also", "no"]).unexpected, 1);
        assert_eq!(audit(3, &["yes", "also", "yes"]).unexpected, 1);
        assert_eq!(audit(3, &["yes", "also", "nobody's"]).unexpected, 1);
    }

    #[test]
    fn increments_of_another_counter_do_not_count() {
        let total = Total { counter: "m".into(), value: 0, ids: Some(Vec::new()) };
        assert_eq!(CounterAudit::of(&total, &sample_increments()), CounterAudit::default());
    }
}
