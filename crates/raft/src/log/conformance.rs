//! Runs openraft's own tests for log storage, on a real disk and on the simulated one.

use std::sync::Arc;

use leasehold_clock::MachineClock;
use leasehold_disk::{Disk, DiskId, MachineDisk, StreamOptions, SyncedGroup};
use leasehold_fake_disk::FakeDisk;
use openraft::StorageError;
use openraft::storage::{RaftSnapshotBuilder, RaftStateMachine};
use openraft::testing::log::{StoreBuilder, Suite};
use openraft_rt::AsyncRuntime;
use openraft_rt_tokio::TokioRuntime;
use tokio::sync::broadcast;

use super::recover::recover;
use super::store::LogStore;
use crate::config::execution::Execution;
use crate::identity::ClusterIdentity;
use crate::library::types::{MemberRecord, Types};
use crate::state_machine::progress::Progress;
use crate::state_machine::snapshot::{BadSnapshot, LoadError, SnapshotFile};
use crate::state_machine::{Outputs, StateMachine};
use crate::watch::watch_channel;

type Store = LogStore<TokioRuntime>;
type Machine = StateMachine;
type BuildResult<G> = Result<(G, Store, Machine), StorageError<Types<TokioRuntime>>>;

fn build_on(disk: Arc<dyn Disk>, execution: Execution) -> (Store, Machine) {
    let recovered =
        recover(disk.clone(), StreamOptions::new(DiskId([7; 16]))).expect("an empty disk");
    let (identity, reached) = (ClusterIdentity::default(), SyncedGroup::default());
    let (store, _) = LogStore::start(recovered, execution, identity, reached).expect("a writer");
    let (progress, feed) = (watch_channel(Progress::default()).0, broadcast::channel(16).0);
    let outputs = Outputs { progress, feed, identity: ClusterIdentity::default() };
    let machine =
        StateMachine::open(SnapshotFile::new(disk), outputs, Arc::new(MachineClock), execution);
    (store, machine.expect("an empty disk"))
}

/// Openraft's tests need a default value for a member.
impl Default for MemberRecord {
    fn default() -> Self {
        Self::example(1)
    }
}

struct FakeDiskBuilder(Execution);

impl StoreBuilder<Types<TokioRuntime>, Store, Machine> for FakeDiskBuilder {
    async fn build(&self) -> BuildResult<()> {
        let (store, machine) = build_on(FakeDisk::new(1).mount(), self.0);
        Ok(((), store, machine))
    }
}

struct RealDiskBuilder;

impl StoreBuilder<Types<TokioRuntime>, Store, Machine, tempfile::TempDir> for RealDiskBuilder {
    async fn build(&self) -> BuildResult<tempfile::TempDir> {
        let directory = tempfile::tempdir().expect("a temporary folder");
        let disk = MachineDisk::open(directory.path()).expect("a data directory");
        let (store, machine) = build_on(Arc::new(disk), Execution::Threads);
        Ok((directory, store, machine))
    }
}

/// Runs openraft's test suite, except the snapshot transfer test. That test gives all members the
/// same disk id, which this crate refuses. `tests/all/snapshots.rs` covers snapshot transfer.
fn conforms<G: Send + Sync>(builder: impl StoreBuilder<Types<TokioRuntime>, Store, Machine, G>) {
    let last = TokioRuntime::run(async { Suite::test_all(builder).await });
    let last = last.expect_err("the members of the last test have one disk");
    assert!(last.to_string().contains(&BadSnapshot::Head.to_string()), "{last}");
}

#[test]
fn the_log_store_passes_the_conformance_suite_on_a_fake_disk_with_a_writer_thread() {
    conforms(FakeDiskBuilder(Execution::Threads));
}

#[test]
fn the_log_store_passes_the_conformance_suite_on_a_fake_disk_with_a_writer_task() {
    conforms(FakeDiskBuilder(Execution::Tasks { sync: std::time::Duration::from_micros(1) }));
}

#[test]
fn the_log_store_passes_the_conformance_suite_on_a_real_disk() {
    conforms(RealDiskBuilder);
}

#[tokio::test]
async fn the_snapshot_file_is_read_only_when_its_contents_are_needed() {
    type Config = Types<TokioRuntime>;
    let disk = FakeDisk::new(1);
    let (_, mut machine) = build_on(disk.mount(), Execution::Threads);
    let mut builder = RaftStateMachine::<Config>::get_snapshot_builder(&mut machine).await;
    RaftSnapshotBuilder::<Config>::build_snapshot(&mut builder).await.expect("the disk works");
    disk.lose("snapshot").expect("it was stored");
    let current = RaftStateMachine::<Config>::get_current_snapshot(&mut machine).await;
    let current = current.expect("nothing is read").expect("the metadata is in memory");
    assert!(matches!(current.snapshot.read(), Err(LoadError::Missing)));
}
