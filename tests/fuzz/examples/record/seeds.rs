//! The recorded inputs of each target.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use prost::Message;

const SEEDS_MAX: usize = 40;
const BYTES_MAX: usize = 4_096;
/// A third of the allowed size of a corpus.
const BYTES_OF_TARGET_MAX: usize = 100 << 10;

type ByTarget = BTreeMap<&'static str, BTreeSet<Vec<u8>>>;

/// The inputs of each target. All clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seeds(Arc<Mutex<ByTarget>>);

impl Seeds {
    /// Adds an input, with its kind as the first byte.
    pub(crate) fn take(&self, target: &'static str, kind: u8, bytes: &[u8]) {
        self.take_whole(target, [&[kind], bytes].concat());
    }

    pub(crate) fn message(&self, target: &'static str, kind: u8, message: &impl Message) {
        self.take(target, kind, &message.encode_to_vec());
    }

    /// Adds an input for a target without kinds.
    pub(crate) fn take_whole(&self, target: &'static str, bytes: Vec<u8>) {
        let mut seeds = self.0.lock();
        if bytes.len() <= BYTES_MAX {
            seeds.entry(target).or_default().insert(bytes);
        }
    }

    /// Replaces the files of earlier recordings. If there are too many inputs, it writes some of
    /// each length.
    pub(crate) fn write(&self) -> io::Result<()> {
        let seeds = self.0.lock();
        for (target, all) in seeds.iter() {
            let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("corpus").join(target);
            fs::create_dir_all(&folder)?;
            for entry in fs::read_dir(&folder)? {
                let entry = entry?;
                if entry.file_name().to_string_lossy().starts_with("recorded-") {
                    fs::remove_file(entry.path())?;
                }
            }
            let chosen = chosen(all);
            for (number, bytes) in chosen.iter().enumerate() {
                fs::write(folder.join(format!("recorded-{number:03}")), bytes)?;
            }
            println!("{target}: {} of {}", chosen.len(), all.len());
        }
        Ok(())
    }
}

fn chosen(all: &BTreeSet<Vec<u8>>) -> Vec<&Vec<u8>> {
    let mut sorted: Vec<&Vec<u8>> = all.iter().collect();
    sorted.sort_by_key(|bytes| (bytes.first().copied(), bytes.len()));
    let step = sorted.len().div_ceil(SEEDS_MAX).max(1);
    let mut total = 0;
    let fits = |bytes: &&Vec<u8>| {
        total += bytes.len();
        total <= BYTES_OF_TARGET_MAX
    };
    sorted.into_iter().step_by(step).filter(fits).collect()
}

/// Joins pieces, each with its length in front, as the targets read them. Pieces that are too long
/// are left out.
pub(crate) fn pieces<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut whole = Vec::new();
    for piece in pieces {
        let Ok(len) = u16::try_from(piece.len()) else { continue };
        if whole.len() + piece.len() + 2 < BYTES_MAX {
            whole.extend(len.to_le_bytes());
            whole.extend(piece);
        }
    }
    whole
}
