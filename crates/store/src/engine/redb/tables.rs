//! The tables of the database, in format 2.
//!
//! | table | key | value |
//! |---|---|---|
//! | `numbers` | a name of [`number`] | `u64` |
//! | `names` | a name of [`name`] | text |
//! | `marks` | resource | token, sequence, revision, the remembered answer (see [`crate::rules::answer`]) |
//! | `values` | resource, key | version, token, bytes |
//! | `owners` | resource | the client that owns its data, and its bytes (only with a limit, see [`crate::engine::redb::usage`]) |
//!
//! `values` is sorted by resource, then by the bytes of the key, so that a list reads one range.
//! Every resource with a key also has a mark, so `marks` has one row for each resource.

use redb::TableDefinition;

/// The version of this layout. The store refuses to open a database with a later version.
pub(crate) const FORMAT: u64 = 2;

/// Token, sequence, revision and remembered answer, as stored.
pub(crate) type MarkRow = (u64, u64, u64, &'static [u8]);

/// Version, token and bytes, as stored.
pub(crate) type ValueRow = (u64, u64, &'static [u8]);

/// The owner's number and the bytes, as stored.
pub(crate) type OwnerRow = (u64, u64);

pub(crate) const NUMBERS: TableDefinition<&str, u64> = TableDefinition::new("numbers");
pub(crate) const NAMES: TableDefinition<&str, &str> = TableDefinition::new("names");
pub(crate) const MARKS: TableDefinition<&str, MarkRow> = TableDefinition::new("marks");
pub(crate) const VALUES: TableDefinition<(&str, &str), ValueRow> = TableDefinition::new("values");
pub(crate) const OWNERS: TableDefinition<&str, OwnerRow> = TableDefinition::new("owners");

/// Keys of the table `numbers`. A missing key counts as 0.
pub(crate) mod number {
    pub(crate) const FORMAT: &str = "format";
    /// A random id. The commit marker contains it too, so that the store notices a replaced
    /// database.
    pub(crate) const STORE_ID: &str = "store_id";
    /// Commits since the store was created. The commit marker contains this number too, so that the
    /// store notices an old copy of the database.
    pub(crate) const COMMITS: &str = "commits";
    /// Accepted writes since the store was created.
    pub(crate) const REVISION: &str = "revision";
    /// The revision of a resource without a row in `marks`.
    pub(crate) const FIRST_REVISION: &str = "first_revision";
    /// The highest token seen on any resource.
    pub(crate) const HIGHEST_TOKEN: &str = "highest_token";
    /// No token below this is accepted.
    pub(crate) const FLOOR: &str = "floor";
    /// How many marks were set back.
    pub(crate) const MARK_RESETS: &str = "mark_resets";
    /// The floor below which useless marks were deleted.
    pub(crate) const TIDIED_FLOOR: &str = "tidied_floor";
}

/// Keys of the table `names`.
pub(crate) mod name {
    /// The lease cluster that the store belongs to. Absent until one is known.
    pub(crate) const CLUSTER_ID: &str = "cluster_id";
}
