//! Disk faults: a full disk, and files that were changed while their node was down.

use std::fs::{self, File, OpenOptions};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use crate::Outcome;
use crate::testbed::{TIMEOUT, Testbed};

/// Fills the disk of one node, which should stop that node. The other nodes must have a leader.
pub(super) async fn fill_node_disk(testbed: &mut Testbed) -> Outcome<()> {
    let Some(at) = testbed.small_disk_node() else { return Ok(()) };
    let filler = testbed.cluster.nodes[at].data.join("filler");
    if !fill(&filler)? {
        return Err("could not fill the small disk: is the tmpfs mounted?".into());
    }
    testbed.tally.add("disks filled", 1);
    let ended = wait_for_exit(testbed, at, Duration::from_secs(15)).await?;
    testbed.tally.add("nodes stopped by a full disk", u64::from(ended));
    wait_for_other_leader(testbed, at).await?;
    fs::remove_file(&filler)?;
    if ended {
        testbed.cluster.nodes[at].start()?;
    }
    Ok(())
}

/// Writes until the disk is full. Returns false if it does not get full.
fn fill(path: &Path) -> Outcome<bool> {
    let mut file = File::create(path)?;
    let chunk = vec![0; 64 * 1024];
    for size in [chunk.len(), 512, 1] {
        for _ in 0..4_096 {
            match file.write_all(&chunk[..size]) {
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

/// Flips bits in a file of a stopped node. The node must either refuse to start or behave
/// correctly.
pub(super) async fn corrupt(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.nodes.len());
    let had_effect = testbed.cluster.nodes[at].kill()?;
    testbed.tally.add("sigkills", u64::from(had_effect));
    let data = testbed.cluster.nodes[at].data.clone();
    let files: Vec<PathBuf> = files(&data)?;
    if files.is_empty() {
        return Ok(testbed.cluster.nodes[at].start()?);
    }
    let file = files[testbed.random.usize(..files.len())].clone();
    let before = fs::read(&file)?;
    flip(&file, before.len() as u64, &mut testbed.random)?;
    testbed.tally.add("disks corrupted", 1);
    testbed.cluster.nodes[at].start()?;
    if wait_for_exit(testbed, at, Duration::from_secs(3)).await? {
        testbed.tally.add("corrupted disks refused", 1);
        wait_for_other_leader(testbed, at).await?;
        // The node has not written since the corruption, so writing back the old bytes repairs its
        // disk.
        OpenOptions::new().write(true).open(&file)?.write_all_at(&before, 0)?;
        testbed.cluster.nodes[at].start()?;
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
/// bit looks like a torn write, and the node truncates it (see docs/protocol.md).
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

/// Waits for the expected exit of a node. Returns false if it still runs after `timeout`.
async fn wait_for_exit(testbed: &mut Testbed, at: usize, timeout: Duration) -> Outcome<bool> {
    let deadline = Instant::now() + timeout;
    testbed.expected_exit = Some(at);
    while testbed.cluster.nodes[at].is_up() && Instant::now() < deadline {
        testbed.sleep(Duration::from_millis(40)).await?;
    }
    testbed.expected_exit = None;
    Ok(!testbed.cluster.nodes[at].is_up())
}

/// Waits until another node becomes the leader. The others are a majority, so this must happen.
async fn wait_for_other_leader(testbed: &mut Testbed, without: usize) -> Outcome<()> {
    let deadline = Instant::now() + TIMEOUT;
    while testbed.observer.leader().is_none_or(|leader| leader == without) {
        if Instant::now() > deadline {
            let logs = testbed.cluster.logs();
            testbed.failures.push(format!("the remaining majority elected no leader\n{logs}"));
            return Ok(());
        }
        testbed.sleep(Duration::from_millis(40)).await?;
    }
    Ok(())
}
