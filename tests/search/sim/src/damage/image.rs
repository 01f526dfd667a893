//! Images of disks: the names and bytes of all durable files. They can be damaged and written to a
//! new disk.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use leasehold_disk::{DiskId, RecordStream, StreamOptions};
use leasehold_fake_disk::FakeDisk;

/// The kinds of durable files of a node. The test fails if it finds any other file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum FileKind {
    /// The owner of the disk, and how many times it was started.
    Identity,
    /// The node's records of its peers' disks.
    Peers,
    /// The list of the segments.
    Manifest,
    /// The segment that is being written.
    NewestSegment,
    /// A segment that has a successor.
    OlderSegment,
    /// A snapshot of the state.
    Snapshot,
    /// A file that is not complete yet.
    Temporary,
}

impl FileKind {
    /// The kinds of files that a stopped node has.
    pub(crate) const AT_REST: [Self; 6] = [
        Self::Identity,
        Self::Peers,
        Self::Manifest,
        Self::NewestSegment,
        Self::OlderSegment,
        Self::Snapshot,
    ];

    pub(crate) const fn label(self) -> &'static str {
        match self {
            Self::Identity => "identity",
            Self::Peers => "peers",
            Self::Manifest => "stream-manifest",
            Self::NewestSegment => "segment (newest)",
            Self::OlderSegment => "segment (older)",
            Self::Snapshot => "snapshot",
            Self::Temporary => "*.new",
        }
    }
}

/// The files of one disk. File contents are interned, because a fixture has thousands of images.
#[derive(Clone, Debug, Default)]
pub(crate) struct DiskImage {
    files: BTreeMap<String, Arc<[u8]>>,
}

impl DiskImage {
    /// The files as a process on that disk would read them.
    pub(crate) fn of(disk: &FakeDisk, interner: &mut Interner) -> Self {
        let read = |name: String| {
            let bytes = disk.contents(&name)?;
            Some((name, interner.intern(bytes)))
        };
        Self { files: disk.names().into_iter().filter_map(read).collect() }
    }

    /// A disk with exactly these files, all durable.
    pub(crate) fn disk(&self, seed: u64) -> FakeDisk {
        let disk = FakeDisk::new(seed);
        let mount = disk.mount();
        for (name, bytes) in &self.files {
            let made = mount.create(name, 0).and_then(|mut file| {
                file.write_at(0, bytes)?;
                file.sync()
            });
            made.expect("a fake disk without planned faults takes every file");
        }
        mount.sync_directory().expect("a fake disk without planned faults syncs");
        disk
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.files.keys().map(String::as_str)
    }

    pub(crate) fn get(&self, name: &str) -> Option<&[u8]> {
        self.files.get(name).map(AsRef::as_ref)
    }

    pub(crate) fn put(&mut self, name: &str, bytes: Vec<u8>) {
        self.files.insert(name.to_owned(), bytes.into());
    }

    pub(crate) fn remove(&mut self, name: &str) {
        self.files.remove(name);
    }

    /// Changes the bytes of a file. Returns false if the file does not exist or did not change.
    pub(crate) fn change(&mut self, name: &str, change: impl FnOnce(&mut Vec<u8>)) -> bool {
        let Some(bytes) = self.files.get_mut(name) else { return false };
        let mut changed = bytes.to_vec();
        change(&mut changed);
        let differs = changed[..] != bytes[..];
        *bytes = changed.into();
        differs
    }

    /// The names of the segments, oldest first.
    pub(crate) fn segments(&self) -> Vec<&str> {
        self.names()
            .filter(|name| name.starts_with("segment-") && !name.ends_with(".new"))
            .collect()
    }

    /// Returns `None` if the file is of no known kind.
    pub(crate) fn kind(&self, name: &str) -> Option<FileKind> {
        match name {
            _ if name.ends_with(".new") => Some(FileKind::Temporary),
            "identity" => Some(FileKind::Identity),
            "peers" => Some(FileKind::Peers),
            "stream-manifest" => Some(FileKind::Manifest),
            "snapshot" => Some(FileKind::Snapshot),
            _ if self.segments().last() == Some(&name) => Some(FileKind::NewestSegment),
            _ if name.starts_with("segment-") => Some(FileKind::OlderSegment),
            _ => None,
        }
    }

    /// The kinds of records in the log.
    pub(crate) fn record_kinds(&self, disk_id: DiskId) -> Result<Vec<u8>, String> {
        let opened = RecordStream::open(self.disk(0).mount(), StreamOptions::new(disk_id));
        let (_, records, _) = opened.map_err(|error| error.to_string())?;
        let mut kinds: Vec<u8> = records.iter().map(|record| record.kind).collect();
        kinds.sort_unstable();
        kinds.dedup();
        Ok(kinds)
    }
}

/// Deduplicates file contents.
#[derive(Debug, Default)]
pub(crate) struct Interner(HashMap<Vec<u8>, Arc<[u8]>>);

impl Interner {
    fn intern(&mut self, bytes: Vec<u8>) -> Arc<[u8]> {
        if let Some(known) = self.0.get(&bytes) {
            return known.clone();
        }
        let interner: Arc<[u8]> = bytes.as_slice().into();
        self.0.insert(bytes, interner.clone());
        interner
    }
}
