//! Faults: errors that do not come from the state machine, such as a missing leader or an unknown
//! outcome.

use alloc::string::String;

use crate::limit_reached::LimitReached;
use crate::members::Address;
use crate::table::{NEVER, SOON, table};

table! {
    /// The reason why a request got no definite response. The cluster has neither accepted nor
    /// refused it.
    ///
    /// [`Fault::surely_not_applied`] says whether the request can have had an effect. The gRPC
    /// status cannot say this, because gRPC libraries also create `UNAVAILABLE` themselves.
    /// [`Fault::reason`] is the name of the fault in messages, and never changes.
    pub enum Fault {
        /// No leader accepted the request, because an election is under way or the quorum is lost.
        ///
        /// Retry on the next node. If the error persists, run `leasehold status`.
        #[error("no leader accepted the request; retry shortly{}", hint(.leader_address))]
        NoLeader {
            /// The probable leader's client address.
            leader_address: Option<Address>,
        } => "NO_LEADER", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The client could not connect to the server.
        ///
        /// Retry on the next node. If the error persists, check the address, the firewall and the
        /// certificates.
        #[error("the server cannot be reached: {why}")]
        Unreachable {
            /// The cause.
            why: String,
        } => "UNREACHABLE", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// This client has exceeded its rate limit.
        ///
        /// Back off, or raise `requests_per_second_per_client_max`.
        #[error("{reached}; retry shortly")]
        TooManyRequests {
            /// The limit.
            reached: LimitReached,
        } => "TOO_MANY_REQUESTS", ResourceExhausted, UNAVAILABLE, NOT_APPLIED, SOON;
        /// A queue or a quota of the server is full.
        ///
        /// Back off. If the error persists, `leasehold doctor` names the limit and the client.
        #[error("{reached}; retry shortly")]
        QueueFull {
            /// The limit.
            reached: LimitReached,
        } => "QUEUE_FULL", ResourceExhausted, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The store's PostgreSQL database is unavailable.
        ///
        /// Check the primary and its synchronous standby.
        #[error("the database of the store cannot be used now: {why}")]
        DatabaseUnavailable {
            /// The cause.
            why: String,
        } => "DATABASE_UNAVAILABLE", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The store must ask its cluster about the token, but gets no answer.
        ///
        /// Retry. If the error persists, `leasehold status` shows the cause.
        #[error("the store cannot ask its cluster about the token: {why}")]
        ClusterUnavailable {
            /// The cause.
            why: String,
        } => "CLUSTER_UNAVAILABLE", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The client's token from an issuer has expired. The client can still renew and cancel its
        /// claims by their request ids.
        ///
        /// Retry when `LEASEHOLD_BEARER_FILE` has a new token. If none arrives, check the issuer.
        #[error("the bearer token has expired; get a new one from its issuer")]
        BearerExpired
            => "BEARER_EXPIRED", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The server cannot verify the client's token from an issuer now, for example because it
        /// lacks the signing key. The client can still renew and cancel its claims by their request
        /// ids.
        ///
        /// Retry. If the error persists, the token is from another issuer, or `leasehold status`
        /// shows why the server cannot fetch the keys.
        #[error("the bearer token cannot be verified: {why}")]
        BearerUnverified {
            /// The cause.
            why: String,
        } => "BEARER_UNVERIFIED", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// A member runs a version that does not support this request.
        ///
        /// Finish the upgrade of all members.
        #[error("a member of the cluster is too old for this request; upgrade and start all \
                 members")]
        OutdatedMember
            => "OUTDATED_MEMBER", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The node belongs to a different cluster than the client expects.
        ///
        /// Correct the endpoints or `LEASEHOLD_CLUSTER_ID`.
        #[error("{address} belongs to cluster {found}, not to {expected}; check that all endpoints \
                 are nodes of one cluster, and that a configured cluster id is correct")]
        OtherCluster {
            /// The node's client address.
            address: String,
            /// The id of the node's cluster.
            found: String,
            /// The id of the client's cluster.
            expected: String,
        } => "OTHER_CLUSTER", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The server is shutting down.
        ///
        /// Retry on another server.
        #[error("the node is shutting down; use another node")]
        ShuttingDown
            => "SHUTTING_DOWN", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The node was removed from its cluster.
        ///
        /// Retry on another node, and remove this one from the endpoints.
        #[error("this node was removed from its cluster; use another node, such as {others}")]
        NodeRemoved {
            /// The last known addresses of the other members, separated by commas.
            others: String,
        } => "NODE_REMOVED", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// The request may have been applied, or may still be applied.
        ///
        /// Retry the identical request, or cancel the claim. If a library or the CLI reports this
        /// for a write, read the data before you write again.
        #[error("the outcome is unknown: {why}")]
        OutcomeUnknown {
            /// Why the outcome is unknown.
            why: String,
        } => "OUTCOME_UNKNOWN", Unknown, UNAVAILABLE, MAYBE_APPLIED, NEVER;
        /// The server's disk has failed, and the server is shutting down.
        ///
        /// Retry the identical request on another server. Repair the disk.
        #[error("storage failed: {why}")]
        StorageFailed {
            /// The error of the disk.
            why: String,
        } => "STORAGE_FAILED", Internal, UNAVAILABLE, MAYBE_APPLIED, NEVER;
    }
    /// A fault that a newer server has added. Clients retry it.
    else Unknown
}

fn hint(leader: &Option<Address>) -> String {
    leader.as_ref().map(|at| alloc::format!(" (the leader may be {at})")).unwrap_or_default()
}

impl Fault {
    /// Whether it is certain that the request had no effect and never will.
    pub const fn surely_not_applied(&self) -> bool {
        self.codes().surely_not_applied
    }

    /// Whether the client's token from an issuer has expired, or cannot be verified now.
    pub const fn is_lapse(&self) -> bool {
        matches!(self, Self::BearerExpired | Self::BearerUnverified { .. })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use alloc::string::String;

    #[test]
    fn only_faults_that_reject_a_request_up_front_count_as_not_applied() {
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
            Fault::DatabaseUnavailable { why: why.clone() },
            Fault::OutdatedMember,
            Fault::ShuttingDown,
            Fault::NodeRemoved { others: "a:1".into() },
        ];
        assert!(never.iter().all(Fault::surely_not_applied));
        let perhaps = [Fault::OutcomeUnknown { why: why.clone() }, Fault::StorageFailed { why }];
        assert!(!perhaps.iter().any(Fault::surely_not_applied));
    }
}
