//! Definite answers of "no" outside the lease state machine: from the fenced store, from a watch,
//! from changes of the members, and from access control.

use alloc::string::String;

use crate::limit_reached::LimitReached;
use crate::table::{NEVER, SOON, table};

/// What to do about an unbound store. The command that binds the store must follow.
pub const UNBOUND_REMEDY: &str = "mount its volume, or restore a backup (`leasehold data \
    restore`; in PostgreSQL, its own tools and then `leasehold.raise_floor`). If it has no data to \
    recover, run";

table! {
    /// Refusals of the fenced store. No data was changed. The high-water mark, the highest (token,
    /// sequence) seen for the resource, was raised only where a variant says so.
    pub enum StoreRefusal {
        /// The store has seen a larger token for this resource, so the writer has lost its lease.
        #[error("token {token} is stale: the store has seen token {mark_token} for this resource; \
                 acquire a new lease")]
        StaleToken {
            /// The token presented.
            token: u64,
            /// The largest token seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "STALE_TOKEN", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store has already seen a later write under the same token. This one arrived too
        /// late.
        #[error("sequence {sequence} is stale: the store has seen sequence {mark_sequence} under \
                 token {mark_token}; use a larger sequence")]
        StaleSequence {
            /// The sequence presented.
            sequence: u64,
            /// The token in the request, which is also the largest one seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "STALE_SEQUENCE", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store has seen another write with this token and sequence.
        #[error("the store has seen another write with token {token} and sequence {sequence}; give \
                 each write its own sequence, or, if the token was granted twice, see `leasehold \
                 status`")]
        SequenceReused {
            /// The token presented.
            token: u64,
            /// The sequence presented.
            sequence: u64,
        } => "SEQUENCE_REUSED", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The token is below the floor: the smallest token that the store accepts for this
        /// resource since a restore, an adoption or a prune.
        #[error("token {token} is too small: this store accepts tokens from {floor} on; acquire a \
                 new lease")]
        BelowFloor {
            /// The token presented.
            token: u64,
            /// The smallest token accepted.
            floor: u64,
        } => "BELOW_FLOOR", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store belongs to no cluster. It may have lost its marks, so it serves nothing.
        #[error("this store is unbound: it is new, or has lost its data; {UNBOUND_REMEDY} \
                 `leasehold data adopt` with the id of the cluster")]
        Unbound
            => "UNBOUND", FailedPrecondition, UNAVAILABLE, NOT_APPLIED, NEVER;
        /// The token is from another lease cluster than the one that the store is bound to.
        #[error("this store belongs to cluster {cluster_id:?}, but the request is for \
                 {presented:?}; check the address of the store, or run `leasehold data adopt` if \
                 {cluster_id:?} is lost for ever")]
        WrongCluster {
            /// The cluster id presented.
            presented: String,
            /// The id of the store's own cluster.
            cluster_id: String,
        } => "WRONG_CLUSTER", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The client uses several stores, and they do not have the same database.
        #[error("the stores that this client uses do not have the same database, so an old token \
                 that one of them refuses could be accepted by another; check their addresses")]
        WrongDatabase
            => "WRONG_DATABASE", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// A key's version is not the expected one. The mark was raised, no data changed.
        #[error("key {key:?} has version {actual_version}, not {expected_version}; read the key \
                 again before you retry")]
        VersionMismatch {
            /// Position of the mutation, from 0.
            mutation: u64,
            /// Its key.
            key: String,
            /// The version expected.
            expected_version: u64,
            /// The version found; 0 when the key is not there.
            actual_version: u64,
        } => "VERSION_MISMATCH", Aborted, OTHER, MAYBE_APPLIED, NEVER;
        /// An append would make one value, or all values of its write together, longer than
        /// allowed. The mark was raised, no data changed.
        #[error("appending to {key:?} would give {bytes} bytes: {reached}; \
                 use more keys or writes")]
        ValueTooLarge {
            /// The key.
            key: String,
            /// The length that this value, or all values together, would have.
            bytes: u64,
            /// The limit.
            reached: LimitReached,
        } => "VALUE_TOO_LARGE", ResourceExhausted, OTHER, MAYBE_APPLIED, NEVER;
        /// The mark is not the one that was to be set back. Somebody else has set marks back, or
        /// written.
        #[error("the mark of {resource:?} has changed to ({mark_token}, {mark_sequence}), or marks \
                 were reset meanwhile; start again")]
        MarkChanged {
            /// The resource.
            resource: String,
            /// The largest token seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "MARK_CHANGED", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// The store has reached its limit on resources.
        #[error("{reached}; run `leasehold data prune PREFIX` to delete the marks of resources \
                 without data, or raise the limit in the config of the store")]
        TooManyResources {
            /// The limit, which is the setting `resources_max` of the store.
            reached: LimitReached,
        } => "TOO_MANY_RESOURCES", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
        /// The client that owns the resource's data may not own more.
        #[error(
            "the data of {resource:?} counts for the client that created it, and {reached}; \
             delete some data, or raise the limit"
        )]
        TooManyBytes {
            /// The resource.
            resource: String,
            /// The limit, which is the setting `bytes_per_client_max` of the store.
            reached: LimitReached,
        } => "TOO_MANY_BYTES", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
        /// The store's disk has no room for the write. Reads and deletes still work.
        #[error("the store's disk is full: this write needs {needed} free bytes; delete some \
                 values, or free some space in {directory}")]
        DiskFull {
            /// Free bytes that the write needs at most.
            needed: u64,
            /// The store's data directory.
            directory: String,
        } => "DISK_FULL", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// Why a watch cannot start, or cannot continue, at the requested revision.
    #[derive(Copy)]
    pub enum WatchRefusal {
        /// The events after that revision are no longer kept. List the resources, then watch from
        /// the list's revision.
        #[error("events after revision {asked} are no longer kept (oldest: {oldest}); list the \
                 resources, then watch from the list's revision")]
        NotRetained {
            /// The revision asked for.
            asked: u64,
            /// The smallest `after_revision` that can still be served.
            oldest: u64,
        } => "REVISION_NOT_RETAINED", OutOfRange, OTHER, NOT_APPLIED, NEVER;
        /// The cluster has not reached that revision yet. The revision is probably from another
        /// cluster.
        #[error("revision {asked} is in the future: the cluster is at revision {current}; list the \
                 resources, then watch from the list's revision")]
        InFuture {
            /// The revision asked for.
            asked: u64,
            /// The cluster's revision.
            current: u64,
        } => "REVISION_IN_FUTURE", OutOfRange, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// Why a cluster was not initialised, or its members were not changed.
    pub enum MembersRefusal {
        /// The node belongs to a cluster.
        #[error("this node already belongs to cluster {cluster_id:?}")]
        AlreadyInitialised {
            /// The id of that cluster.
            cluster_id: String,
        } => "ALREADY_INITIALISED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The node took part in an initialisation that was not completed. Another member can
        /// initialise the cluster.
        #[error("this node has voted in an initialisation that was not completed; let another \
                 member initialise the cluster")]
        HasVoted
            => "HAS_VOTED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// A node does not answer this node at its address for members, or refuses to join.
        #[error("{name} cannot join: at {address}, {why}")]
        CannotJoin {
            /// The name of the node.
            name: String,
            /// Its address for members.
            address: String,
            /// What went wrong.
            why: String,
        } => "CANNOT_JOIN", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// Two members would have the same name.
        #[error("two members would be called {name:?}; if the member lost its disk, run `leasehold \
                 cluster replace {name}`, otherwise give the new node another `name` in its \
                 config")]
        NameTaken {
            /// The name.
            name: String,
        } => "NAME_TAKEN", AlreadyExists, OTHER, NOT_APPLIED, NEVER;
        /// A node that was removed cannot become a member again, because the members have forgotten
        /// its earlier starts.
        #[error("{name} was removed from this cluster; to add it again, stop it, empty its data \
                 directory and start it")]
        WasRemoved {
            /// The name of the node.
            name: String,
        } => "WAS_REMOVED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The cluster would have no members, or too many.
        #[error("the cluster would have {voters} members; 1 to {limit} are possible")]
        MembersOutOfBounds {
            /// The number of members after the change.
            voters: u64,
            /// The largest number.
            limit: u64,
        } => "MEMBERS_OUT_OF_BOUNDS", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// After the change, too few members would answer.
        #[error("the cluster would stop: {needed} of its {voters} members must answer, but only \
                 {answering} do")]
        MajorityWouldBeLost {
            /// The number of members after the change.
            voters: u64,
            /// The size of their majority.
            needed: u64,
            /// How many of them answer now.
            answering: u64,
        } => "MAJORITY_WOULD_BE_LOST", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// A server does not let this client make the request.
    pub enum AccessRefusal {
        /// No rule gives the client this right.
        #[error("{principal} has no right to {right} {resource:?}; a rule in the server's access \
                 file must allow it")]
        NotAllowed {
            /// The name that the client has proven, or "anonymous".
            principal: String,
            /// The missing right.
            right: String,
            /// The resource, the prefix of resources, or empty for the whole server.
            resource: String,
        } => "NOT_ALLOWED", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// The store accepts only tokens whose grant is proven.
        #[error("token {token} comes without a valid proof of its grant; present the proof and the \
                 cluster id of the lease")]
        BadProof {
            /// The token presented.
            token: u64,
        } => "BAD_PROOF", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// The client's bearer token is not valid.
        #[error("the bearer token is not accepted: {why}")]
        NotAuthenticated {
            /// The reason.
            why: String,
        } => "NOT_AUTHENTICATED", Unauthenticated, NOT_ALLOWED, NOT_APPLIED, NEVER;
    }
}
