//! The start history of a disk, which lets peers detect an old copy of it.
//!
//! A counter of starts is not enough: if an old copy is started often, its counter passes every
//! number that peers have seen. So a start also lists the runs before it. A peer that remembers a
//! run of the real disk looks for it in this list. On a copy made before that run, the list has
//! another run in its place.
//!
//! A copy that was made while the node ran has a complete start history, but its record stream is
//! shorter. So each start also says how many groups the stream had when the run opened it. Groups
//! are numbered through the whole life of a disk, and a synced group is never removed from the end.
//! So every later start of the disk finds at least as many groups as were synced before, and a copy
//! finds fewer. A number is used twice only if the write of the group was interrupted, and such a
//! group was never acknowledged.
//!
//! Each run is listed by four bytes, a checksum of its boot id. That is enough to detect mistakes,
//! but not forgery.

use crate::bytes_le::u64_at;
use crate::ids::BootId;

/// How many earlier starts a disk lists. The list has 1.5 KiB, and every call between peers carries
/// it. If a peer remembers only an older start, it can compare only the length of the stream.
pub const STARTS_KEPT: u64 = 128;
const TAG_BYTES: usize = 4;
/// Size of one listed run: a checksum of its boot id, and the newest group that it found in the
/// stream.
const RUN_BYTES: usize = TAG_BYTES + 8;

/// One start of a disk, as a node reports it to its peers and they remember it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Start {
    /// How many times this disk has been started.
    pub incarnation: u64,
    /// The id of this run of the process.
    pub boot_id: BootId,
    /// The number of the stream's newest group when this run opened the stream. [`Start::UNOPENED`]
    /// before that.
    pub recovered: u64,
    /// The history of the disk's earlier starts.
    pub past: StartHistory,
}

/// The history of a disk's last starts, at most [`STARTS_KEPT`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StartHistory {
    /// The encoded runs, oldest first.
    runs: Vec<[u8; RUN_BYTES]>,
}

impl StartHistory {
    /// Length in bytes of the list of starts before this incarnation.
    #[must_use]
    pub fn len_before(incarnation: u64) -> usize {
        // At most 128, so it fits in any `usize`.
        incarnation.saturating_sub(1).min(STARTS_KEPT) as usize * RUN_BYTES
    }

    /// Decodes the output of [`StartHistory::bytes`]. `None` if the length does not match this
    /// incarnation, or if the incarnation is 0.
    #[must_use]
    pub fn read(incarnation: u64, bytes: &[u8]) -> Option<Self> {
        let (runs, _) = bytes.as_chunks();
        (incarnation > 0 && bytes.len() == Self::len_before(incarnation))
            .then(|| Self { runs: runs.to_vec() })
    }

    /// The encoding in files and in messages to peers.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.runs.as_flattened()
    }

    /// Adds a run. Drops the oldest one if the list is full.
    #[must_use]
    pub fn and_then(mut self, boot_id: BootId, recovered: u64) -> Self {
        if self.runs.len() as u64 == STARTS_KEPT {
            self.runs.remove(0);
        }
        let mut run = [0; RUN_BYTES];
        run[..TAG_BYTES].copy_from_slice(&tag(boot_id));
        run[TAG_BYTES..].copy_from_slice(&recovered.to_le_bytes());
        self.runs.push(run);
        self
    }
}

impl Start {
    /// The value of `recovered` until the run has opened the stream. Before that, the run writes no
    /// records and contacts no peer.
    pub const UNOPENED: u64 = u64::MAX;

    /// Whether this start lists `earlier` among the starts before it. `None` if `earlier` is too
    /// far back, or not earlier.
    #[must_use]
    pub fn comes_after(&self, earlier: &Self) -> Option<bool> {
        let back = usize::try_from(self.starts_between(earlier)?).ok()?;
        self.past.runs.iter().rev().nth(back).map(|run| run.starts_with(&tag(earlier.boot_id)))
    }

    /// The smallest `recovered` of this start and of all listed starts after `earlier`. An old copy
    /// had too few groups at one of these starts, even if its stream has grown since.
    #[must_use]
    pub fn least_recovered_after(&self, earlier: &Self) -> u64 {
        let between = self.starts_between(earlier).unwrap_or(0).min(STARTS_KEPT);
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

    /// Start number `incarnation` of a copy of a disk. All copies have the first `shared` starts in
    /// common.
    fn start(incarnation: u64, shared: u64, copy: u64) -> Start {
        let run = |n| boot(if n <= shared { n } else { n | copy << 32 });
        let past =
            (1..incarnation).fold(StartHistory::default(), |past, n| past.and_then(run(n), n));
        let boot_id = run(incarnation);
        Start { incarnation, boot_id, recovered: incarnation, past }
    }

    #[test]
    fn only_starts_within_the_history_can_be_compared() {
        let now = start(1_000, u64::MAX, 0);
        for before in 1..1_000 {
            let told = (before >= 1_000 - STARTS_KEPT).then_some(true);
            assert_eq!(now.comes_after(&start(before, u64::MAX, 0)), told, "{before}");
        }
        assert_eq!(now.comes_after(&now), None);
    }

    #[test]
    fn a_copy_lists_only_the_starts_before_it_was_made() {
        let copy = start(20, 7, 1);
        for before in 1..20 {
            let true_disk = start(before, 7, 2);
            assert_eq!(copy.comes_after(&true_disk), Some(before <= 7), "{before}");
        }
    }

    #[test]
    fn the_incarnation_determines_the_history_length() {
        for incarnation in [1, 2, 17, 128, 129, 130, 1_000] {
            let past = start(incarnation, u64::MAX, 0).past;
            assert_eq!(StartHistory::read(incarnation, past.bytes()), Some(past.clone()));
            let longer = [past.bytes(), &[0]].concat();
            assert_eq!(StartHistory::read(incarnation, &longer), None);
        }
        assert_eq!(StartHistory::read(3, &[0; 12]), None, "nothing is left out");
        assert_eq!(StartHistory::read(0, &[]), None);
        assert_eq!(StartHistory::len_before(u64::MAX), 1_536);
    }

    #[test]
    fn least_recovered_considers_only_starts_after_the_remembered_one() {
        let now = start(1_000, u64::MAX, 0);
        for before in 1..1_000 {
            let least = (before + 1).max(1_000 - STARTS_KEPT);
            assert_eq!(now.least_recovered_after(&start(before, u64::MAX, 0)), least, "{before}");
        }
        let unopened = now.past.clone().and_then(now.boot_id, Start::UNOPENED);
        let later = Start { incarnation: 1_002, past: unopened, ..now.clone() };
        assert_eq!(
            later.least_recovered_after(&now),
            1_000,
            "a run that never opened the stream does not count"
        );
    }
}
