//! Damages the files of the real store, in a directory on the real disk.
//!
//! A store has no peers that could detect damage. So it must detect the damage when it opens its
//! files, or the damage must be harmless. Harmless means that all acknowledged values, versions and
//! marks are intact, stale tokens are refused, and new writes succeed. A stale copy of the whole
//! directory cannot be detected. In that case, an operator must raise the store's floor.

mod script;

use std::collections::BTreeMap;
use std::fs;
use std::panic::{AssertUnwindSafe, catch_unwind};

use leasehold_api::Problem;
use leasehold_fence::Mark;
use leasehold_store::Store;
use leasehold_types::{FencingToken, ResourceName, StoreRefusal};

use super::cases::SamplingRates;
use super::kinds::DamageKind;
use super::mutation::Mutation;
use super::recovery_test::Verdict;
use super::report::ReportRow;
use crate::simulation::random;
use script::{
    StoreContents, files, foreign_files, open, put, read_all, runtime, stop, write_rounds,
};

const DATABASE: &str = "store.redb";
const COMMIT_MARKER: &str = "store.commit-marker";

/// The kinds of damage that must have been tested.
pub(crate) const REQUIRED_CASES: [(&str, &[DamageKind]); 2] = {
    use DamageKind::*;
    [
        (DATABASE, &[Flip, Truncate, ZeroSmall, ZeroLarge, Missing, Foreign, Stale]),
        (COMMIT_MARKER, &[Flip, Truncate, ZeroSmall, ZeroLarge, Missing, Foreign, Stale]),
    ]
};

/// The contents of the files by name.
type Files = BTreeMap<&'static str, Vec<u8>>;

/// The files of a store that was written to, restarted, and written to again.
#[derive(Debug)]
pub(crate) struct StoreFixture {
    killed: Files,
    stopped: Files,
    stale: Files,
    /// The files of another store, which made more commits.
    other: Files,
    known: StoreContents,
}

/// A test case that damages one file in one way.
#[derive(Clone, Debug)]
pub(crate) struct StoreCase {
    /// Whether the store was shut down cleanly instead of killed.
    stopped: bool,
    file: &'static str,
    damage: StoreDamage,
}

#[derive(Clone, Debug)]
enum StoreDamage {
    Flip(usize),
    Truncate(usize),
    Zero {
        offset: usize,
        len: usize,
    },
    Missing,
    Foreign,
    Stale,
    /// A stale copy of the database, without the commit marker that would reveal it.
    Planted,
}

impl StoreFixture {
    pub(crate) fn generate(seed: u64) -> Result<Self, String> {
        let failed = |why: Problem| format!("the store fixture: {why:?}");
        let runtime = runtime();
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        let mut stale = Files::new();
        let mut rounds = write_rounds(seed);
        let later = rounds.split_off(rounds.len() / 2);
        for (nth, rounds) in [rounds, later].into_iter().enumerate() {
            let store =
                if nth == 0 { script::create(&runtime, dir.path()) } else { open(dir.path()) }?;
            if nth == 1 {
                stale = files(dir.path());
            }
            for write in rounds {
                runtime.block_on(store.write(write)).map_err(failed)?;
            }
            if nth == 0 {
                stop(&runtime, &store)?;
                continue;
            }
            let known = runtime.block_on(read_all(&store)).map_err(failed)?;
            let killed = files(dir.path());
            stop(&runtime, &store)?;
            let (stopped, other) = (files(dir.path()), foreign_files(seed)?);
            return Ok(Self { killed, stopped, stale, other, known });
        }
        Err("the store fixture is incomplete".to_owned())
    }

    pub(crate) fn cases(
        &self,
        seed: u64,
        sampling: SamplingRates,
        mutation: Option<Mutation>,
    ) -> Vec<StoreCase> {
        if let Some(mutation) = mutation {
            let damage = StoreDamage::Planted;
            let planted = StoreCase { stopped: false, file: DATABASE, damage };
            return if mutation == Mutation::CommitMarkerForgotten {
                vec![planted]
            } else {
                Vec::new()
            };
        }
        let mut cases = Vec::new();
        for stopped in [false, true] {
            for (file, bytes) in self.files(stopped) {
                let mut rng = random::stream(seed, &format!("damage {file} {stopped}"));
                let mut add = |damage| cases.push(StoreCase { stopped, file, damage });
                flips(bytes, sampling, &mut rng, &mut add);
                zeros(bytes, &mut add);
                match bytes.len() {
                    len @ ..64 => (0..len).for_each(|len| add(StoreDamage::Truncate(len))),
                    len => (0..3 * sampling.cuts)
                        .for_each(|_| add(StoreDamage::Truncate(rng.usize(0..len)))),
                }
                [StoreDamage::Missing, StoreDamage::Foreign, StoreDamage::Stale]
                    .into_iter()
                    .for_each(add);
            }
        }
        cases
    }

    fn files(&self, stopped: bool) -> &Files {
        if stopped { &self.stopped } else { &self.killed }
    }

    pub(crate) fn run_case(&self, case: &StoreCase) -> (ReportRow, String, Verdict) {
        let mut files = self.files(case.stopped).clone();
        case.apply(&mut files, self);
        // In debug builds, redb panics on corruption that it reports as an error in release builds.
        let tried = catch_unwind(AssertUnwindSafe(|| self.check(&files)));
        let verdict = match tried {
            Ok(Ok(verdict)) => verdict,
            Ok(Err(why)) => Verdict::Violation(why),
            Err(_) if cfg!(debug_assertions) => Verdict::Detected("a debug assertion".to_owned()),
            Err(_) => Verdict::Violation("a panic".to_owned()),
        };
        let end = if case.stopped { "stopped" } else { "killed" };
        let what = format!("a {end} store: {} {:?}", case.file, case.damage);
        (ReportRow { cluster: "store", file: case.file, damage: case.damage.kind() }, what, verdict)
    }

    fn check(&self, files: &Files) -> Result<Verdict, String> {
        let dir = tempfile::tempdir().map_err(|error| error.to_string())?;
        for (name, bytes) in files {
            fs::write(dir.path().join(name), bytes).map_err(|error| error.to_string())?;
        }
        let store = match open(dir.path()) {
            Ok(opened) => opened,
            Err(why) => return check_error_is_actionable(why).map(Verdict::Detected),
        };
        let runtime = runtime();
        let judged = runtime.block_on(self.check_no_data_lost(&store));
        judged?;
        stop(&runtime, &store)?;
        Ok(Verdict::Harmless)
    }

    async fn check_no_data_lost(&self, store: &Store) -> Result<(), String> {
        let known = read_all(store)
            .await
            .map_err(|why| format!("the store opens, but a read fails: {why:?}"))?;
        self.known.compare(&known)?;
        for (resource, (_, mark)) in &known.resources {
            let stale = store.write(put(resource, mark.token_number() - 1, 1, "stale")).await;
            if !matches!(stale, Err(Problem::Store(StoreRefusal::StaleToken { .. }))) {
                return Err(format!("{resource} accepts a stale token: {stale:?}"));
            }
        }
        let next = ResourceName::new("after all that").expect("a valid name");
        let written = store.write(put(&next, known.highest_token + 1, 1, "fresh")).await;
        written.map(|_| ()).map_err(|why| format!("the store rejects a new write: {why:?}"))
    }
}

trait TokenNumber {
    fn token_number(&self) -> u64;
}

impl TokenNumber for Mark {
    fn token_number(&self) -> u64 {
        self.token().map_or(0, FencingToken::get)
    }
}

impl StoreCase {
    fn apply(&self, files: &mut Files, fixture: &StoreFixture) {
        let Some(bytes) = files.get_mut(self.file) else { return };
        match &self.damage {
            StoreDamage::Flip(bit) => bytes[bit / 8] ^= 1 << (bit % 8),
            StoreDamage::Truncate(len) => bytes.truncate(*len),
            StoreDamage::Zero { offset, len } => {
                let end = (offset + len).min(bytes.len());
                bytes[*offset..end].fill(0);
            }
            StoreDamage::Missing => _ = files.remove(self.file),
            StoreDamage::Foreign => bytes.clone_from(&fixture.other[self.file]),
            StoreDamage::Stale => bytes.clone_from(&fixture.stale[self.file]),
            StoreDamage::Planted => {
                bytes.clone_from(&fixture.stale[DATABASE]);
                files.remove(COMMIT_MARKER);
            }
        }
    }
}

impl StoreDamage {
    fn kind(&self) -> DamageKind {
        match self {
            Self::Flip(_) => DamageKind::Flip,
            Self::Truncate(_) => DamageKind::Truncate,
            Self::Zero { len: 512, .. } => DamageKind::ZeroSmall,
            Self::Zero { .. } => DamageKind::ZeroLarge,
            Self::Missing => DamageKind::Missing,
            Self::Foreign => DamageKind::Foreign,
            Self::Stale => DamageKind::Stale,
            Self::Planted => DamageKind::Planted,
        }
    }
}

/// The size of the database header. Every bit of it is a candidate for a flip, because the header
/// selects the valid commit. The write-ahead log precedes the header, and its start is tested in
/// the same way.
const HEADER_BYTES: usize = 320;

fn flips(
    bytes: &[u8],
    sampling: SamplingRates,
    rng: &mut fastrand::Rng,
    add: &mut impl FnMut(StoreDamage),
) {
    let header = bytes.windows(5).position(|it| it == b"redb\x1a");
    assert!(header.is_some() || bytes.len() < HEADER_BYTES, "the database has a header");
    for start in [0].into_iter().chain(header) {
        let from = start * 8 + rng.usize(0..sampling.small_every);
        let bits = from..bytes.len().min(start + HEADER_BYTES) * 8;
        bits.step_by(sampling.small_every).for_each(|bit| add(StoreDamage::Flip(bit)));
    }
    let used: Vec<usize> = (HEADER_BYTES..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    if used.is_empty() {
        return;
    }
    for _ in 0..2 * sampling.flips {
        add(StoreDamage::Flip(used[rng.usize(0..used.len())] * 8 + rng.usize(0..8)));
    }
}

fn zeros(bytes: &[u8], add: &mut impl FnMut(StoreDamage)) {
    for len in [512, 4096] {
        for offset in (0..bytes.len()).step_by(len) {
            if bytes[offset..bytes.len().min(offset + len)].iter().any(|byte| *byte != 0) {
                add(StoreDamage::Zero { offset, len });
            }
        }
    }
}

/// Checks that an error names the file and says what to do.
fn check_error_is_actionable(why: String) -> Result<String, String> {
    match why.contains(DATABASE) && why.contains("floor") {
        true => Ok(why),
        false => Err(format!("the error lacks a file name or advice: {why}")),
    }
}
