//! Checks all mutations of a write before any of them is applied.
//!
//! The check tracks only versions and lengths, not bytes. So a thousand appends to long values cost
//! no memory.

use std::collections::HashMap;

use leasehold_limits::table::{STORE_VALUE_BYTES, STORE_WRITTEN_BYTES};
use leasehold_types::{CheckedMutation, CheckedWrite, MutationKind};

use super::answer::DataRefusal;

/// The version and length of a stored value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct ValueStat {
    /// Revision of the write that last changed it.
    pub(crate) version: u64,
    pub(crate) bytes: u64,
}

/// The keys that a write changes, with their state after the write. `None` is a deleted key.
pub(crate) type ValueStats<'a> = HashMap<&'a str, Option<ValueStat>>;

/// The length of a value. 0 if there is none.
pub(crate) fn length(stat: Option<ValueStat>) -> u64 {
    stat.map_or(0, |stat| stat.bytes)
}

/// Whether a key of the write may have changed after its `unchanged_since`. `revision` is that of
/// the resource. A missing key counts as changed, because a deleted key leaves no version.
pub(super) fn has_concurrent_write<E>(
    write: &CheckedWrite,
    revision: u64,
    mut find: impl FnMut(&str) -> Result<Option<ValueStat>, E>,
) -> Result<bool, E> {
    let Some(since) = write.unchanged_since.filter(|since| *since < revision) else {
        return Ok(false);
    };
    for CheckedMutation { key, kind, .. } in &write.mutations {
        if find(key)?.map_or(*kind != MutationKind::Delete, |stat| stat.version > since) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Computes the state of the changed keys after all mutations, without applying them. `find` looks
/// up a stored value. Changed keys get `revision` as their version.
///
/// The outer result is an error if `find` fails. The inner result is an error if the write must be
/// refused.
pub(super) fn check<E>(
    mutations: &[CheckedMutation],
    revision: u64,
    mut find: impl FnMut(&str) -> Result<Option<ValueStat>, E>,
) -> Result<Result<ValueStats<'_>, DataRefusal>, E> {
    let (mut changed, mut total) = (ValueStats::new(), 0);
    for (mutation, CheckedMutation { key, expected_version, kind }) in (0..).zip(mutations) {
        let found = match changed.get(key.as_str()) {
            Some(&stat) => stat,
            None => find(key)?,
        };
        let actual_version = found.map_or(0, |stat| stat.version);
        if let Some(expected_version) = expected_version.filter(|it| *it != actual_version) {
            let key = key.clone();
            let mismatch =
                DataRefusal::VersionMismatch { mutation, key, expected_version, actual_version };
            return Ok(Err(mismatch));
        }
        let bytes = match kind {
            MutationKind::Delete => None,
            MutationKind::Put(value) => Some(value.len() as u64),
            MutationKind::Append(value) => Some(value.len() as u64 + length(found)),
        };
        let stat = bytes.map(|bytes| ValueStat { version: revision, bytes });
        total += length(stat);
        total -= length(changed.insert(key, stat).flatten());
        for (bytes, limit) in [(length(stat), STORE_VALUE_BYTES), (total, STORE_WRITTEN_BYTES)] {
            let limit = limit.value as u64;
            if bytes > limit {
                return Ok(Err(DataRefusal::ValueTooLarge { key: key.clone(), bytes, limit }));
            }
        }
    }
    Ok(Ok(changed))
}

#[cfg(test)]
mod tests {
    use super::*;

    use leasehold_types::VALUE_BYTES_MAX;

    const REVISION: u64 = 50;
    const WRITTEN_BYTES_MAX: u64 = STORE_WRITTEN_BYTES.value as u64;

    /// The store has `a` at version 10 with 4 bytes, and `full` at version 20 with the longest
    /// value allowed.
    fn stored(key: &str) -> Result<Option<ValueStat>, !> {
        Ok(match key {
            "a" => Some(ValueStat { version: 10, bytes: 4 }),
            "full" => Some(ValueStat { version: 20, bytes: VALUE_BYTES_MAX as u64 }),
            _ => None,
        })
    }

    fn put(key: &str) -> CheckedMutation {
        CheckedMutation {
            key: key.into(),
            expected_version: None,
            kind: MutationKind::Put("v".into()),
        }
    }
    fn append(key: &str, bytes: usize) -> CheckedMutation {
        CheckedMutation { kind: MutationKind::Append(vec![0; bytes].into()), ..put(key) }
    }
    fn delete(key: &str) -> CheckedMutation {
        CheckedMutation { kind: MutationKind::Delete, ..put(key) }
    }
    fn at_version(version: u64, mutation: CheckedMutation) -> CheckedMutation {
        CheckedMutation { expected_version: Some(version), ..mutation }
    }
    fn mismatch(at: u64, key: &str, expected: u64, actual: u64) -> Result<(), DataRefusal> {
        Err(DataRefusal::VersionMismatch {
            mutation: at,
            key: key.into(),
            expected_version: expected,
            actual_version: actual,
        })
    }

    #[test]
    fn a_version_check_sees_earlier_mutations_in_the_same_write() {
        let cases = [
            (vec![at_version(10, put("a"))], Ok(())),
            (vec![at_version(0, put("new"))], Ok(())),
            (vec![at_version(9, put("a"))], mismatch(0, "a", 9, 10)),
            (vec![at_version(0, put("a"))], mismatch(0, "a", 0, 10)),
            (vec![at_version(3, put("new"))], mismatch(0, "new", 3, 0)),
            (vec![at_version(9, delete("a"))], mismatch(0, "a", 9, 10)),
            (vec![at_version(9, append("a", 1))], mismatch(0, "a", 9, 10)),
            (vec![put("b"), at_version(9, put("a"))], mismatch(1, "a", 9, 10)),
            (vec![delete("a"), at_version(0, put("a"))], Ok(())),
            (vec![delete("a"), at_version(10, put("a"))], mismatch(1, "a", 10, 0)),
            (vec![put("a"), at_version(REVISION, delete("a"))], Ok(())),
            (vec![put("a"), at_version(10, delete("a"))], mismatch(1, "a", 10, REVISION)),
        ];
        for (mutations, expected) in cases {
            let Ok(checked) = check(&mutations, REVISION, stored);
            assert_eq!(checked.map(drop), expected, "{mutations:?}");
        }
    }

    #[test]
    fn appends_cannot_exceed_the_maximum_value_size() {
        let limit = VALUE_BYTES_MAX as u64;
        let too_large =
            |key: &str, bytes| Err(DataRefusal::ValueTooLarge { key: key.into(), bytes, limit });
        let cases = [
            (vec![append("a", VALUE_BYTES_MAX - 4)], Ok(())),
            (vec![append("a", VALUE_BYTES_MAX - 3)], too_large("a", limit + 1)),
            (vec![append("new", VALUE_BYTES_MAX)], Ok(())),
            (vec![append("full", 0)], Ok(())),
            (vec![append("full", 1)], too_large("full", limit + 1)),
            (vec![delete("full"), append("full", 1)], Ok(())),
            (vec![put("full"), append("full", 1)], Ok(())),
            (vec![append("b", VALUE_BYTES_MAX), append("b", 1)], too_large("b", limit + 1)),
        ];
        for (mutations, expected) in cases {
            let Ok(checked) = check(&mutations, REVISION, stored);
            assert_eq!(checked.map(drop), expected);
        }
    }

    #[test]
    fn the_total_value_size_of_a_write_is_limited() {
        let full = VALUE_BYTES_MAX as u64;
        let long = |_: &str| Ok::<_, !>(Some(ValueStat { version: 1, bytes: full }));
        let keys: Vec<String> = (0..17).map(|number| number.to_string()).collect();
        let mut mutations: Vec<_> = keys.iter().map(|key| append(key, 0)).collect();
        let refused = DataRefusal::ValueTooLarge {
            key: "16".into(),
            bytes: 17 * full,
            limit: WRITTEN_BYTES_MAX,
        };
        let Ok(checked) = check(&mutations, REVISION, long);
        assert_eq!(checked.map(drop), Err(refused));
        mutations.insert(16, delete("3"));
        let Ok(checked) = check(&mutations, REVISION, long);
        assert_eq!(checked.map(drop), Ok(()));
    }

    #[test]
    fn a_storage_read_error_is_not_a_refusal() {
        let broken = |_: &str| Err::<Option<ValueStat>, _>("the disk is gone");
        assert_eq!(check(&[put("a")], REVISION, broken), Err("the disk is gone"));
        assert_eq!(check(&[], REVISION, broken), Ok(Ok(ValueStats::new())));
    }
}
