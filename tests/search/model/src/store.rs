//! The fenced store, with the real fence rule.
//!
//! A holder checks its lease, reads a value with its token, and later writes the value plus one. In
//! between, its process can pause for arbitrarily long. The store first admits a write in memory.
//! Then it makes the write and the mark durable in one transaction, and answers. A crash before
//! that loses the write.

use leasehold_fence::{Admission, Mark, Stale};

use crate::config::Config;
use crate::coverage::CoveragePoint;
use crate::ghost::Violation;
use crate::lease::token;
use crate::mutant::Mutant;
use crate::state::{ClaimStatus, SystemState, Write};

impl SystemState {
    /// Whether a client that relies on its lease may begin another write. It sends one write at a
    /// time.
    pub(crate) fn may_check(&self, config: &Config, client: usize) -> bool {
        let (Some(store), Some(_)) = (config.store, self.trusted_token(client)) else {
            return false;
        };
        let Some(claim) = &self.clients[client].claim else { return false };
        claim.writes < store.writes && !claim.is_writing && self.store.unsynced.is_none()
    }

    /// The client checks its lease and reads from the store. The store raises its mark durably
    /// before it answers.
    pub(crate) fn check_and_read(&mut self, config: &Config, client: usize) {
        let held = self.trusted_token(client).expect("only a client with a valid lease reads");
        if config.mutant != Mutant::ReadDoesNotRaise {
            let raised = self.store.mark.raise(token(held));
            self.present(held, &raised);
            let Ok(mark) = raised else { return };
            self.store.mark = mark;
        }
        let client = &mut self.clients[client];
        let claim = client.claim.as_mut().expect("a client with a lease has a claim");
        claim.writes += 1;
        claim.is_writing = true;
        let sequence = u64::from(claim.writes);
        client.writes.push(Write { token: held, sequence, fresh: true, copy: false });
    }

    /// A write reaches the store. With `copy`, the same write can arrive once more.
    pub(crate) fn admit(&mut self, config: &Config, client: usize, index: usize, copy: bool) {
        let write = self.clients[client].writes.remove(index);
        if copy {
            self.budget.copies -= 1;
            self.coverage.insert(CoveragePoint::Copied);
            self.clients[client].writes.push(Write { copy: true, ..write });
        }
        let sequence = match config.mutant {
            Mutant::SequenceIgnored => 0,
            _ => write.sequence,
        };
        let admitted = match config.mutant {
            Mutant::UnfencedStore => Ok(Admission::Accept(self.store.mark)),
            _ => self.store.mark.admit(token(write.token), sequence),
        };
        self.present(write.token, &admitted);
        match admitted {
            Ok(Admission::Accept(mark)) => self.accept(config, mark, write),
            Ok(Admission::Repeat) => {
                self.coverage.insert(CoveragePoint::RepeatedWrite);
                self.acknowledge(write);
            }
            Err(Stale::Sequence { .. }) => self.coverage.insert(CoveragePoint::StaleSequence),
            Err(_) => {}
        }
    }

    /// Records a token that was presented to the store. A refusal is wrong if no larger token was
    /// presented before.
    fn present<T>(&mut self, presented: u64, verdict: &Result<T, Stale>) {
        if let Err(Stale::Token { .. }) = verdict {
            self.coverage.insert(CoveragePoint::StaleWrite);
            self.ghost.flag_if(self.ghost.presented <= presented, Violation::StoreFalseRefusal);
        }
        self.ghost.presented = self.ghost.presented.max(presented);
        let marked = self.store.mark.to_parts().0;
        self.ghost.flag_if(marked > self.ghost.presented, Violation::GhostStateDiverged);
    }

    fn accept(&mut self, config: &Config, mark: Mark, write: Write) {
        self.ghost.flag_if(write.token < self.ghost.accepted, Violation::StoreOrder);
        self.ghost.flag_if(!write.fresh, Violation::UpdateLost);
        self.ghost.flag_if(mark < self.store.mark, Violation::MarkDecreased);
        self.store.unsynced = Some((mark, write));
        if config.store.is_none_or(|store| store.crashes == 0) {
            self.sync();
        }
    }

    /// Makes the mark and the data durable in one transaction, and then answers.
    pub(crate) fn sync(&mut self) {
        let (mark, write) = self.store.unsynced.take().expect("there is an unsynced write");
        self.store.mark = mark;
        self.ghost.accepted = self.ghost.accepted.max(write.token);
        self.coverage.insert(CoveragePoint::Written);
        self.acknowledge(write);
        // All writes in flight are now based on an old value. This includes duplicates of this
        // write, which would apply the same increment again.
        for other in self.clients.iter_mut().flat_map(|client| &mut client.writes) {
            other.fresh = false;
        }
    }

    /// Answers the writer, if it still holds the lease.
    fn acknowledge(&mut self, write: Write) {
        for claim in self.clients.iter_mut().filter_map(|client| client.claim.as_mut()) {
            let holds = claim.status == ClaimStatus::Held { token: write.token };
            if holds && u64::from(claim.writes) == write.sequence {
                claim.is_writing = false;
            }
        }
    }

    /// The store loses power, and with it the write that is not durable yet. That write was not
    /// answered.
    pub(crate) fn crash_store(&mut self, config: &Config) {
        self.budget.store_crashes -= 1;
        if let Some((_, write)) = self.store.unsynced.take() {
            self.coverage.insert(CoveragePoint::StoreCrashed);
            let answered = config.mutant == Mutant::AnswerBeforeSync;
            self.ghost.flag_if(answered && !write.copy, Violation::AcknowledgedLost);
        }
        if config.mutant == Mutant::MarkNotDurable {
            self.ghost.flag_if(self.store.mark > Mark::NONE, Violation::MarkDecreased);
            self.store.mark = Mark::NONE;
        }
    }
}
