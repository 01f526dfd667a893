//! Validated requests to the store.

use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use bytes::Bytes;

use crate::bad_field::BadField;
use crate::names::{ClusterId, RESOURCE_NAME_BYTES_MAX, ResourceName};
use crate::numbers::FencingToken;
use crate::text::check_text;

/// Longest key, in bytes of UTF-8.
pub const KEY_BYTES_MAX: usize = 1_024;
/// Longest value, in bytes.
pub const VALUE_BYTES_MAX: usize = 1 << 20;
/// Maximum number of mutations in one write.
pub const MUTATIONS_MAX: usize = 1_000;
/// Maximum bytes of keys and values in one write.
pub const WRITE_BYTES_MAX: usize = 3 << 20;
/// A page of a list ends once its keys and values have this many bytes.
pub const PAGE_BYTES_MAX: usize = 3 << 20;

/// A validated write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedWrite {
    /// The resource.
    pub resource: ResourceName,
    /// The writer's token.
    pub token: FencingToken,
    /// The write's sequence number under its token, starting at 1. A writer that never retries
    /// sends 0.
    pub sequence: u64,
    /// The changes. They are applied in this order, all or none.
    pub mutations: Vec<CheckedMutation>,
    /// The id of the cluster that issued the token. `None` skips the cluster check.
    pub cluster_id: Option<ClusterId>,
    /// The revision after which none of the write's keys may have changed. `None` skips this check.
    pub unchanged_since: Option<u64>,
}

/// A validated change of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedMutation {
    /// The key.
    pub key: String,
    /// The version that the key must have; 0 if it must not exist. `None` accepts any version.
    pub expected_version: Option<u64>,
    /// The operation on the key.
    pub kind: MutationKind,
}

/// What a mutation does to its key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum MutationKind {
    /// Sets the value.
    Put(Bytes),
    /// Removes the key.
    Delete,
    /// Adds to the end of the value.
    Append(Bytes),
}

impl CheckedMutation {
    /// Length of the key and the value together.
    pub fn bytes(&self) -> usize {
        let value = match &self.kind {
            MutationKind::Put(value) | MutationKind::Append(value) => value.len(),
            MutationKind::Delete => 0,
        };
        self.key.len() + value
    }
}

/// A validated read of one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedStoreGet {
    /// The resource.
    pub resource: ResourceName,
    /// The key.
    pub key: String,
    /// The reader's token. The store raises the high-water mark to it before the read.
    pub token: Option<FencingToken>,
    /// The id of the cluster that issued the token. `None` skips the cluster check.
    pub cluster_id: Option<ClusterId>,
}

/// A validated read of one page of keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedStoreList {
    /// The resource.
    pub resource: ResourceName,
    /// Lists only keys that start with this prefix.
    pub prefix: String,
    /// Maximum number of entries per page.
    pub page_size: usize,
    /// The last key of the previous page.
    pub after: Option<String>,
    /// The reader's token. The store raises the high-water mark to it before the read.
    pub token: Option<FencingToken>,
    /// The id of the cluster that issued the token. `None` skips the cluster check.
    pub cluster_id: Option<ClusterId>,
}

/// Checks the prefix of a prune. `#` is refused, because the cluster lists a slot such as `pool#3`
/// under `pool`. So the prefix `pool#` would match the slot's mark, but miss its lease.
pub fn check_prune_prefix(prefix: &str) -> Result<(), BadField> {
    const ALLOWED: &str = "at most 256 bytes without #, control or invisible characters";
    check_text("prefix", prefix, 0..=RESOURCE_NAME_BYTES_MAX, ALLOWED)?;
    match prefix.contains('#') {
        true => Err(BadField::new("prefix", format!("{prefix:?}"), ALLOWED)),
        false => Ok(()),
    }
}
