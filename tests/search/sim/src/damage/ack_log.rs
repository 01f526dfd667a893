//! What the cluster has acknowledged to clients. It must survive any damage to one disk.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_core::{Answer, Command, Outcome};
use leasehold_types::{Acquire, ClaimState, FencingToken, Refusal, RequestId, ResourceName};

/// The state of a claim according to a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ClaimStatus {
    /// The claim is held under this token.
    Held(FencingToken),
    /// The claim is in the queue.
    Waiting,
    /// The claim has ended, and its id is still remembered.
    Ended,
}

impl ClaimStatus {
    /// Reads the state from the response to a retried request.
    pub(crate) fn from_answer(answer: &Answer) -> Result<Self, String> {
        match answer {
            Answer::Claim(claim) => Ok(match claim.state {
                ClaimState::Held { token } => Self::Held(token),
                ClaimState::Waiting { .. } => Self::Waiting,
            }),
            Answer::Refused(Refusal::Ended { .. } | Refusal::WaitOver) => Ok(Self::Ended),
            other => Err(format!("{other:?}")),
        }
    }
}

/// An acknowledged claim.
#[derive(Clone, Debug)]
pub(crate) struct AckedClaim {
    pub(crate) acquire: Acquire,
    pub(crate) status: ClaimStatus,
}

/// Everything that was acknowledged so far.
#[derive(Clone, Debug, Default)]
pub(crate) struct AckLog {
    claims: BTreeMap<RequestId, AckedClaim>,
    /// Resources with a request whose effects are not yet fully known.
    open: BTreeSet<ResourceName>,
    /// The largest token in any response so far.
    pub(crate) token: u64,
    /// The largest revision in any response so far.
    pub(crate) revision: u64,
}

impl AckLog {
    /// Records that a request for this resource is about to be sent.
    pub(crate) fn open(&mut self, resource: &ResourceName) {
        self.open.insert(resource.clone());
    }

    /// Records that the status of all claims on this resource has been read back.
    pub(crate) fn settle(&mut self, resource: &ResourceName) {
        self.open.remove(resource);
    }

    /// Records a response.
    pub(crate) fn record(&mut self, command: &Command, outcome: &Outcome) {
        self.revision = self.revision.max(outcome.revision.0);
        let Command::Acquire(acquire) = command else { return };
        // A refused request creates no claim.
        let Ok(status) = ClaimStatus::from_answer(&outcome.answer) else { return };
        if let ClaimStatus::Held(token) = status {
            self.token = self.token.max(token.get());
        }
        self.claims.insert(acquire.request, AckedClaim { acquire: acquire.clone(), status });
    }

    /// All claims of a resource, including ended ones.
    pub(crate) fn claims_of(&self, resource: &ResourceName) -> Vec<Acquire> {
        let of_it = self.claims.values().filter(|acked| acked.acquire.resource == *resource);
        of_it.map(|acked| acked.acquire.clone()).collect()
    }

    /// All resources that were ever claimed.
    pub(crate) fn resources(&self) -> BTreeSet<ResourceName> {
        self.claims.values().map(|acked| acked.acquire.resource.clone()).collect()
    }

    /// The claims whose state is certain.
    pub(crate) fn settled(&self) -> Vec<AckedClaim> {
        let settled = |acked: &&AckedClaim| !self.open.contains(&acked.acquire.resource);
        self.claims.values().filter(settled).cloned().collect()
    }

    /// The claims that are certainly live.
    pub(crate) fn live(&self) -> Vec<RequestId> {
        let settled = self.settled().into_iter();
        settled
            .filter(|acked| acked.status != ClaimStatus::Ended)
            .map(|acked| acked.acquire.request)
            .collect()
    }

    /// The numbers of held, waiting and ended claims, if their state is certain.
    pub(crate) fn counts(&self) -> [usize; 3] {
        let mut counts = [0; 3];
        for acked in self.settled() {
            counts[match acked.status {
                ClaimStatus::Held(_) => 0,
                ClaimStatus::Waiting => 1,
                ClaimStatus::Ended => 2,
            }] += 1;
        }
        counts
    }
}
