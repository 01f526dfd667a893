//! The production store, on a simulated file with power failures.

use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_access::Principal;
use leasehold_api::pb::store::v1::StatusRequest;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_client::ClientConfig;
use leasehold_host::{CallInfo, Routes};
use leasehold_raft::AsyncRuntime;
use leasehold_store::{Config, Execution, Store, store_service};
use leasehold_types::{ClusterId, FencingToken, Source, with_causes};
use parking_lot::{Mutex, MutexGuard};
use redb::{BackendError, StorageBackend};

use super::calls::{self, Call};
use super::event::{EventSender, SimEvent, StoreSummary};
use super::mutations::{BugInjector, InjectorState};
use super::network::{Host, Network};
use super::plan::Mutation;
use super::process::{self, Pid, ProcessRuntime};
use super::security;

/// The pause between two reads of the store's status.
const STATUS_INTERVAL: Duration = Duration::from_millis(700);
const RETRY_DELAY: Duration = Duration::from_millis(10);

pub(crate) struct ProcessConfig {
    pub(crate) pid: Pid,
    pub(crate) host: Host,
    pub(crate) file: StoreFile,
    /// How the store reaches its cluster.
    pub(crate) cluster: ClientConfig,
    pub(crate) network: Network,
    pub(crate) reporter: EventSender,
    pub(crate) commit: Duration,
    /// Maximum number of requests in each queue of the store.
    pub(crate) queue_max: usize,
    pub(crate) mutation: Option<Mutation>,
    pub(crate) memory: Arc<Mutex<InjectorState>>,
    /// The cluster and its first token, unless the store was bound before. The id is empty until
    /// the cluster has had a leader.
    pub(crate) first_binding: Option<(Arc<OnceLock<ClusterId>>, FencingToken)>,
}

/// Reads the status without the network, so that no fault hides an unbound store.
async fn summarize(service: Routes) -> StoreSummary {
    let principal = Principal::new(security::STORE_PRINCIPAL).expect("a principal");
    let mut client = StoreServiceClient::new(service);
    loop {
        let mut request = tonic::Request::new(StatusRequest::default());
        let info = CallInfo::without_port(principal.clone(), None, Source::NODE);
        request.extensions_mut().insert(info);
        // The call fails while the queue of the store is full.
        if let Ok(status) = client.status(request).await.map(tonic::Response::into_inner) {
            return StoreSummary {
                is_bound: !status.cluster_id.is_empty(),
                floor: status.floor,
                counter_id: status.counter_id,
                count: status.counter_count,
            };
        }
        process::sleep(RETRY_DELAY).await;
    }
}

/// Runs the store's process until its disk fails.
pub(crate) async fn run(boot: ProcessConfig) {
    let ProcessConfig { pid, host, network, reporter, commit, queue_max, mutation, memory, .. } =
        boot;
    memory.lock().restarted();
    let execution = Execution::Tasks { commit, runtime: Arc::new(ProcessRuntime) };
    let config = Config { queue_max, ..Config::default() };
    let opened = Store::open_on(boot.file.mount(), &config, execution);
    let store = match opened {
        Ok(opened) => opened,
        Err(error) => return reporter.emit(SimEvent::StoreFailed { why: with_causes(&error) }),
    };
    let protection = security::protection(&network, host, pid);
    let service = store_service(&store, boot.cluster, protection);
    let failed = store.clone();
    let fails = reporter.clone();
    drop(ProcessRuntime::spawn(async move {
        let why = failed.failed().await;
        fails.emit(SimEvent::StoreFailed { why });
    }));
    // Before the first request, so that this summary shows what the disk held.
    let found = summarize(service.clone()).await;
    let mut listener = network.listen(host, pid);
    let (unbound, watched) = (store.clone(), service.clone());
    drop(ProcessRuntime::spawn(async move {
        if let Some((cluster_id, first_token)) = boot.first_binding {
            // Binding is idempotent. It fails while the queue of the store is full.
            while match cluster_id.get().cloned() {
                Some(id) => unbound.adopt(id, first_token).await.is_err(),
                None => true,
            } {
                process::sleep(RETRY_DELAY).await;
            }
        } else {
            reporter.emit(SimEvent::StoreState { host, state: found });
        }
        loop {
            reporter.emit(SimEvent::StoreState { host, state: summarize(watched.clone()).await });
            process::sleep(STATUS_INTERVAL).await;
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

#[derive(Clone, Debug)]
enum UndoRecord {
    Write { offset: usize, old: Vec<u8> },
    SetLen { old: usize, tail: Vec<u8> },
}

impl StoreFile {
    pub(crate) fn new(lies: bool) -> Self {
        Self(Arc::new(Mutex::new(Disk { lies, ..Disk::default() })))
    }

    /// A snapshot of the volume. It has what a power cut would leave.
    pub(crate) fn snapshot(&self, keeps_unsynced: bool) -> Self {
        let disk = self.0.lock();
        let (bytes, undo) = (disk.bytes.clone(), disk.undo.clone());
        let copy = Self(Arc::new(Mutex::new(Disk { bytes, undo, ..Disk::default() })));
        copy.crash(keeps_unsynced);
        copy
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
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.disk()?.bytes.len() as u64)
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        let (disk, offset) = (self.disk()?, position(offset));
        let bytes = disk.bytes.get(offset..offset + out.len());
        out.copy_from_slice(bytes.ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?);
        Ok(())
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        let (mut disk, len) = (self.change()?, position(len));
        let old = disk.bytes.len();
        let tail = disk.bytes.get(len..).unwrap_or_default().to_vec();
        disk.undo.push(UndoRecord::SetLen { old: old.min(len), tail });
        disk.bytes.resize(len, 0);
        Ok(())
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        let mut disk = self.change()?;
        if !disk.lies {
            disk.undo.clear();
        }
        Ok(())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        let (mut disk, offset) = (self.change()?, position(offset));
        let range = offset..offset + data.len();
        let old = disk
            .bytes
            .get(range.clone())
            .ok_or(io::Error::from(io::ErrorKind::UnexpectedEof))?
            .to_vec();
        disk.undo.push(UndoRecord::Write { offset, old });
        disk.bytes[range].copy_from_slice(data);
        Ok(())
    }
}
