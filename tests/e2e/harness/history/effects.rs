//! Grants and ends of leases that were in an answer, and those that were seen as an event.

use std::collections::HashSet;

use leasehold_history::record::{EventKind, Record, Token};

/// The token of a lease, and whether the lease ended.
type Effect = (Token, bool);

#[derive(Default)]
pub(super) struct Effects {
    answered: HashSet<Effect>,
    seen: HashSet<Effect>,
}

impl Effects {
    /// Notes the grants and ends in a line.
    pub(super) fn note(&mut self, line: &Record) {
        let answered = match line {
            Record::Acquire(call) => {
                call.outcome.ok().and_then(|claim| Some((claim.token?, false)))
            }
            Record::Release(call) => {
                let ended = call.outcome.ok().filter(|answer| answer.was_held);
                ended.map(|_| (call.token, true))
            }
            Record::Cancel(call) => {
                let token = call.outcome.ok().and_then(|answer| answer.released_token);
                token.map(|token| (token, true))
            }
            _ => None,
        };
        self.answered.extend(answered);
        if let Record::Event(event) = line
            && let Some(token) = event.token
        {
            let ends = matches!(event.event, EventKind::Released | EventKind::Expired);
            self.seen.insert((token, ends));
        }
    }

    /// Whether a grant or end in an answer was not yet seen as an event.
    pub(super) fn are_unseen(&self) -> bool {
        !self.answered.is_subset(&self.seen)
    }
}
