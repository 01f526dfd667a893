//! Definite rejections outside the lease state machine: from the fenced store, from a watch, from
//! membership changes, and from access control.

use alloc::string::String;

use crate::limit_reached::LimitReached;
use crate::shell::command_line;
use crate::table::{NEVER, SOON, table};

/// Why a store can be unbound.
pub const UNBOUND_CAUSE: &str = "it is new, has lost its data, is an old copy, or was replaced";

/// The advice for an unbound store. Append the command that binds the store.
///
/// A restart is needed, because a process in its own mount namespace does not see a later mount.
pub const UNBOUND_REMEDY: &str = "mount its newest volume and restart it, or restore a backup \
    (`leasehold data restore`). To continue with the data that it has, also after an upgrade of \
    its PostgreSQL, run";

/// The advice for a store with an unfinished restore.
pub const UNFINISHED_RESTORE_REMEDY: &str = "wait for `leasehold data restore`, or run it again. \
    To continue without a backup, start the store on an empty data directory, or run `truncate \
    leasehold.value, leasehold.mark` in its PostgreSQL";

/// The `resource` of [`AccessRefusal::NotAllowed`] for a request that names none. It differs from "",
/// because a rule for "" would give the client all resources.
pub const ANY_RESOURCE: &str = "*";

fn explain_denial(permission: &str, resource: &str) -> String {
    let server = if matches!(permission, "read" | "write") { "store" } else { "server" };
    let resource = match resource {
        ANY_RESOURCE => "any resource".into(),
        _ => alloc::format!("{resource:?}"),
    };
    alloc::format!("{permission} {resource}; a rule in the {server}'s access file must allow it")
}

fn why_stale(token: u64, mark_token: u64) -> String {
    match mark_token > token {
        true => alloc::format!("the store has seen token {mark_token} for this resource"),
        false => "its lease has ended, is for another resource, or was never granted".into(),
    }
}

table! {
    /// Refusals of the fenced store. No data was changed. The high-water mark, the highest (token,
    /// sequence) seen for the resource, was raised only where a variant says so.
    pub enum StoreRefusal {
        /// The store has seen a larger token for this resource, or the cluster says that the token
        /// does not hold it. So the writer has lost its lease, or never had it.
        ///
        /// Stop the work. Acquire a new lease, and read the data again.
        #[error("token {token} is stale: {}; acquire a new lease", why_stale(*token, *mark_token))]
        StaleToken {
            /// The token in the request.
            token: u64,
            /// The largest token seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "STALE_TOKEN", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store has already accepted a later write under the same token.
        ///
        /// Send the writes of one lease in order, with increasing sequences.
        #[error("sequence {sequence} is stale: the store has seen sequence {mark_sequence} under \
                 token {mark_token}; use a larger sequence")]
        StaleSequence {
            /// The sequence in the request.
            sequence: u64,
            /// The token in the request, which is also the largest one seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "STALE_SEQUENCE", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store has seen a different write with this token and sequence.
        ///
        /// Give each write its own sequence.
        #[error("the store has seen another write with token {token} and sequence {sequence}; give \
                 each write its own sequence, or, if the token was granted twice, see `leasehold \
                 status`")]
        SequenceReused {
            /// The token in the request.
            token: u64,
            /// The sequence in the request.
            sequence: u64,
        } => "SEQUENCE_REUSED", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// A key of the write may have changed after its `unchanged_since`.
        ///
        /// Send the write again, with `revision` as its `unchanged_since`.
        #[error("other writes have changed the resource meanwhile, which has revision {revision} \
                 now; send the write again")]
        ConcurrentWrite {
            /// The revision of the resource.
            revision: u64,
        } => "CONCURRENT_WRITE", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// The token is older than the store's last restore, adoption or prune.
        ///
        /// Acquire a new lease, and read the data again.
        #[error("token {token} is too small: this store accepts only tokens of {floor} or higher; \
                 acquire a new lease")]
        BelowFloor {
            /// The token in the request.
            token: u64,
            /// The smallest token accepted.
            floor: u64,
        } => "BELOW_FLOOR", FailedPrecondition, STALE, NOT_APPLIED, NEVER;
        /// The store is new, has lost data, or was replaced. So it belongs to no cluster, and
        /// serves nothing.
        ///
        /// Mount its newest volume and restart it, or restore a backup. To continue with the data
        /// that it has, run `leasehold data adopt`.
        #[error("this store is unbound: {UNBOUND_CAUSE}; {UNBOUND_REMEDY} \
                 `leasehold data adopt` with the id of the cluster")]
        Unbound
            => "UNBOUND", FailedPrecondition, UNAVAILABLE, NOT_APPLIED, NEVER;
        /// The store is bound to a different cluster.
        ///
        /// Check the store's address. If its cluster is permanently lost, run `leasehold data
        /// adopt`.
        #[error("this store belongs to cluster {cluster_id:?}, but the request is for \
                 {presented:?}; check the address of the store, or run `leasehold data adopt` if \
                 {cluster_id:?} is lost forever")]
        WrongCluster {
            /// The cluster id in the request.
            presented: String,
            /// The id of the store's own cluster.
            cluster_id: String,
        } => "WRONG_CLUSTER", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The client's store endpoints do not all use the same database.
        ///
        /// Correct `LEASEHOLD_STORE`.
        #[error("the stores that this client uses do not have the same database, so one store \
                 could accept a token that another has refused as stale; check their addresses")]
        WrongDatabase
            => "WRONG_DATABASE", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// A key does not have the expected version. The mark was raised, but no data changed.
        ///
        /// Read the key again, and send a new write.
        #[error("key {key:?} has version {actual_version}, not {expected_version}; read the key \
                 again before you retry")]
        VersionMismatch {
            /// Position of the mutation, from 0.
            mutation: u64,
            /// The mutation's key.
            key: String,
            /// The version expected.
            expected_version: u64,
            /// The version found; 0 when the key is not there.
            actual_version: u64,
        } => "VERSION_MISMATCH", Aborted, OTHER, MAYBE_APPLIED, NEVER;
        /// An append would exceed the size limit of a value or a write. The mark was raised, but no
        /// data changed.
        ///
        /// Split the data across more keys or writes.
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
        /// A concurrent write or reset has changed the mark that was to be reset.
        ///
        /// Run `leasehold data reset-mark` again.
        #[error("the mark of {resource:?} has changed to ({mark_token}, {mark_sequence}), or marks \
                 were reset meanwhile; retry the reset")]
        MarkChanged {
            /// The resource.
            resource: String,
            /// The largest token seen for the resource.
            mark_token: u64,
            /// The largest sequence seen under that token.
            mark_sequence: u64,
        } => "MARK_CHANGED", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// A concurrent call has changed the floor that was to be lowered.
        ///
        /// Run `leasehold data lower-floor` again.
        #[error("the highest floor has changed to {floor}, or was lowered meanwhile; retry")]
        FloorChanged {
            /// The highest floor of the store and of its prefixes.
            floor: u64,
        } => "FLOOR_CHANGED", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// A restore needs a store without values and marks. An unbound store can have both.
        ///
        /// Check the store's address. To replace its data, give it an empty data directory or
        /// database first.
        #[error("the store has values or high-water marks, but a restore needs an empty store; \
                 check its address. To replace its data, start it on an empty data directory or \
                 database first")]
        NotEmpty
            => "NOT_EMPTY", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// A restore is running or was interrupted, so the store has only a part of a backup.
        ///
        /// Wait for `leasehold data restore`, or run it again.
        #[error("the store has only a part of a backup, because a restore is running or was \
                 interrupted; {UNFINISHED_RESTORE_REMEDY}")]
        RestoreUnfinished
            => "RESTORE_UNFINISHED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// Another restore has begun, or the store has lost steps of this one.
        ///
        /// Let the other restore finish. If none is running, run `leasehold data restore` again.
        #[error("another restore has replaced this one, or the store has lost a part of it; if no \
                 other restore is running, run this one again")]
        RestoreReplaced
            => "RESTORE_REPLACED", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// The store has cancelled a backup, because writes needed the disk space of its snapshot.
        ///
        /// Back up to a faster destination or at a quieter time, or enlarge the store's disk.
        #[error("the store has cancelled the backup, because its disk was filling up; back up to a \
                 faster destination or at a quieter time, or enlarge the store's disk")]
        BackupCancelled
            => "BACKUP_CANCELLED", Aborted, OTHER, NOT_APPLIED, NEVER;
        /// The store tracks too many resource names, in total or for this client.
        ///
        /// Delete the data of finished resources and run `leasehold data prune`, or raise the named
        /// limit.
        #[error("{reached}; delete the data of finished resources and run `leasehold data prune \
                 PREFIX`, or raise the limit in the config of the store and restart it")]
        TooManyResources {
            /// The limit, which is the setting `resources_max` of the store.
            reached: LimitReached,
        } => "TOO_MANY_RESOURCES", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
        /// The write would take a prefix above its quota. Writes that add no bytes still work.
        ///
        /// Delete data, or set a larger `[[quota]]` in the store's access file. `leasehold data
        /// usage` shows the bytes and the quotas.
        #[error("this write to {resource:?} would take {prefix:?} above its quota of {} bytes; \
                 delete some data, or set a larger [[quota]] in the store's access file",
                 .reached.limit)]
        TooManyBytes {
            /// The resource.
            resource: String,
            /// The prefix or the name that has the quota.
            prefix: String,
            /// The quota.
            reached: LimitReached,
        } => "TOO_MANY_BYTES", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
        /// The store's disk has no room for the write. Reads and deletes still work.
        ///
        /// Enlarge the disk, or delete a few megabytes of values.
        #[error("the store's disk is full: this write needs {needed_bytes} free bytes; delete some \
                 values, or free some space in {directory}")]
        DiskFull {
            /// An upper bound of the disk space that the write needs, in bytes.
            needed_bytes: u64,
            /// The store's data directory.
            directory: String,
        } => "DISK_FULL", ResourceExhausted, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// Why a watch cannot start, or cannot continue, at the requested revision.
    #[derive(Copy)]
    pub enum WatchRefusal {
        /// The events after this revision have been compacted.
        ///
        /// List the resources, and then watch from the list's revision.
        #[error("events after revision {asked} are no longer kept (oldest: {oldest_revision}); \
                 list the resources, then watch from the list's revision")]
        NotRetained {
            /// The requested revision.
            asked: u64,
            /// The smallest `after_revision` that can still be served.
            oldest_revision: u64,
        } => "REVISION_NOT_RETAINED", OutOfRange, OTHER, NOT_APPLIED, NEVER;
        /// The cluster has not reached this revision, which is probably from another cluster.
        ///
        /// List the resources, and then watch from the list's revision.
        #[error("revision {asked} is in the future: the cluster is at revision \
                 {current_revision}; list the resources, then watch from the list's revision")]
        InFuture {
            /// The requested revision.
            asked: u64,
            /// The cluster's revision.
            current_revision: u64,
        } => "REVISION_IN_FUTURE", OutOfRange, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// Why a cluster was not initialised, or its members were not changed.
    pub enum MembersRefusal {
        /// The node already belongs to a cluster.
        ///
        /// Check the address. `leasehold status` shows the node's cluster.
        #[error("this node already belongs to cluster {cluster_id:?}")]
        AlreadyInitialised {
            /// The id of that cluster.
            cluster_id: String,
        } => "ALREADY_INITIALISED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The node has voted in an initialisation that did not complete.
        ///
        /// Run `leasehold cluster init` again, with all members.
        #[error("this node has voted in an initialisation that was not completed; let another \
                 member initialise the cluster")]
        HasVoted
            => "HAS_VOTED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// A node is unreachable at its peer address, or refuses to join.
        ///
        /// Check that the node runs, and check its `advertise_peer_address`, `[peer_tls]` and
        /// firewall.
        #[error("{name} cannot join: at {address}, {why}")]
        CannotJoin {
            /// The name of the node.
            name: String,
            /// The node's peer address.
            address: String,
            /// What went wrong.
            why: String,
        } => "CANNOT_JOIN", Unavailable, UNAVAILABLE, NOT_APPLIED, SOON;
        /// Two members would have the same name.
        ///
        /// Change the new node's `name`. If the member has lost its disk, run `leasehold cluster
        /// replace`.
        #[error("two members would be called {name:?}; if the member lost its disk, run `{}`, \
                 otherwise give the new node another `name` in its config",
                 command_line("cluster replace", &[.name], ""))]
        NameTaken {
            /// The name.
            name: String,
        } => "NAME_TAKEN", AlreadyExists, OTHER, NOT_APPLIED, NEVER;
        /// A removed node cannot rejoin with its old data.
        ///
        /// Stop the node, empty its data directory, start it, and add it again.
        #[error("{name} was removed from this cluster; to add it again, stop it, empty its data \
                 directory and start it")]
        WasRemoved {
            /// The name of the node.
            name: String,
        } => "WAS_REMOVED", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// The cluster would have no members, or too many.
        ///
        /// Keep one to nine members.
        #[error("the cluster would have {voters} members; 1 to {limit} are allowed")]
        MembersOutOfBounds {
            /// The number of members after the change.
            voters: u64,
            /// The maximum number of members.
            limit: u64,
        } => "MEMBERS_OUT_OF_BOUNDS", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
        /// After this membership change, too few members would be reachable for a quorum.
        ///
        /// First start, replace or remove the unreachable members.
        #[error("the cluster would lose its quorum: {needed} of its {voters} members must respond, \
                 but only {answering} do; first start, replace or remove the unreachable members")]
        MajorityWouldBeLost {
            /// The number of members after the change.
            voters: u64,
            /// The quorum size after the change.
            needed: u64,
            /// How many of the resulting members are reachable.
            answering: u64,
        } => "MAJORITY_WOULD_BE_LOST", FailedPrecondition, OTHER, NOT_APPLIED, NEVER;
    }
}

table! {
    /// Why a server denied access to a client.
    pub enum AccessRefusal {
        /// No access rule gives the client this permission.
        ///
        /// Add a rule to the access file, and test it with `leasehold access check`.
        #[error("{principal} has no permission to {}", explain_denial(.permission, .resource))]
        NotAllowed {
            /// The client's principal, or "anonymous".
            principal: String,
            /// The missing permission, or "use" if any permission is sufficient.
            permission: String,
            /// The resource, the prefix of resources, empty for the whole server, or "*" if the
            /// client has the permission for no resource at all.
            resource: String,
        } => "NOT_ALLOWED", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// The token is of another principal's lease and has no valid proof, or is shared and was
        /// used for a write.
        ///
        /// Send the lease's proof, or use the credentials of its owner. To write, acquire an
        /// exclusive lease.
        #[error("token {token} is of another client's lease and has no valid proof, or is shared \
                 and allows only reads; present the lease's proof, or acquire an exclusive lease")]
        BadProof {
            /// The token in the request.
            token: u64,
        } => "BAD_PROOF", PermissionDenied, NOT_ALLOWED, NOT_APPLIED, NEVER;
        /// The server does not accept the bearer token.
        ///
        /// Check `LEASEHOLD_BEARER_FILE`, and the token's hash or issuer in the access file.
        #[error("the bearer token is not accepted: {why}")]
        NotAuthenticated {
            /// The reason.
            why: String,
        } => "NOT_AUTHENTICATED", Unauthenticated, NOT_ALLOWED, NOT_APPLIED, NEVER;
    }
}
