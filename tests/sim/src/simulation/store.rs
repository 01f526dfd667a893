//! The shipped store, on a file that loses power.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_raft::AsyncRuntime;
use leasehold_store::{Config, Execution, Store, store_service};
use leasehold_types::{ClusterId, FencingToken, with_causes};
use parking_lot::{Mutex, MutexGuard};
use redb::StorageBackend;

use super::calls::{self, Call};
use super::mutations::{Bug, Memory};
use super::network::{Network, Place};
use super::plan::Mutation;
use super::process::{self, Pid, SimProcesses};
use super::security;
use super::seen::{Reporter, Seen};

pub(crate) struct Boot {
    pub(crate) pid: Pid,
    pub(crate) file: StoreFile,
    pub(crate) network: Network,
    pub(crate) reporter: Reporter,
    pub(crate) commit: Duration,
    /// Maximum number of requests in each queue of the store.
    pub(crate) queue_max: usize,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) memory: Arc<Mutex<Memory>>,
    /// Empty until the cluster has had a leader.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
}

/// Runs the store's process until its disk fails.
pub(crate) async fn run(boot: Boot) {
    let Boot { pid, file, network, reporter, commit, queue_max, mutation, memory, cluster_id } =
        boot;
    memory.lock().restarted();
    let execution = Execution::Tasks { commit, runtime: Arc::new(SimProcesses) };
    let config = Config { queue_max, ..Config::default() };
    let opened = Store::open_on(file.mount(), &config, execution);
    let store = match opened {
        Ok(opened) => opened,
        Err(error) => return reporter.say(Seen::StoreFailed { why: with_causes(&error) }),
    };
    let protection = security::protection(&network, Place::Store, pid);
    let service = store_service(&store, protection, Arc::new(super::calm::clocks()));
    let mut knocks = network.listen(Place::Store, pid);
    let failed = store.clone();
    let fails = reporter.clone();
    drop(SimProcesses::spawn(async move {
        let why = failed.failed().await;
        fails.say(Seen::StoreFailed { why });
    }));
    let unbound = store.clone();
    drop(SimProcesses::spawn(async move {
        while cluster_id.get().is_none() {
            process::sleep(Duration::from_millis(10)).await;
        }
        // This changes nothing in a bound store. After a failure, the next start tries again.
        let id = cluster_id.get().cloned().expect("it is set");
        let _ = unbound.adopt(id, FencingToken::new(1).expect("not 0")).await;
    }));
    let mut connection = 0;
    while let Some(knock) = knocks.recv().await {
        if let Ok(call) = knock.downcast::<Call>() {
            connection += 1;
            let bug = Bug::of_store(mutation, &memory);
            drop(SimProcesses::spawn(calls::answer(service.clone(), *call, connection, bug)));
        }
    }
}

/// The file of the store's database. A power cut undoes the changes since the last sync, or keeps
/// them all. That some of them survive and others do not is tested with the store itself.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreFile(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    bytes: Vec<u8>,
    /// How to undo the changes since the last sync, in order.
    undo: Vec<Undo>,
    /// Number of times that the file was opened. Older handles belong to dead processes.
    mounts: u64,
    /// Operations left before the power fails.
    operations_left: Option<u64>,
    /// A planted bug: syncs do nothing.
    lies: bool,
}

#[derive(Debug)]
enum Undo {
    Write { offset: usize, old: Vec<u8> },
    SetLen { old: usize, tail: Vec<u8> },
}

impl StoreFile {
    pub(crate) fn new(lies: bool) -> Self {
        Self(Arc::new(Mutex::new(Disk { lies, ..Disk::default() })))
    }

    /// The memory that the file takes.
    pub(crate) fn memory(&self) -> usize {
        self.0.lock().bytes.capacity()
    }

    fn mount(&self) -> Mounted {
        let mut disk = self.0.lock();
        disk.mounts += 1;
        Mounted { file: self.clone(), mount: disk.mounts }
    }

    /// The power fails at this operation, counted from now.
    pub(crate) fn lose_power_at(&self, operation: u64) {
        self.0.lock().operations_left = Some(operation);
    }

    pub(crate) fn forget_faults(&self) {
        self.0.lock().operations_left = None;
    }

    /// Ends all handles. Keeps unsynced changes, or undoes them.
    pub(crate) fn crash(&self, keeps: bool) {
        let mut disk = self.0.lock();
        disk.mounts += 1;
        disk.operations_left = None;
        let undo = std::mem::take(&mut disk.undo);
        if keeps {
            return;
        }
        for change in undo.into_iter().rev() {
            match change {
                Undo::Write { offset, old } => {
                    disk.bytes[offset..offset + old.len()].copy_from_slice(&old);
                }
                Undo::SetLen { old, tail } => {
                    disk.bytes.truncate(old);
                    disk.bytes.extend(tail);
                }
            }
        }
    }
}

/// A handle to the file, for one process.
#[derive(Debug)]
struct Mounted {
    file: StoreFile,
    mount: u64,
}

impl Mounted {
    fn disk(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.file.0.lock();
        match disk.mounts == self.mount && disk.operations_left != Some(0) {
            true => Ok(disk),
            false => Err(io::Error::other("the power is cut")),
        }
    }

    /// Counts an operation that changes the disk. The power fails before the last one.
    fn change(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let mut disk = self.disk()?;
        if let Some(left) = &mut disk.operations_left {
            *left -= 1;
        }
        drop(disk);
        self.disk()
    }
}

fn position(number: u64) -> usize {
    usize::try_from(number).expect("the file fits into memory")
}

impl StorageBackend for Mounted {
    fn len(&self) -> io::Result<u64> {
        Ok(self.disk()?.bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let (disk, offset) = (self.disk()?, position(offset));
        let bytes = disk.bytes.get(offset..offset + out.len());
        out.copy_from_slice(bytes.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let (mut disk, len) = (self.change()?, position(len));
        let old = disk.bytes.len();
        let tail = disk.bytes.get(len..).unwrap_or_default().to_vec();
        disk.undo.push(Undo::SetLen { old: old.min(len), tail });
        disk.bytes.resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        let mut disk = self.change()?;
        if !disk.lies {
            disk.undo.clear();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let (mut disk, offset) = (self.change()?, position(offset));
        let range = offset..offset + data.len();
        let old = disk.bytes.get(range.clone()).ok_or(io::ErrorKind::UnexpectedEof)?.to_vec();
        disk.undo.push(Undo::Write { offset, old });
        disk.bytes[range].copy_from_slice(data);
        Ok(())
    }
}
