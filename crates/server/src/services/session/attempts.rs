//! The requests of one session that are not answered yet.
//!
//! Renewals have a separate limit, so that a client that floods its stream with acquires can still
//! renew what it holds.

use leasehold_api::pb::lease::v1::session_request::Command as RawCommand;
use leasehold_api::{
    CheckedCancel, CheckedRelease, CheckedSetNote, acquire_from_wire, renew_from_wire,
};
use leasehold_core::{Command, Outcome};
use leasehold_limits::Limit;
use leasehold_raft::{Node, Outcomes};
use leasehold_types::{BadField, Caller, Fault, Source};
use slab::Slab;

/// The kind of a request, which decides the format of its answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    Acquire,
    Renew {
        /// How many of its claims the client named by their tokens. They come first.
        by_token: usize,
    },
    Release,
    Cancel,
    SetNote,
}

impl Kind {
    const fn is_renewal(self) -> bool {
        matches!(self, Self::Renew { .. })
    }
}

pub(super) fn checked(
    asked: Option<RawCommand>,
    caller: Caller,
) -> Result<(Kind, Command), BadField> {
    Ok(match asked {
        Some(RawCommand::Acquire(raw)) => {
            (Kind::Acquire, Command::Acquire(acquire_from_wire(raw, caller)?))
        }
        Some(RawCommand::Renew(raw)) => {
            let renew = renew_from_wire(raw, caller)?;
            (Kind::Renew { by_token: renew.tokens.len() }, Command::Renew(renew))
        }
        Some(RawCommand::Release(raw)) => {
            let CheckedRelease { resource, token, work_stopped } = raw.try_into()?;
            let caller = Some(caller);
            (Kind::Release, Command::Release { resource, token, caller, work_stopped })
        }
        Some(RawCommand::Cancel(raw)) => {
            let CheckedCancel { request, work_stopped } = raw.try_into()?;
            (Kind::Cancel, Command::Cancel { request, caller, work_stopped })
        }
        Some(RawCommand::SetNote(raw)) => {
            let CheckedSetNote { request, note, sequence } = raw.try_into()?;
            (Kind::SetNote, Command::SetNote { request, note, sequence })
        }
        None => {
            let allowed = "acquire, renew, release, cancel or set_note";
            return Err(BadField::new("command", "nothing", allowed));
        }
    })
}

pub(super) struct Answered {
    pub(super) number: u64,
    pub(super) kind: Kind,
    pub(super) outcome: Result<Outcome, Fault>,
}

/// The unanswered requests of one session, and their limits.
pub(super) struct Attempts {
    /// The client's number and the kind of each request. The slab has keys of its own, because a
    /// client may use a number twice.
    under_way: Slab<(u64, Kind)>,
    outcomes: Outcomes,
    renewals: usize,
    renewals_max: Limit,
    others_max: Limit,
}

impl Attempts {
    pub(super) fn new(renewals_max: Limit, others_max: Limit) -> Self {
        let (under_way, outcomes) = (Slab::new(), Outcomes::new());
        Self { under_way, outcomes, renewals: 0, renewals_max, others_max }
    }

    /// Proposes a request's command, if the limit for this kind of request allows another one.
    ///
    /// # Errors
    /// [`Fault::QueueFull`], and those of [`Node::propose`].
    pub(super) fn begin(
        &mut self,
        node: &Node,
        source: Source,
        number: u64,
        kind: Kind,
        command: Command,
    ) -> Result<(), Fault> {
        self.admit(kind)?;
        let place = self.under_way.vacant_entry();
        node.propose_into(source, command, &self.outcomes, place.key())?;
        place.insert((number, kind));
        self.renewals += usize::from(kind.is_renewal());
        Ok(())
    }

    fn admit(&self, kind: Kind) -> Result<(), Fault> {
        let (count, limit) = match kind {
            Kind::Renew { .. } => (self.renewals, self.renewals_max),
            Kind::Acquire | Kind::Release | Kind::Cancel | Kind::SetNote => {
                (self.under_way.len() - self.renewals, self.others_max)
            }
        };
        match count < limit.value {
            true => Ok(()),
            false => Err(limit.exceeded()),
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.under_way.is_empty()
    }

    /// Waits for the next outcome. Never returns if there are no unanswered requests.
    pub(super) async fn next(&mut self) -> Answered {
        let (place, outcome) = self.outcomes.next().await;
        let (number, kind) = self.under_way.remove(place);
        self.renewals -= usize::from(kind.is_renewal());
        Answered { number, kind, outcome }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_renewal_is_taken_in_beside_as_many_acquires_as_may_be() {
        let one = leasehold_limits::table::SESSION_ATTEMPTS.with(1);
        let mut attempts = Attempts::new(one, one);
        attempts.under_way.insert((1, Kind::Acquire));
        assert_eq!(attempts.admit(Kind::Acquire), Err(one.exceeded()));
        assert_eq!(attempts.admit(Kind::Renew { by_token: 0 }), Ok(()));
    }
}
