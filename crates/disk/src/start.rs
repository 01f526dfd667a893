//! The boot history of a disk, which lets peers detect an old copy of it.
//!
//! An incarnation counter is not enough, because the counter of an old copy catches up if the copy
//! is restarted often. So each boot record also lists the earlier boot ids. A peer looks up the
//! last boot id that it saw in this list. A copy made before that boot has a different id at this
//! position.
//!
//! A copy that was made while the node ran has a complete boot history, but its record stream is
//! shorter. So each boot record also contains the number of record groups found during recovery.
//! Group numbers are never reset, and a synced group is never removed from the end. So every later
//! recovery finds at least as many groups as were synced before, but the recovery of an old copy
//! finds fewer. A number is used twice only if the write of the group was interrupted, and such a
//! group was never acknowledged.
//!
//! The history stores a 4-byte checksum of each boot id. That detects operator mistakes, but not
//! forgery.

use crate::bytes_le::u64_at;
use crate::ids::BootId;

/// The maximum number of entries in the boot history. A full history takes 1.5 KiB, and is sent
/// with every peer call. A peer that knows only an older incarnation can compare only the log
/// length.
pub const BOOTS_KEPT: u64 = 128;
const TAG_BYTES: usize = 4;
/// Size of one history entry: the boot id checksum and the number of the newest recovered record
/// group.
const RUN_BYTES: usize = TAG_BYTES + 8;

/// A boot record. It describes one incarnation of a node, and is stored by the node's peers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BootRecord {
    /// How many times this disk has been started.
    pub incarnation: u64,
    /// The id of this run of the process.
    pub boot_id: BootId,
    /// The number of the stream's newest record group when this run opened the stream. It is
    /// [`BootRecord::UNOPENED`] until the stream is opened.
    pub recovered: u64,
    /// The earlier incarnations on this disk.
    pub past: BootHistory,
}

/// The boot history of a disk: at most [`BOOTS_KEPT`] earlier incarnations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BootHistory {
    /// The encoded entries, oldest first.
    runs: Vec<[u8; RUN_BYTES]>,
}

impl BootHistory {
    /// The encoded size of this incarnation's boot history, in bytes.
    #[must_use]
    pub fn len_before(incarnation: u64) -> usize {
        // At most 128, so it fits in any `usize`.
        incarnation.saturating_sub(1).min(BOOTS_KEPT) as usize * RUN_BYTES
    }

    /// Decodes the output of [`BootHistory::bytes`]. `None` if the length does not match this
    /// incarnation, or if the incarnation is 0.
    #[must_use]
    pub fn read(incarnation: u64, bytes: &[u8]) -> Option<Self> {
        let (runs, _) = bytes.as_chunks();
        (incarnation > 0 && bytes.len() == Self::len_before(incarnation))
            .then(|| Self { runs: runs.to_vec() })
    }

    /// The encoded history, as used in files and in messages to peers.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.runs.as_flattened()
    }

    /// Appends an entry. Drops the oldest entry if the history is full.
    #[must_use]
    pub fn and_then(mut self, boot_id: BootId, recovered: u64) -> Self {
        if self.runs.len() as u64 == BOOTS_KEPT {
            self.runs.remove(0);
        }
        let mut run = [0; RUN_BYTES];
        run[..TAG_BYTES].copy_from_slice(&tag(boot_id));
        run[TAG_BYTES..].copy_from_slice(&recovered.to_le_bytes());
        self.runs.push(run);
        self
    }
}

impl BootRecord {
    /// The value of `recovered` until the stream is opened. Before that, the process does not write
    /// records or contact peers.
    pub const UNOPENED: u64 = u64::MAX;

    /// Whether the boot history contains `earlier`. `None` if that incarnation is outside the range
    /// of the history.
    #[must_use]
    pub fn comes_after(&self, earlier: &Self) -> Option<bool> {
        let back = usize::try_from(self.starts_between(earlier)?).ok()?;
        self.past.runs.iter().rev().nth(back).map(|run| run.starts_with(&tag(earlier.boot_id)))
    }

    /// The minimum of `recovered` over the known incarnations after `earlier`, including this one.
    /// It reveals a rollback even if the log has grown since.
    #[must_use]
    pub fn least_recovered_after(&self, earlier: &Self) -> u64 {
        let between = self.starts_between(earlier).unwrap_or(0).min(BOOTS_KEPT);
        let runs = self.past.runs.iter().rev().take(between as usize);
        runs.map(|run| u64_at(run, TAG_BYTES)).fold(self.recovered, u64::min)
    }

    fn starts_between(&self, earlier: &Self) -> Option<u64> {
        self.incarnation.checked_sub(earlier.incarnation)?.checked_sub(1)
    }
}

fn tag(boot_id: BootId) -> [u8; TAG_BYTES] {
    crc32c::crc32c(&boot_id.0).to_le_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn boot(number: u64) -> BootId {
        BootId(u128::from(number).to_le_bytes())
    }

    /// Builds a boot record for a copy of a disk. All copies have the same first `shared`
    /// incarnations.
    fn start(incarnation: u64, shared: u64, copy: u64) -> BootRecord {
        let run = |n| boot(if n <= shared { n } else { n | copy << 32 });
        let past =
            (1..incarnation).fold(BootHistory::default(), |past, n| past.and_then(run(n), n));
        let boot_id = run(incarnation);
        BootRecord { incarnation, boot_id, recovered: incarnation, past }
    }

    #[test]
    fn incarnations_are_comparable_only_within_the_retained_boot_history() {
        let now = start(1_000, u64::MAX, 0);
        for before in 1..1_000 {
            let expected = (before >= 1_000 - BOOTS_KEPT).then_some(true);
            assert_eq!(now.comes_after(&start(before, u64::MAX, 0)), expected, "{before}");
        }
        assert_eq!(now.comes_after(&now), None);
    }

    #[test]
    fn a_disk_copy_shares_only_the_boot_history_from_before_it_was_copied() {
        let copy = start(20, 7, 1);
        for before in 1..20 {
            let true_disk = start(before, 7, 2);
            assert_eq!(copy.comes_after(&true_disk), Some(before <= 7), "{before}");
        }
    }

    #[test]
    fn the_incarnation_number_determines_the_boot_history_length() {
        for incarnation in [1, 2, 17, 128, 129, 130, 1_000] {
            let past = start(incarnation, u64::MAX, 0).past;
            assert_eq!(BootHistory::read(incarnation, past.bytes()), Some(past.clone()));
            let longer = [past.bytes(), &[0]].concat();
            assert_eq!(BootHistory::read(incarnation, &longer), None);
        }
        assert_eq!(BootHistory::read(3, &[0; 12]), None, "nothing is left out");
        assert_eq!(BootHistory::read(0, &[]), None);
        assert_eq!(BootHistory::len_before(u64::MAX), 1_536);
    }

    #[test]
    fn least_recovered_after_considers_only_later_incarnations() {
        let now = start(1_000, u64::MAX, 0);
        for before in 1..1_000 {
            let least = (before + 1).max(1_000 - BOOTS_KEPT);
            assert_eq!(now.least_recovered_after(&start(before, u64::MAX, 0)), least, "{before}");
        }
        let unopened = now.past.clone().and_then(now.boot_id, BootRecord::UNOPENED);
        let later = BootRecord { incarnation: 1_002, past: unopened, ..now.clone() };
        assert_eq!(
            later.least_recovered_after(&now),
            1_000,
            "a run that never opened the stream does not count"
        );
    }
}
