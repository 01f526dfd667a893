//! Reads a stream back, and distinguishes interrupted writes from damage. Modifies nothing.
//!
//! An unreadable record has one of two causes. If the power failed while it was written, it was
//! never acknowledged and can be dropped. If it was durable and was damaged later, it must not be
//! dropped silently, because other nodes rely on it (Alagappan et al., "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018). The record looks the same in both cases. These rules tell
//! them apart:
//!
//! * A group is written only after all groups before it are durable, and each record contains the
//!   number of the last durable group (`synced`). So the unreadable record is damaged if an intact
//!   later record, or a later segment, names its group as synced.
//! * The unreadable record is also damaged if the sync marker at the start of the segment, or the
//!   manifest, names its group as synced.
//! * Otherwise the record belongs to the last group, whose write was interrupted before it was
//!   acknowledged: a torn tail. The whole group is removed, even if its first records are intact,
//!   because a group is valid only as a whole.
//!
//! One gap remains: damage to the very last group looks like an interrupted write until a marker
//! that covers the group is on the disk. The marker gets there with the next group, at the next
//! start, or when the operating system writes it back a few seconds later. For votes that is too
//! late. So each vote is followed by a seal, an empty record that proves that the vote was synced.
//!
//! The next group gets the number and the position of the removed one. A leftover record of the
//! removed group must never be read as a part of the new one. Two measures prevent this:
//!
//! * Everything after the last intact group is durably overwritten with zeros before a new group is
//!   written. If a crash interrupts this, the next start removes the rest of the same group. It
//!   does not report damage, because the leftover records do not name their own group as synced.
//! * Each record says how many times the stream had been opened when it was written (`life`), and
//!   all records of a group must agree. This helps if the overwriting fails: old records may then
//!   remain on the disk, although reads return zeros.

use bytes::Bytes;

use crate::damage::{Damage, Harm, OpenError, Proof};
use crate::disk::Disk;
use crate::error::could_not;
use crate::ids::DiskId;
use crate::manifest::{self, Manifest};
use crate::record::{
    Cursor, GroupPosition, Header, Record, SEAL, Salt, align_to_block, chain, decode_header,
    payload_of,
};
use crate::segment::{self, DATA_START, Head, MarkerBlock, file_name, newest_marker};

/// The result of reading a stream.
pub(crate) struct Inspection {
    pub(crate) records: Vec<Record>,
    pub(crate) segments: Vec<u64>,
    /// Segments whose removal was interrupted.
    pub(crate) leftovers: Vec<u64>,
    /// The newest segment; `None` if the stream does not exist yet.
    pub(crate) tail: Option<Tail>,
    pub(crate) torn: Option<TornTail>,
}

/// A group that was being written when the power failed; it was never acknowledged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TornTail {
    /// The segment file.
    pub file: String,
    /// Where the group started; everything from here on was cut.
    pub offset: u64,
    /// The group's number in the stream; the next group gets it.
    pub group: u64,
}

/// The newest segment, and the repair that it needs before it is used.
pub(crate) struct Tail {
    pub(crate) head: Head,
    /// Where the records of this segment end.
    pub(crate) end: u64,
    pub(crate) cursor: Cursor,
    pub(crate) next_marker: MarkerBlock,
    pub(crate) repair_offset: u64,
    /// The bytes to write at `repair_offset`: the last group unchanged, then zeros over everything
    /// after it.
    pub(crate) repair: Vec<u8>,
}

pub(crate) fn inspect(disk: &dyn Disk, disk_id: DiskId) -> Result<Inspection, OpenError> {
    let manifest = Manifest::read(disk)?;
    if let Some(Manifest { disk_id: found, .. }) = manifest
        && found != disk_id
    {
        return Err(foreign(manifest::FILE, disk_id, found));
    }
    let (leftovers, segments) = segments_to_read(disk, manifest)?;
    let mut found = Inspection { records: Vec::new(), segments, leftovers, tail: None, torn: None };
    let mut previous: Option<Walk> = None;
    for &number in &found.segments {
        let file = file_name(number);
        let bytes = disk.read(&file).map_err(could_not("read", &file))?;
        let head = check_head(&file, &bytes, disk_id, number)?;
        if let Some(previous) = &previous {
            check_continues(previous, &head)?;
        }
        let mut walk = Walk::start(head);
        walk.run(&bytes, &mut found.records);
        if number == *found.segments.last().expect("the loop has a segment") {
            check_tail(&bytes, &walk, manifest)?;
            found.torn = walk.torn(&bytes);
            found.tail = Some(walk.tail(&bytes, manifest));
        }
        previous = Some(walk);
    }
    Ok(found)
}

/// Splits the segments on disk into those whose removal was interrupted and those in use. Fails if
/// one of those in use is missing.
fn segments_to_read(
    disk: &dyn Disk,
    manifest: Option<Manifest>,
) -> Result<(Vec<u64>, Vec<u64>), OpenError> {
    let names = disk.list().map_err(could_not("list", "the directory"))?;
    let mut numbers: Vec<u64> = names.iter().filter_map(|name| segment::number_of(name)).collect();
    numbers.sort_unstable();
    let Some(manifest) = manifest else {
        // Without a manifest, only the first segment may exist, because it is created before the
        // manifest.
        return match numbers[..] {
            [] | [1] => Ok((Vec::new(), numbers)),
            _ => Err(Damage::new(manifest::FILE, 0, Harm::Missing).into()),
        };
    };
    let counted = numbers.split_off(numbers.partition_point(|number| *number < manifest.oldest));
    let newest = counted.last().map_or(manifest.newest, |last| manifest.newest.max(*last));
    let mut present = counted.iter();
    match (manifest.oldest..=newest).find(|number| present.next() != Some(number)) {
        Some(missing) => Err(Damage::new(file_name(missing), 0, Harm::Missing).into()),
        None => Ok((numbers, counted)),
    }
}

fn foreign(file: &str, expected: DiskId, found: DiskId) -> OpenError {
    OpenError::ForeignDisk { file: file.to_owned(), expected, found }
}

fn check_head(file: &str, bytes: &[u8], disk_id: DiskId, number: u64) -> Result<Head, OpenError> {
    match Head::decode(file, bytes)? {
        head if head.disk_id != disk_id => Err(foreign(file, disk_id, head.disk_id)),
        head if head.segment != number => {
            Err(Damage::new(file, 0, Harm::WrongSegment { found: head.segment }).into())
        }
        head => Ok(head),
    }
}

/// Checks that `head` belongs to the segment after `previous`. The head says where the previous
/// segment ended when all of it was durable.
fn check_continues(previous: &Walk, head: &Head) -> Result<(), Damage> {
    if previous.group + 1 < head.first_group {
        return Err(previous.lost(Proof::NextSegment));
    }
    let continues = head.first_sequence == previous.next_sequence
        && head.first_group == previous.group + 1
        && head.previous_end == previous.end
        && head.previous_chain == previous.chain;
    if continues {
        return Ok(());
    }
    let harm = Harm::Discontinued { previous: previous.head.segment };
    Err(Damage::new(file_name(head.segment), 0, harm))
}

/// Applies the module's rules to the newest segment: fails if the missing group was durable.
fn check_tail(bytes: &[u8], walk: &Walk, manifest: Option<Manifest>) -> Result<(), Damage> {
    let missing = walk.group + 1;
    if let Some(offset) = later_record(bytes, walk) {
        return Err(walk.lost(Proof::LaterRecord { offset }));
    }
    if newest_marker(bytes, walk.salt).is_some_and(|(_, synced)| synced >= missing) {
        return Err(walk.lost(Proof::SyncMarker));
    }
    match manifest {
        Some(manifest) if manifest.synced >= missing => Err(walk.lost(Proof::Manifest)),
        // A segment gets records only after the manifest lists it, so this manifest is an old copy.
        Some(Manifest { newest, .. }) if walk.head.segment > newest && walk.has_groups() => {
            Err(Damage::new(manifest::FILE, 0, Harm::OldManifest { newest }))
        }
        None if walk.has_groups() => Err(Damage::new(manifest::FILE, 0, Harm::Missing)),
        _ => Ok(()),
    }
}

/// Searches after the last intact group for a record that names the missing group as synced.
/// Returns the offset of that record.
fn later_record(bytes: &[u8], walk: &Walk) -> Option<u64> {
    let names_it = |header: Header| header.synced > walk.group;
    (walk.end..bytes.len() as u64)
        .step_by(8)
        .find(|offset| decode_header(bytes, walk.salt, *offset).is_some_and(names_it))
}

/// Reads the groups of one segment in order.
struct Walk {
    head: Head,
    salt: Salt,
    /// Where the last intact group ends and the next one has to start.
    end: u64,
    next_sequence: u64,
    group: u64,
    group_start: u64,
    chain: u32,
    /// Offset of the first record that is missing or unreadable.
    stopped_at: u64,
}

/// A record with intact header and payload.
struct IntactRecord<'a> {
    offset: u64,
    header: Header,
    payload: &'a [u8],
}

impl Walk {
    fn start(head: Head) -> Self {
        Self {
            salt: Salt::new(head.disk_id, head.segment),
            end: DATA_START,
            next_sequence: head.first_sequence,
            group: head.first_group - 1,
            group_start: DATA_START,
            chain: head.previous_chain,
            stopped_at: DATA_START,
            head,
        }
    }

    /// Reads groups until one is missing or incomplete.
    fn run(&mut self, bytes: &[u8], records: &mut Vec<Record>) {
        loop {
            match self.next_group(bytes) {
                Ok(group) => self.take(group, records),
                Err(offset) => {
                    self.stopped_at = offset;
                    return;
                }
            }
        }
    }

    fn take(&mut self, group: Vec<IntactRecord<'_>>, records: &mut Vec<Record>) {
        let position = GroupPosition { segment: self.head.segment, offset: self.end };
        self.group += 1;
        self.group_start = self.end;
        for IntactRecord { offset, header, payload } in group {
            self.end = align_to_block(offset + header.record_bytes());
            self.next_sequence += 1;
            self.chain = chain(self.chain, header.checksum);
            if header.kind != SEAL {
                let payload = Bytes::copy_from_slice(payload);
                records.push(Record { position, kind: header.kind, payload });
            }
        }
    }

    /// All records of the next group, or the offset of the first one that is missing.
    fn next_group<'a>(&self, bytes: &'a [u8]) -> Result<Vec<IntactRecord<'a>>, u64> {
        let mut group = Vec::new();
        let mut offset = self.end;
        loop {
            let header = decode_header(bytes, self.salt, offset).ok_or(offset)?;
            let belongs = group.last().is_none_or(
                |IntactRecord { header: before, .. }: &IntactRecord<'_>| {
                    header.life == before.life && header.remaining == before.remaining - 1
                },
            );
            let expected = header.group == self.group + 1
                && header.synced == self.group
                && header.sequence == self.next_sequence + group.len() as u64
                && belongs;
            let payload = payload_of(bytes, offset, &header).filter(|_| expected).ok_or(offset)?;
            group.push(IntactRecord { offset, header, payload });
            if header.remaining == 0 {
                return Ok(group);
            }
            offset += header.record_bytes();
        }
    }

    fn has_groups(&self) -> bool {
        self.end > DATA_START
    }

    /// The error for a group that was durable and is missing.
    fn lost(&self, proof: Proof) -> Damage {
        let harm = Harm::RecordLost { group: self.group + 1, proof };
        Damage::new(file_name(self.head.segment), self.stopped_at, harm)
    }

    fn torn(&self, bytes: &[u8]) -> Option<TornTail> {
        (self.last_used(bytes) > self.end).then(|| TornTail {
            file: file_name(self.head.segment),
            offset: self.end,
            group: self.group + 1,
        })
    }

    /// The offset after the last byte that is not zero.
    fn last_used(&self, bytes: &[u8]) -> u64 {
        let behind = bytes.get(self.end as usize..).unwrap_or_default();
        behind
            .iter()
            .rposition(|byte| *byte != 0)
            .map_or(self.end, |last| self.end + last as u64 + 1)
    }

    fn tail(&self, bytes: &[u8], manifest: Option<Manifest>) -> Tail {
        // Write the last group again, because its sync may have failed. Linux then treats the group
        // as written although it is not on the disk. Only a new write makes the next sync include
        // the group.
        let last_group = &bytes[self.group_start as usize..];
        let mut repair =
            last_group[..last_group.len().min((self.end - self.group_start) as usize)].to_vec();
        let repair_end = align_to_block(self.last_used(bytes));
        repair.resize((repair_end - self.group_start) as usize, 0);
        let next_marker =
            newest_marker(bytes, self.salt).map_or(MarkerBlock::FIRST, |(block, _)| block.other());
        let Self { head, end, next_sequence, group: last_group, chain, .. } = *self;
        let life = manifest.map_or(1, |manifest| manifest.life + 1);
        let cursor = Cursor { next_sequence, last_group, life, chain };
        Tail { head, end, cursor, next_marker, repair_offset: self.group_start, repair }
    }
}
