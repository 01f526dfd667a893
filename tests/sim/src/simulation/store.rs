//! The production store, on a simulated file with power failures.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_raft::AsyncRuntime;
use leasehold_store::{Config, Execution, Store, store_service};
use leasehold_types::{ClusterId, FencingToken, with_causes};
use parking_lot::{Mutex, MutexGuard};
use redb::StorageBackend;

use super::calls::{self, Call};
use super::event::{EventSender, SimEvent};
use super::mutations::{BugInjector, InjectorState};
use super::network::{Host, Network};
use super::plan::Mutation;
use super::process::{self, Pid, ProcessRuntime};
use super::security;

pub(crate) struct ProcessConfig {
    pub(crate) pid: Pid,
    pub(crate) file: StoreFile,
    pub(crate) network: Network,
    pub(crate) reporter: EventSender,
    pub(crate) commit: Duration,
    /// Maximum number of requests in each queue of the store.
    pub(crate) queue_max: usize,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) memory: Arc<Mutex<InjectorState>>,
    /// Empty until the cluster has had a leader.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
}

/// Runs the store's process until its disk fails.
pub(crate) async fn run(boot: ProcessConfig) {
    let ProcessConfig {
        pid,
        file,
        network,
        reporter,
        commit,
        queue_max,
        mutation,
        memory,
        cluster_id,
    } = boot;
    memory.lock().restarted();
    let execution = Execution::Tasks { commit, runtime: Arc::new(ProcessRuntime) };
    let config = Config { queue_max, ..Config::default() };
    let opened = Store::open_on(file.mount(), &config, execution);
    let store = match opened {
        Ok(opened) => opened,
        Err(error) => return reporter.emit(SimEvent::StoreFailed { why: with_causes(&error) }),
    };
    let protection = security::protection(&network, Host::Store, pid);
    let service = store_service(&store, protection, Arc::new(super::fault_free::clocks()));
    let mut listener = network.listen(Host::Store, pid);
    let failed = store.clone();
    let fails = reporter.clone();
    drop(ProcessRuntime::spawn(async move {
        let why = failed.failed().await;
        fails.emit(SimEvent::StoreFailed { why });
    }));
    let unbound = store.clone();
    drop(ProcessRuntime::spawn(async move {
        while cluster_id.get().is_none() {
            process::sleep(Duration::from_millis(10)).await;
        }
        // Binding is idempotent. It fails while the queue of the store is full.
        let id = cluster_id.get().cloned().expect("it is set");
        while unbound.adopt(id.clone(), FencingToken::new(1).expect("not 0")).await.is_err() {
            process::sleep(Duration::from_millis(10)).await;
        }
    }));
    let mut connection = 0;
    while let Some(incoming) = listener.recv().await {
        if let Ok(call) = incoming.downcast::<Call>() {
            connection += 1;
            let bug = BugInjector::for_store(mutation, &memory);
            drop(ProcessRuntime::spawn(calls::answer(service.clone(), *call, connection, bug)));
        }
    }
}

/// The store's database file. A power cut either discards or keeps all changes since the last
/// fsync. The store's own tests cover the case that only some changes survive.
#[derive(Clone, Debug, Default)]
pub(crate) struct StoreFile(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    bytes: Vec<u8>,
    /// How to undo the changes since the last fsync, in order.
    undo: Vec<UndoRecord>,
    /// Number of times that the file was opened. Older handles belong to dead processes.
    mounts: u64,
    /// Operations left before the power fails.
    operations_left: Option<u64>,
    /// A planted bug: fsyncs do nothing.
    lies: bool,
}

#[derive(Debug)]
enum UndoRecord {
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

    fn mount(&self) -> FileHandle {
        let mut disk = self.0.lock();
        disk.mounts += 1;
        FileHandle { file: self.clone(), mount: disk.mounts }
    }

    /// Schedules a power failure at the n-th operation from now.
    pub(crate) fn lose_power_at(&self, operation: u64) {
        self.0.lock().operations_left = Some(operation);
    }

    pub(crate) fn cancel_pending_faults(&self) {
        self.0.lock().operations_left = None;
    }

    /// Invalidates all handles, and keeps or discards the unsynced changes.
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
                UndoRecord::Write { offset, old } => {
                    disk.bytes[offset..offset + old.len()].copy_from_slice(&old);
                }
                UndoRecord::SetLen { old, tail } => {
                    disk.bytes.truncate(old);
                    disk.bytes.extend(tail);
                }
            }
        }
    }
}

/// A handle to the file, for one process.
#[derive(Debug)]
struct FileHandle {
    file: StoreFile,
    mount: u64,
}

impl FileHandle {
    fn disk(&self) -> io::Result<MutexGuard<'_, Disk>> {
        let disk = self.file.0.lock();
        match disk.mounts == self.mount && disk.operations_left != Some(0) {
            true => Ok(disk),
            false => Err(io::Error::other("the power is cut")),
        }
    }

    /// Counts a mutating operation, and fails if the scheduled power cut is reached.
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

impl StorageBackend for FileHandle {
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
        disk.undo.push(UndoRecord::SetLen { old: old.min(len), tail });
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
        disk.undo.push(UndoRecord::Write { offset, old });
        disk.bytes[range].copy_from_slice(data);
        Ok(())
    }
}
