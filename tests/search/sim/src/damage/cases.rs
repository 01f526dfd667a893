//! The list of all cases. The same seed gives the same list.

use std::collections::BTreeMap;

use super::fixture::ClusterFixture;
use super::image::{DiskImage, FileKind};
use super::kinds::Damage;
use super::mutation::Mutation;
use super::recovery_test::RecoveryTest;
use crate::simulation::random;

/// How many cases to sample, where there are too many to test all.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SamplingRates {
    /// In small files, every n-th bit is flipped.
    pub(crate) small_every: usize,
    /// The number of flipped bits in each larger file.
    pub(crate) flips: usize,
    /// The number of random truncations of each larger file, in addition to those in its last
    /// records.
    pub(crate) cuts: usize,
    /// Within the last records of the log, every n-th truncation length is tested.
    pub(crate) tail_every: usize,
    /// Every n-th power cut is tested.
    pub(crate) power_cuts_every: usize,
}

/// Selects the three-node or the single-node fixture. The variant names are part of the random
/// seeds, so renaming one changes the cases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ClusterSize {
    Three,
    One,
}

/// A test case that damages one disk in one way.
#[derive(Clone, Debug)]
pub(crate) struct Case {
    pub(crate) number: usize,
    pub(crate) size: ClusterSize,
    pub(crate) node: u64,
    pub(crate) damage: Damage,
}

/// In files up to this size, every bit is a candidate for a flip.
const SMALL_BYTES: usize = 512;

/// All cases for one fixture.
pub(crate) fn cases(
    fixture: &ClusterFixture,
    size: ClusterSize,
    seed: u64,
    sampling: SamplingRates,
) -> Vec<(u64, Damage)> {
    let mut cases = Vec::new();
    let mut nodes = vec![fixture.leader];
    if fixture.follower != fixture.leader {
        nodes.push(fixture.follower);
    }
    for node in nodes {
        let mut rng = random::stream(seed, &format!("damage {size:?} {node}"));
        let mut damages = Vec::new();
        let image = &fixture.latest[&node];
        for name in image.names() {
            let bytes = image.get(name).unwrap_or_default();
            bit_flips(name, bytes, sampling, &mut rng, &mut damages);
            cuts(image, name, bytes, sampling, &mut rng, &mut damages);
            zeroed_ranges(name, bytes, &mut damages);
            damages.push(Damage::Missing { file: name.to_owned() });
            damages.push(Damage::Stale { file: name.to_owned() });
            let others = fixture.latest.keys().filter(|other| **other != node);
            damages
                .extend(others.map(|from| Damage::Foreign { file: name.to_owned(), from: *from }));
        }
        swaps(image, &mut damages);
        // Only peers can detect that a whole disk was replaced.
        if fixture.latest.len() > 1 {
            damages.extend([Damage::OldDisk, Damage::LiveCopy, Damage::WipedDisk]);
        }
        cases.extend(damages.into_iter().map(|damage| (node, damage)));
    }
    for (snapshot, taken) in fixture.snapshots.iter().enumerate().step_by(sampling.power_cuts_every)
    {
        let kinds = if fixture.latest.len() > 1 { &[false, true][..] } else { &[true][..] };
        cases
            .extend(kinds.iter().map(|all| (taken.node, Damage::PowerCut { snapshot, all: *all })));
    }
    cases
}

fn bit_flips(
    name: &str,
    bytes: &[u8],
    sampling: SamplingRates,
    rng: &mut fastrand::Rng,
    damages: &mut Vec<Damage>,
) {
    let file = || name.to_owned();
    if bytes.len() <= SMALL_BYTES {
        let from = rng.usize(0..sampling.small_every);
        let bits = (from..bytes.len() * 8).step_by(sampling.small_every);
        return damages.extend(bits.map(|bit| Damage::Flip { file: file(), bit }));
    }
    // Most of a segment is padding. So three of four flips are limited to bytes that are not zero.
    let used: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at] != 0).collect();
    for n in 0..sampling.flips {
        let byte =
            if n % 4 == 0 { rng.usize(0..bytes.len()) } else { used[rng.usize(0..used.len())] };
        damages.push(Damage::Flip { file: file(), bit: byte * 8 + rng.usize(0..8) });
    }
}

/// Generates truncations of a file. Most fall in the last two used pages of the newest segment,
/// which hold the log's last records.
fn cuts(
    image: &DiskImage,
    name: &str,
    bytes: &[u8],
    sampling: SamplingRates,
    rng: &mut fastrand::Rng,
    damages: &mut Vec<Damage>,
) {
    let mut cut = |len| damages.push(Damage::Truncate { file: name.to_owned(), len });
    if bytes.len() <= SMALL_BYTES {
        return (0..bytes.len()).for_each(cut);
    }
    if image.kind(name) == Some(FileKind::NewestSegment) {
        let end = bytes.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 1);
        let pages =
            [end.saturating_sub(1) / 4096, (end.saturating_sub(1) / 4096).saturating_sub(1)];
        for page in pages {
            let page = page * 4096;
            let within = &bytes[page..bytes.len().min(page + 4096)];
            let used = within.iter().rposition(|byte| *byte != 0).map_or(0, |last| last + 2);
            let from = rng.usize(0..sampling.tail_every);
            (page + from..page + used).step_by(sampling.tail_every).for_each(&mut cut);
        }
    }
    (0..sampling.cuts).for_each(|_| cut(rng.usize(0..bytes.len())));
}

fn zeroed_ranges(name: &str, bytes: &[u8], damages: &mut Vec<Damage>) {
    for len in [512, 4096] {
        for offset in (0..bytes.len()).step_by(len) {
            if bytes[offset..bytes.len().min(offset + len)].iter().any(|byte| *byte != 0) {
                damages.push(Damage::Zero { file: name.to_owned(), offset, len });
            }
        }
    }
}

fn swaps(image: &DiskImage, damages: &mut Vec<Damage>) {
    let mut swap = |one: &str, other: &str| {
        damages.push(Damage::Swap { one: one.to_owned(), other: other.to_owned() });
    };
    image.segments().windows(2).for_each(|pair| swap(pair[0], pair[1]));
    for (one, other) in
        [("identity", "peers"), ("peers", "stream-manifest"), ("snapshot", "identity")]
    {
        swap(one, other);
    }
}

/// The test cases for a planted bug: one on the follower and one on the leader.
pub(crate) fn planted_bug_cases(
    fixture: &ClusterFixture,
    mutation: Mutation,
) -> Vec<(u64, Damage)> {
    [fixture.follower, fixture.leader].map(|node| (node, Damage::Planted(mutation))).into()
}

impl Case {
    /// The recovery test for this case. `None` if the damage changes nothing.
    pub(crate) fn recovery_test(
        &self,
        fixture: &ClusterFixture,
        seed: u64,
        checks_peers: bool,
    ) -> Option<RecoveryTest> {
        let seed = seed ^ ((self.number as u64) << 20);
        if let Damage::PowerCut { snapshot, all } = self.damage {
            let taken = &fixture.snapshots[snapshot];
            let images = if all { &taken.all } else { &taken.one };
            return Some(RecoveryTest {
                seed,
                images: images.clone(),
                damaged: self.node,
                late: None,
                acks: taken.acks.clone(),
                checks_peers,
            });
        }
        let mut images: BTreeMap<u64, DiskImage> = fixture.latest.clone();
        let image = images.get_mut(&self.node)?;
        if !self.damage.apply(image, self.node, fixture) {
            return None;
        }
        if let Damage::Planted(mutation) = self.damage {
            let others = images.iter_mut().filter(|(id, _)| **id != self.node);
            others.for_each(|(_, image)| mutation.apply_to_peer(image));
        }
        let up_to_date = [fixture.leader, fixture.follower];
        Some(RecoveryTest {
            seed,
            images,
            damaged: self.node,
            late: up_to_date.into_iter().find(|id| *id != self.node),
            acks: fixture.acks.clone(),
            checks_peers,
        })
    }
}
