//! The kinds of damage to a disk.

use std::fmt;

use super::fixture::ClusterFixture;
use super::image::DiskImage;
use super::mutation;

/// A way to damage one disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Damage {
    /// A bit is flipped.
    Flip { file: String, bit: usize },
    /// A file is truncated.
    Truncate { file: String, len: usize },
    /// A page reads as zeros.
    Zero { file: String, offset: usize, len: usize },
    /// Two files are swapped.
    Swap { one: String, other: String },
    /// A file is missing.
    Missing { file: String },
    /// A file is replaced by the same file from another node.
    Foreign { file: String, from: u64 },
    /// A file is replaced by its older version.
    Stale { file: String },
    /// The whole disk is a copy from before the node's last start.
    OldDisk,
    /// The whole disk is a copy that was made while the node ran. The node was not restarted after
    /// that.
    LiveCopy,
    /// The disk is empty, and the node starts with its old id.
    WipedDisk,
    /// The power fails before the operation with this number.
    PowerCut { snapshot: usize, all: bool },
    /// A planted bug: damage that is crafted to evade the only check that could detect it.
    Planted(mutation::Mutation),
}

/// The kinds of damage, for the report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum DamageKind {
    Flip,
    Truncate,
    ZeroSmall,
    ZeroLarge,
    Swap,
    Missing,
    Foreign,
    Stale,
    OldDisk,
    LiveCopy,
    WipedDisk,
    PowerCutOne,
    PowerCutAll,
    Planted,
}

impl DamageKind {
    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Flip => "bit flipped",
            Self::Truncate => "truncated",
            Self::ZeroSmall => "512 bytes zeroed",
            Self::ZeroLarge => "4 KiB zeroed",
            Self::Swap => "two swapped",
            Self::Missing => "missing",
            Self::Foreign => "foreign file",
            Self::Stale => "stale file",
            Self::OldDisk => "stale whole disk",
            Self::LiveCopy => "whole disk copied live",
            Self::WipedDisk => "wiped",
            Self::PowerCutOne => "power cut, one node",
            Self::PowerCutAll => "power cut, all nodes",
            Self::Planted => "planted",
        }
    }

    /// Whether this is a power cut, which does not count as a corruption.
    pub(crate) const fn is_power_cut(self) -> bool {
        matches!(self, Self::PowerCutOne | Self::PowerCutAll)
    }
}

impl Damage {
    pub(crate) fn kind(&self) -> DamageKind {
        match self {
            Self::Flip { .. } => DamageKind::Flip,
            Self::Truncate { .. } => DamageKind::Truncate,
            Self::Zero { len: 512, .. } => DamageKind::ZeroSmall,
            Self::Zero { .. } => DamageKind::ZeroLarge,
            Self::Swap { .. } => DamageKind::Swap,
            Self::Missing { .. } => DamageKind::Missing,
            Self::Foreign { .. } => DamageKind::Foreign,
            Self::Stale { .. } => DamageKind::Stale,
            Self::OldDisk => DamageKind::OldDisk,
            Self::LiveCopy => DamageKind::LiveCopy,
            Self::WipedDisk => DamageKind::WipedDisk,
            Self::PowerCut { all: false, .. } => DamageKind::PowerCutOne,
            Self::PowerCut { all: true, .. } => DamageKind::PowerCutAll,
            Self::Planted(_) => DamageKind::Planted,
        }
    }

    /// The damaged file, unless the damage affects the whole disk.
    pub(crate) fn file(&self) -> Option<&str> {
        match self {
            Self::Flip { file, .. }
            | Self::Truncate { file, .. }
            | Self::Zero { file, .. }
            | Self::Missing { file }
            | Self::Foreign { file, .. }
            | Self::Stale { file }
            | Self::Swap { one: file, .. } => Some(file),
            Self::OldDisk
            | Self::LiveCopy
            | Self::WipedDisk
            | Self::PowerCut { .. }
            | Self::Planted(_) => None,
        }
    }

    /// Damages the disk of `node`. Returns false if nothing changes, so that there is nothing to
    /// test.
    pub(crate) fn apply(&self, image: &mut DiskImage, node: u64, fixture: &ClusterFixture) -> bool {
        match self {
            Self::Flip { file, bit } => {
                image.change(file, |bytes| bytes[bit / 8] ^= 1 << (bit % 8))
            }
            Self::Truncate { file, len } => image.change(file, |bytes| bytes.truncate(*len)),
            Self::Zero { file, offset, len } => image.change(file, |bytes| {
                let end = (offset + len).min(bytes.len());
                bytes[*offset..end].fill(0);
            }),
            Self::Swap { one, other } => {
                let (Some(first), Some(second)) = (image.get(one), image.get(other)) else {
                    return false;
                };
                let (first, second) = (first.to_vec(), second.to_vec());
                image.put(one, second);
                image.put(other, first);
                true
            }
            Self::Missing { file } => {
                image.remove(file);
                true
            }
            Self::Foreign { file, from } => replace(image, file, fixture.latest.get(from)),
            Self::Stale { file } => replace(image, file, fixture.stale.get(&node)),
            Self::OldDisk => replace_all(image, fixture.stale.get(&node)),
            Self::LiveCopy => replace_all(image, fixture.live_copies.get(&node)),
            Self::WipedDisk => {
                *image = DiskImage::default();
                true
            }
            Self::PowerCut { .. } => true,
            Self::Planted(mutation) => mutation.apply(image, node, fixture),
        }
    }
}

/// Replaces the whole disk.
pub(super) fn replace_all(image: &mut DiskImage, by: Option<&DiskImage>) -> bool {
    by.is_some_and(|by| {
        *image = by.clone();
        true
    })
}

fn replace(image: &mut DiskImage, file: &str, from: Option<&DiskImage>) -> bool {
    match from.and_then(|from| from.get(file)) {
        Some(bytes) => {
            let bytes = bytes.to_vec();
            image.change(file, |now| *now = bytes)
        }
        None => false,
    }
}

impl fmt::Display for Damage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Flip { file, bit } => write!(f, "bit {bit} of {file} flipped"),
            Self::Truncate { file, len } => write!(f, "{file} truncated to {len} bytes"),
            Self::Zero { file, offset, len } => {
                write!(f, "{len} bytes of {file} zeroed at {offset}")
            }
            Self::Swap { one, other } => write!(f, "{one} and {other} swapped"),
            Self::Missing { file } => write!(f, "{file} missing"),
            Self::Foreign { file, from } => write!(f, "{file} is node {from}'s"),
            Self::Stale { file } => write!(f, "{file} is a stale copy"),
            Self::OldDisk => f.write_str("the whole disk is a stale copy"),
            Self::LiveCopy => f.write_str("the whole disk is a copy made while the node ran"),
            Self::WipedDisk => f.write_str("the disk is empty"),
            Self::PowerCut { snapshot, all } => {
                let whose = if *all { "all nodes" } else { "one node" };
                write!(f, "power cut on {whose} at step {snapshot}")
            }
            Self::Planted(mutation) => write!(f, "planted: {mutation}"),
        }
    }
}
