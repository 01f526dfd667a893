//! The contents of the fake disk: durable bytes, cached bytes, and unsynced changes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// Size of a sector: a crash keeps or drops each sector of a write as a whole.
pub(super) const SECTOR: u64 = 512;

/// A change that was not synced when the power failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum UnsyncedChange<'a> {
    /// One sector of a write.
    Sector {
        /// The file's latest name.
        file: &'a str,
        /// The offset of the sector in the file. If the write starts inside the sector, the offset
        /// of the write.
        offset: u64,
        /// The number of the write. Later writes have larger numbers.
        write: u64,
    },
    /// A file that was truncated or grown without writing.
    Length {
        /// The file's latest name.
        file: &'a str,
    },
    /// A creation, renaming or removal.
    Name {
        /// The new name, or the removed one.
        name: &'a str,
    },
}

#[derive(Clone, Default)]
pub(super) struct Medium {
    files: BTreeMap<u64, FileState>,
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    name_changes: Vec<NameChange>,
    files_made: u64,
    writes_made: u64,
}

#[derive(Clone, Default)]
struct FileState {
    label: String,
    /// The bytes that a process reads. Copies of the disk share them until one of the copies
    /// changes them.
    cached: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    changes: Vec<PendingWrite>,
}

#[derive(Clone)]
enum PendingWrite {
    Write { number: u64, offset: u64, bytes: Vec<u8> },
    Length(u64),
}

#[derive(Clone)]
struct NameChange {
    removed: Option<String>,
    added: Option<(String, u64)>,
}

impl NameChange {
    fn apply(&self, names: &mut BTreeMap<String, u64>) {
        if let Some(name) = &self.removed {
            names.remove(name);
        }
        if let Some((name, file)) = &self.added {
            names.insert(name.clone(), *file);
        }
    }

    fn name(&self) -> &str {
        let added = self.added.as_ref().map(|(name, _)| name);
        added.or(self.removed.as_ref()).map_or("", String::as_str)
    }
}

fn not_found() -> io::Error {
    io::Error::from(io::ErrorKind::NotFound)
}

fn put(bytes: &mut Arc<Vec<u8>>, offset: u64, piece: &[u8]) {
    let bytes = Arc::make_mut(bytes);
    let start = offset as usize;
    let end = start + piece.len();
    if bytes.len() < end {
        bytes.resize(end, 0);
    }
    bytes[start..end].copy_from_slice(piece);
}

impl Medium {
    pub(super) fn names(&self) -> Vec<String> {
        self.names.keys().cloned().collect()
    }

    pub(super) fn find(&self, name: &str) -> io::Result<u64> {
        self.names.get(name).copied().ok_or_else(not_found)
    }

    pub(super) fn cached(&self, file: u64) -> io::Result<&[u8]> {
        self.files.get(&file).map(|file| file.cached.as_slice()).ok_or_else(not_found)
    }

    fn file(&mut self, file: u64) -> io::Result<&mut FileState> {
        self.files.get_mut(&file).ok_or_else(not_found)
    }

    /// Total size of all files that have a name, in bytes.
    pub(super) fn used(&self) -> u64 {
        self.names
            .values()
            .filter_map(|file| self.cached(*file).ok())
            .map(|bytes| bytes.len() as u64)
            .sum()
    }

    pub(super) fn memory(&self) -> usize {
        self.files.values().map(|file| file.cached.capacity() + file.durable.capacity()).sum()
    }

    pub(super) fn create(&mut self, name: &str) -> u64 {
        self.files_made += 1;
        let file = self.files_made;
        self.files.insert(file, FileState { label: name.to_owned(), ..FileState::default() });
        self.change_names(NameChange { removed: None, added: Some((name.to_owned(), file)) });
        file
    }

    pub(super) fn rename(&mut self, from: &str, to: &str) -> io::Result<()> {
        let file = self.find(from)?;
        self.file(file)?.label = to.to_owned();
        let added = Some((to.to_owned(), file));
        self.change_names(NameChange { removed: Some(from.to_owned()), added });
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &str) -> io::Result<()> {
        self.find(name)?;
        self.change_names(NameChange { removed: Some(name.to_owned()), added: None });
        Ok(())
    }

    fn change_names(&mut self, change: NameChange) {
        change.apply(&mut self.names);
        self.name_changes.push(change);
    }

    pub(super) fn sync_names(&mut self) {
        self.name_changes.clear();
        self.durable_names = self.names.clone();
        self.drop_unlinked();
    }

    fn drop_unlinked(&mut self) {
        let named: BTreeSet<u64> =
            self.names.values().chain(self.durable_names.values()).copied().collect();
        self.files.retain(|file, _| named.contains(file));
    }

    pub(super) fn write(&mut self, file: u64, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.writes_made += 1;
        let number = self.writes_made;
        let file = self.file(file)?;
        put(&mut file.cached, offset, bytes);
        file.changes.push(PendingWrite::Write { number, offset, bytes: bytes.to_vec() });
        Ok(())
    }

    pub(super) fn set_len(&mut self, file: u64, len: u64) -> io::Result<()> {
        let file = self.file(file)?;
        Arc::make_mut(&mut file.cached).resize(len as usize, 0);
        file.changes.push(PendingWrite::Length(len));
        Ok(())
    }

    pub(super) fn sync(&mut self, file: u64) -> io::Result<()> {
        let file = self.file(file)?;
        for change in std::mem::take(&mut file.changes) {
            match change {
                PendingWrite::Write { offset, bytes, .. } => put(&mut file.durable, offset, &bytes),
                PendingWrite::Length(len) => {
                    Arc::make_mut(&mut file.durable).resize(len as usize, 0)
                }
            }
        }
        Ok(())
    }

    /// Simulates a failed fsync on Linux: the bytes stay readable, but later fsyncs do not write
    /// them.
    pub(super) fn forget_changes(&mut self, file: u64) -> io::Result<()> {
        self.file(file)?.changes.clear();
        Ok(())
    }
}

impl Medium {
    /// Simulates a power failure. An unsynced change survives if `keep` returns true for it.
    pub(super) fn crash(&mut self, keep: &mut dyn FnMut(UnsyncedChange<'_>) -> bool) {
        for change in std::mem::take(&mut self.name_changes) {
            if keep(UnsyncedChange::Name { name: change.name() }) {
                change.apply(&mut self.durable_names);
            }
        }
        self.names = self.durable_names.clone();
        self.drop_unlinked();
        for file in self.files.values_mut() {
            file.crash(keep);
        }
    }

    /// Changes the bytes that a process reads and the durable bytes, without a write.
    pub(super) fn damage(&mut self, name: &str, change: impl Fn(&mut Vec<u8>)) -> io::Result<()> {
        let file = self.find(name)?;
        let file = self.file(file)?;
        change(Arc::make_mut(&mut file.cached));
        change(Arc::make_mut(&mut file.durable));
        Ok(())
    }
}

impl FileState {
    fn crash(&mut self, keep: &mut dyn FnMut(UnsyncedChange<'_>) -> bool) {
        let file = self.label.as_str();
        for change in std::mem::take(&mut self.changes) {
            match change {
                PendingWrite::Write { number, offset, bytes } => {
                    for (offset, piece) in sectors(offset, &bytes) {
                        if keep(UnsyncedChange::Sector { file, offset, write: number }) {
                            put(&mut self.durable, offset, piece);
                        }
                    }
                }
                PendingWrite::Length(len) => {
                    if keep(UnsyncedChange::Length { file }) {
                        Arc::make_mut(&mut self.durable).resize(len as usize, 0);
                    }
                }
            }
        }
        self.cached = self.durable.clone();
    }
}

/// Splits a write at sector boundaries. Returns each piece with its offset.
fn sectors(mut offset: u64, mut bytes: &[u8]) -> impl Iterator<Item = (u64, &[u8])> {
    std::iter::from_fn(move || {
        let to_boundary = (SECTOR - offset % SECTOR) as usize;
        let (piece, rest) = bytes.split_at(to_boundary.min(bytes.len()));
        let here = offset;
        (offset, bytes) = (offset + piece.len() as u64, rest);
        (!piece.is_empty()).then_some((here, piece))
    })
}
