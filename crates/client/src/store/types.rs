//! The arguments and results of calls to a store.

use bytes::Bytes;
use leasehold_api::pb::store::v1 as pb;
use leasehold_api::pb::store::v1::mutation::Operation;

/// A change to one key: put, delete or append.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mutation(pub(super) pb::Mutation);

impl Mutation {
    /// Sets a value.
    pub fn put(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(Operation::Put(pb::Put { key: key.into(), value: value.into() }))
    }

    /// Removes a key.
    pub fn delete(key: impl Into<String>) -> Self {
        Self::new(Operation::Delete(pb::Delete { key: key.into() }))
    }

    /// Adds bytes to the end of a value.
    pub fn append(key: impl Into<String>, value: impl Into<Bytes>) -> Self {
        Self::new(Operation::Append(pb::Append { key: key.into(), value: value.into() }))
    }

    /// Makes the whole write conditional: the key must have this version, or not exist if `version`
    /// is 0.
    #[must_use]
    pub fn expecting(self, version: u64) -> Self {
        Self(pb::Mutation { expected_version: Some(version), ..self.0 })
    }

    fn new(operation: Operation) -> Self {
        Self(pb::Mutation { operation: Some(operation), expected_version: None })
    }
}

/// A high-water mark: the highest (token, sequence) that a store has seen for a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Mark {
    /// The largest token seen; 0 if none was seen.
    pub token: u64,
    /// The highest sequence number seen under that token.
    pub sequence: u64,
}

/// The result of an accepted write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WriteResult {
    /// The high-water mark of the resource after the write.
    pub mark: Mark,
    /// The resource's revision after the write, which is also the new version of every key that it
    /// changed.
    pub revision: u64,
}

/// A stored value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Entry {
    /// The key.
    pub key: String,
    /// The value.
    pub value: Bytes,
    /// The revision of the write that last changed this entry.
    pub version: u64,
    /// The fencing token of that write.
    pub token: u64,
}

/// The response to a read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReadResult {
    /// The entry. `None` if the key does not exist.
    pub entry: Option<Entry>,
    /// The high-water mark of the resource after the read. A read with a token raises the mark to
    /// that token.
    pub mark: Mark,
}

/// The status of a store.
#[derive(Clone, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "serde", derive(serde::Serialize))]
#[non_exhaustive]
pub struct StoreStatus {
    /// The store's software version.
    pub version: String,
    /// The lease cluster whose tokens the store accepts. Empty if the store is unbound.
    pub cluster_id: String,
    /// The smallest token that the store accepts.
    pub floor: u64,
    /// The highest floor that pruning has set for a prefix. 0 if there is none.
    pub highest_prefix_floor: u64,
    /// The number of writes accepted so far, on all resources.
    pub revision: u64,
    /// Number of resources that have a high-water mark.
    pub resources: u64,
    /// Number of stored keys.
    pub keys: u64,
    /// The highest token seen on any resource.
    pub highest_token: u64,
    /// Number of writes and reads refused as stale since the store was started.
    pub stale_refused: u64,
    /// A hash of the access file. Empty if the store has no access rules.
    pub access_digest: String,
    /// Whether the store accepts connections without TLS.
    pub accepts_plain_text: bool,
    /// How many high-water marks were reset since the store was created.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub mark_resets: u64,
    /// Identifies the database. Stores with the same id can be used together.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub database_id: u64,
    /// Identifies the counter that the cluster keeps for the database.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub counter_id: u64,
    /// The count of that counter in the database.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub counter_count: u64,
    /// The id of the last restore that has begun. 0 if there was none.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub restore_id: u64,
    /// Whether that restore is running or was interrupted.
    #[cfg_attr(feature = "serde", serde(skip))]
    pub is_restore_unfinished: bool,
}

impl StoreStatus {
    /// The highest of the store's floor and the floors of its prefixes.
    #[doc(hidden)]
    pub fn highest_floor(&self) -> u64 {
        self.floor.max(self.highest_prefix_floor)
    }

    /// The highest token that the store has seen, or that is below one of its floors. The cluster
    /// has issued this token, unless it was forged.
    #[doc(hidden)]
    pub fn last_known_token(&self) -> u64 {
        self.highest_token.max(self.highest_floor().saturating_sub(1))
    }
}

#[doc(hidden)]
impl From<Option<pb::Mark>> for Mark {
    fn from(raw: Option<pb::Mark>) -> Self {
        let pb::Mark { token, sequence } = raw.unwrap_or_default();
        Self { token, sequence }
    }
}

#[doc(hidden)]
impl From<pb::WriteResponse> for WriteResult {
    fn from(raw: pb::WriteResponse) -> Self {
        Self { mark: raw.mark.into(), revision: raw.revision }
    }
}

#[doc(hidden)]
impl From<pb::Entry> for Entry {
    fn from(pb::Entry { key, value, version, token }: pb::Entry) -> Self {
        Self { key, value, version, token }
    }
}

#[doc(hidden)]
impl From<pb::StatusResponse> for StoreStatus {
    fn from(raw: pb::StatusResponse) -> Self {
        Self {
            version: raw.version,
            cluster_id: raw.cluster_id,
            floor: raw.floor,
            highest_prefix_floor: raw.highest_prefix_floor,
            revision: raw.revision,
            resources: raw.resources,
            keys: raw.keys,
            highest_token: raw.highest_token,
            stale_refused: raw.stale_refused,
            access_digest: raw.access_digest,
            accepts_plain_text: raw.accepts_plain_text,
            mark_resets: raw.mark_resets,
            database_id: raw.database_id,
            counter_id: raw.counter_id,
            counter_count: raw.counter_count,
            restore_id: raw.restore_id,
            is_restore_unfinished: raw.is_restore_unfinished,
        }
    }
}
