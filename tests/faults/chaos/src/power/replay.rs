//! Replays the recorded system calls of a daemon up to a power cut.

use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::time::Duration;

use leasehold_fake_disk::{FakeDisk, UnsyncedChange};

use super::calls::{FileOp, Syscall};
use crate::Outcome;

/// When the power fails, and what happens to unsynced changes.
#[derive(Clone, Debug)]
pub(super) struct PowerCut {
    /// The number of calls before the power fails.
    calls: usize,
    /// The Unix time of the power cut. All requests acknowledged before it must survive.
    pub(super) at: Duration,
    mode: CrashMode,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CrashMode {
    /// All unsynced changes vanish.
    DropUnsynced,
    /// Each write survives, vanishes or is torn, as the seed decides.
    Random(u64),
    /// All written data vanishes, even if it was synced. File names stay.
    DropAllData,
}

impl PowerCut {
    /// The negative control: the power fails at the end, and fsyncs have no effect.
    pub(super) fn without_syncs(calls: &[Syscall]) -> Self {
        Self { calls: calls.len(), at: Duration::MAX, mode: CrashMode::DropAllData }
    }

    /// Describes the power cut for a failure message.
    pub(super) fn describe(&self, calls: &[Syscall]) -> String {
        let last = self.calls.checked_sub(1).map(|last| &calls[last].op);
        let last = last.map_or("nothing".to_owned(), |op| match op {
            FileOp::Write { name, offset, bytes } => {
                format!("{} bytes written to {name} at {offset}", bytes.len())
            }
            other => format!("{other:?}"),
        });
        format!("call {} of {} ({last}), {:?}", self.calls, calls.len(), self.mode)
    }
}

/// Two cuts for each fsync: before it, with random results for unsynced writes, and after it.
pub(super) fn cuts(calls: &[Syscall], seed: u64) -> Vec<PowerCut> {
    let begins = |call: usize| calls.get(call).map_or(Duration::MAX, |call| call.at);
    let syncs = calls.iter().enumerate().filter(|(_, call)| call.op.is_sync());
    syncs
        .flat_map(|(sync, call)| {
            let random = CrashMode::Random(seed.wrapping_mul(1_000_003).wrapping_add(sync as u64));
            // A response that arrived before the next system call cannot depend on that call or
            // later calls.
            [
                PowerCut { calls: sync, at: call.at, mode: random },
                PowerCut { calls: sync + 1, at: begins(sync + 1), mode: CrashMode::DropUnsynced },
            ]
        })
        .collect()
}

/// The disk after a power cut.
pub(super) struct Replay {
    disk: FakeDisk,
}

impl Replay {
    /// Replays the calls up to the cut, and then cuts the power.
    pub(super) fn until(calls: &[Syscall], cut: &PowerCut) -> Outcome<Self> {
        let seed = if let CrashMode::Random(seed) = cut.mode { seed } else { 0 };
        let disk = FakeDisk::new(seed);
        let forgets = cut.mode == CrashMode::DropAllData;
        for call in &calls[..cut.calls] {
            let file_sync = matches!(call.op, FileOp::Sync { .. });
            if !(forgets && file_sync) {
                apply(&disk, &call.op)
                    .map_err(|error| format!("{:.200}: {error}", format!("{:?}", call.op)))?;
            }
        }
        match cut.mode {
            CrashMode::Random(_) => disk.crash(),
            CrashMode::DropUnsynced => disk.crash_keeping(|_| false),
            CrashMode::DropAllData => {
                disk.crash_keeping(|change| matches!(change, UnsyncedChange::Name { .. }));
            }
        }
        Ok(Self { disk })
    }

    /// Writes the files to the daemon's data directory, and removes what was there.
    pub(super) fn write_to(&self, directory: &Path) -> Outcome<()> {
        match fs::remove_dir_all(directory) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            _ => fs::create_dir_all(directory)?,
        }
        for name in self.disk.names() {
            let bytes = self.disk.contents(&name).unwrap_or_default();
            let mut new = OpenOptions::new();
            let mut file =
                new.write(true).create_new(true).mode(0o600).open(directory.join(name))?;
            file.write_all(&bytes)?;
        }
        Ok(())
    }
}

fn apply(disk: &FakeDisk, op: &FileOp) -> io::Result<()> {
    let mount = disk.mount();
    match op {
        FileOp::Open { name, truncates } => {
            let is_there = disk.names().contains(name);
            match *truncates || !is_there {
                true => mount.create(name, 0).map(drop),
                false => Ok(()),
            }
        }
        FileOp::Write { name, offset, bytes } => mount.open(name)?.write_at(*offset, bytes),
        FileOp::SetLength { name, length } => disk.set_len(name, *length),
        FileOp::Sync { name } => mount.open(name)?.sync(),
        FileOp::SyncDirectory => mount.sync_directory(),
        FileOp::Rename { from, to } => mount.rename(from, to),
        FileOp::Remove { name } => mount.remove(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn calls(ops: Vec<FileOp>) -> Vec<Syscall> {
        let at = |n| Duration::from_secs(n);
        (1..).zip(ops).map(|(n, op)| Syscall { at: at(n), op }).collect()
    }

    fn written_and_synced() -> Vec<Syscall> {
        let name = || "log".to_owned();
        calls(vec![
            FileOp::Open { name: name(), truncates: true },
            FileOp::Write { name: name(), offset: 0, bytes: b"first".to_vec() },
            FileOp::Sync { name: name() },
            FileOp::SyncDirectory,
            FileOp::Write { name: name(), offset: 5, bytes: b" second".to_vec() },
            FileOp::Sync { name: name() },
        ])
    }

    #[test]
    fn synced_data_survives_a_power_cut() {
        let calls = written_and_synced();
        let cuts = cuts(&calls, 1);
        assert_eq!(cuts.len(), 6, "two for each sync");
        let last = Replay::until(&calls, &cuts[5]).unwrap();
        assert_eq!(last.disk.contents("log").as_deref(), Some(&b"first second"[..]));
        let named = Replay::until(&calls, &cuts[3]).unwrap();
        assert_eq!(named.disk.contents("log").as_deref(), Some(&b"first"[..]));
    }

    #[test]
    fn a_file_is_lost_if_its_directory_was_not_synced() {
        let calls = written_and_synced();
        let unnamed = Replay::until(&calls, &cuts(&calls, 1)[1]).unwrap();
        assert_eq!(unnamed.disk.names(), Vec::<String>::new());
    }

    #[test]
    fn a_power_cut_is_timestamped_with_the_start_of_the_next_syscall() {
        let calls = written_and_synced();
        let at: Vec<_> = cuts(&calls, 1).iter().map(|cut| cut.at).collect();
        assert_eq!(at[..2], [Duration::from_secs(3), Duration::from_secs(4)]);
        assert_eq!(at[5], Duration::MAX);
    }

    #[test]
    fn the_negative_control_leaves_empty_files() {
        let calls = written_and_synced();
        let control = Replay::until(&calls, &PowerCut::without_syncs(&calls)).unwrap();
        assert_eq!(control.disk.contents("log").as_deref(), Some(&b""[..]));
    }
}
