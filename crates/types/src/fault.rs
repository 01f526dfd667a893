//! Faults: errors that are not replicated answers, such as a missing leader or an unknown outcome.

use alloc::string::String;

use crate::limit_reached::LimitReached;
use crate::members::Address;
use crate::table::{NEVER, SOON, table};

table! {
    /// The reason why a request got no definite answer. The cluster has neither accepted nor
    /// refused it.
    ///
    /// [`Fault::surely_not_applied`] says whether the request can have had an effect. The gRPC
    /// status cannot say this, because gRPC libraries also create `UNAVAILABLE` themselves.
    /// [`Fault::reason`] is the name of the fault in messages, and never changes.
    pub enum Fault {
        /// No leader is known, or the node that was asked does not lead. The request was surely not
        /// applied.
        #[error("no leader accepted the request; try again shortly{}", hint(.leader_address))]
        NoLeader {
            /// The probable leader's address for clients.
            leader_address: Option<Address>,
        } => "NO_LEADER", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// No connection to the server could be made. The request was surely not applied.
        #[error("the server cannot be reached: {why}")]
        Unreachable {
            /// Why.
            why: String,
        } => "UNREACHABLE", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// This client has made too many requests within a second. The request was surely not
        /// applied.
        #[error("{reached}; try again shortly")]
        TooManyRequests {
            /// The limit.
            reached: LimitReached,
        } => "TOO_MANY_REQUESTS", ResourceExhausted, UNAVAILABLE, NOT_APPLIED, SOON;
        /// A queue or a quota is full. The request was surely not applied.
        #[error("{reached}; try again shortly")]
        QueueFull {
            /// The limit.
            reached: LimitReached,
        } => "QUEUE_FULL", ResourceExhausted, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The database behind the store refuses requests at present. The request was surely not
        /// applied.
        #[error("the database of the store cannot be used now: {why}")]
        Database {
            /// Why.
            why: String,
        } => "DATABASE", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// A member of the cluster runs a version that does not know this request yet. The request
        /// was surely not applied. Only later versions send this, but today's clients must know it.
        #[error("a member of the cluster is too old for this request; upgrade and start all \
                 members")]
        OldMember
            => "OLD_MEMBER", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// A node belongs to another cluster than the client. The request was surely not applied.
        #[error("{address} belongs to cluster {found}, not to {expected}; check that all endpoints \
                 are nodes of one cluster, and that a configured cluster id is right")]
        OtherCluster {
            /// The node's address for clients.
            address: String,
            /// The id of the node's cluster.
            found: String,
            /// The id of the client's cluster.
            expected: String,
        } => "OTHER_CLUSTER", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The node is stopping and accepts no new requests. The request was surely not applied.
        #[error("the node is shutting down; ask another node")]
        ShuttingDown
            => "SHUTTING_DOWN", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The node was removed from its cluster. The request was surely not applied.
        #[error("this node was removed from its cluster; ask another node, such as {others}")]
        NodeRemoved {
            /// The addresses of the other members that the node knew last, separated by commas.
            others: String,
        } => "NODE_REMOVED", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The request may have been applied, or may still be applied. Retry it with the same
        /// request id.
        #[error("the outcome is unknown: {why}")]
        OutcomeUnknown {
            /// Why the outcome is unknown.
            why: String,
        } => "OUTCOME_UNKNOWN", Unknown, UNAVAILABLE, MAYBE_APPLIED, NEVER;
        /// The node's disk failed, and the node is stopping. The request may have been applied.
        #[error("storage failed: {why}")]
        Storage {
            /// The error of the disk.
            why: String,
        } => "STORAGE", Internal, UNAVAILABLE, MAYBE_APPLIED, NEVER;
    }
}

fn hint(leader: &Option<Address>) -> String {
    leader.as_ref().map(|at| alloc::format!(" (the leader may be {at})")).unwrap_or_default()
}

impl Fault {
    /// Whether it is certain that the request had no effect and never will.
    pub const fn surely_not_applied(&self) -> bool {
        self.codes().surely_not_applied
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::String;

    #[test]
    fn only_a_request_that_was_never_taken_in_was_surely_not_applied() {
        let why = String::from("it said so");
        let never = [
            Fault::NoLeader { leader_address: None },
            Fault::Unreachable { why: why.clone() },
            Fault::TooManyRequests {
                reached: LimitReached {
                    name: "any_max".into(),
                    limit: 1,
                    unit: "things".into(),
                    per_caller: true,
                },
            },
            Fault::QueueFull {
                reached: LimitReached {
                    name: "any_max".into(),
                    limit: 1,
                    unit: "things".into(),
                    per_caller: true,
                },
            },
            Fault::Database { why: why.clone() },
            Fault::OldMember,
            Fault::ShuttingDown,
            Fault::NodeRemoved { others: "a:1".into() },
        ];
        assert!(never.iter().all(Fault::surely_not_applied));
        let perhaps = [Fault::OutcomeUnknown { why: why.clone() }, Fault::Storage { why }];
        assert!(!perhaps.iter().any(Fault::surely_not_applied));
    }
}
