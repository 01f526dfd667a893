//! Disk faults: a full disk, and files that were changed while their node was down.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::Outcome;
use crate::rig::{Rig, TIMEOUT};

/// Fills the disk of one node, which should stop that node. The other nodes must have a leader.
pub(super) async fn full(rig: &mut Rig) -> Outcome<()> {
    let Some(at) = rig.small_disk_of() else { return Ok(()) };
    let filler = rig.cluster.nodes[at].data.join("filler");
    if !fill(&filler)? {
        return Err("a small disk took everything: it is none".into());
    }
    rig.tally.add("disks filled", 1);
    let ended = ends(rig, at, Duration::from_secs(15)).await?;
    rig.tally.add("nodes stopped by a full disk", u64::from(ended));
    others_lead(rig, at).await?;
    fs::remove_file(&filler)?;
    if ended {
        rig.cluster.nodes[at].start()?;
    }
    Ok(())
}

/// Writes until the disk is full. Returns false if it does not get full.
fn fill(path: &Path) -> Outcome<bool> {
    let mut file = File::create(path)?;
    let piece = vec![0; 64 * 1024];
    for size in [piece.len(), 512, 1] {
        for _ in 0..4_096 {
            match file.write_all(&piece[..size]) {
                Ok(()) => {}
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull && size == 1 => {
                    return Ok(true);
                }
                Err(error) if error.kind() == std::io::ErrorKind::StorageFull => break,
                Err(error) => return Err(error.into()),
            }
        }
    }
    Ok(false)
}

/// Flips bits in a file of a stopped node. The node must refuse to start, or break no promise.
pub(super) async fn corrupt(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.cluster.nodes.len());
    let really = rig.cluster.nodes[at].kill()?;
    rig.tally.add("sigkills", u64::from(really));
    let data = rig.cluster.nodes[at].data.clone();
    let files: Vec<PathBuf> = files(&data)?;
    if files.is_empty() {
        return Ok(rig.cluster.nodes[at].start()?);
    }
    let file = files[rig.random.usize(..files.len())].clone();
    let before = fs::read(&file)?;
    flip(&file, before.len() as u64, &mut rig.random)?;
    rig.tally.add("disks corrupted", 1);
    rig.cluster.nodes[at].start()?;
    if ends(rig, at, Duration::from_secs(3)).await? {
        rig.tally.add("corrupted disks refused", 1);
        others_lead(rig, at).await?;
        // The node has written nothing since, so the old bytes restore its disk.
        OpenOptions::new().write(true).open(&file)?.write_all_at(&before, 0)?;
        rig.cluster.nodes[at].start()?;
    }
    Ok(())
}

fn files(directory: &Path) -> Outcome<Vec<PathBuf>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            found.extend(files(&entry.path())?);
        } else if entry.metadata()?.len() > 0 {
            found.push(entry.path());
        }
    }
    found.sort();
    Ok(found)
}

/// Flips one to three bits in the first three quarters of a file. At the end of a log, a flipped
/// bit looks like a torn write, and the node cuts it off (see docs/protocol.md).
fn flip(path: &Path, length: u64, random: &mut fastrand::Rng) -> Outcome<()> {
    let file = OpenOptions::new().read(true).write(true).open(path)?;
    for _ in 0..random.u32(1..=3) {
        let at = random.u64(..(length * 3 / 4).max(1));
        let mut byte = [0];
        file.read_exact_at(&mut byte, at)?;
        byte[0] ^= 1 << random.u8(..8);
        file.write_all_at(&byte, at)?;
    }
    Ok(())
}

/// Waits until a node ends by itself, without a complaint. Returns false if it still runs after
/// `timeout`.
async fn ends(rig: &mut Rig, at: usize, timeout: Duration) -> Outcome<bool> {
    let deadline = Instant::now() + timeout;
    rig.may_end = Some(at);
    while rig.cluster.nodes[at].is_up() && Instant::now() < deadline {
        rig.pass(Duration::from_millis(40)).await?;
    }
    rig.may_end = None;
    Ok(!rig.cluster.nodes[at].is_up())
}

/// Waits until another node leads. The others are a majority, so this must happen.
async fn others_lead(rig: &mut Rig, without: usize) -> Outcome<()> {
    let deadline = Instant::now() + TIMEOUT;
    while rig.observer.leader().is_none_or(|leader| leader == without) {
        if Instant::now() > deadline {
            let words = rig.cluster.logs();
            rig.complaints.push(format!("a majority without one node did not lead\n{words}"));
            return Ok(());
        }
        rig.pass(Duration::from_millis(40)).await?;
    }
    Ok(())
}
