//! Crashes the log at every moment, and checks that recovery finds everything that was
//! acknowledged, and nothing that was never written.

use std::time::Duration;

use bytes::Bytes;
use leasehold_disk::{DiskId, StreamOptions, SyncedGroup};
use leasehold_fake_disk::FakeDisk;
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::NodeId;
use openraft::entry::EntryPayload;
use openraft::storage::{IOFlushed, RaftLogStorage};
use openraft_rt::{AsyncRuntime, Oneshot};

use super::memory::{MemoryLog, log_id};
use super::recover::{OpenLog, RecoverError, recover};
use super::store::LogStore;
use crate::config::execution::Execution;
use crate::identity::ClusterIdentity;
use crate::library::types::{Entry, LogData, LogId, Vote};

/// Runs in virtual time. So the same records always form one group, even on a busy machine.
type Store = LogStore<SimRuntime>;

/// One call from openraft to the log. Each call must return before the next is made.
#[derive(Clone, Copy, Debug)]
enum Step {
    Vote(u64),
    /// Saves a committed vote: one that a majority has granted.
    Won(u64),
    /// The term of the entries, their first index, and the index after the last.
    Append(u64, u64, u64),
    TruncateAfter(u64, u64),
    Purge(u64, u64),
    Committed(u64, u64),
}

const SCRIPT: [Step; 14] = [
    Step::Vote(1),
    Step::Append(1, 0, 1),
    Step::Append(1, 1, 6),
    Step::Vote(2),
    Step::TruncateAfter(1, 3),
    Step::Append(2, 4, 7),
    Step::Committed(2, 5),
    Step::Append(2, 7, 12),
    Step::Purge(2, 5),
    Step::Append(2, 12, 15),
    Step::Vote(3),
    Step::Purge(2, 12),
    Step::Append(3, 15, 16),
    Step::Vote(4),
];

/// The state of a log, for comparison.
#[derive(Clone, Debug, PartialEq, Eq)]
struct LogContents {
    vote: Option<Vote>,
    purged: Option<LogId>,
    entries: Vec<LogId>,
}

fn contents(log: &MemoryLog) -> LogContents {
    let entries = log.range(..).map(|entry| entry.log_id).collect();
    LogContents { vote: log.vote, purged: log.purged(), entries }
}

fn entry(term: u64, index: u64) -> Entry {
    let data = LogData::new(Bytes::from(vec![index as u8; 300]));
    Entry { log_id: log_id(term, index), payload: EntryPayload::Normal(data) }
}

/// Returns the state of the log after each record of the script. The second list maps each step to
/// the index of its final state.
fn history() -> (Vec<LogContents>, Vec<usize>) {
    let mut log = MemoryLog::default();
    let (mut moments, mut complete) = (vec![contents(&log)], Vec::new());
    for step in SCRIPT {
        match step {
            Step::Vote(term) => log.vote = Some(Vote::new(term, NodeId(1))),
            Step::Won(term) => log.vote = Some(Vote::new_committed(term, NodeId(1))),
            Step::Append(term, from, to) => {
                for index in from..to {
                    log.append(entry(term, index)).expect("consecutive");
                    moments.push(contents(&log));
                }
            }
            Step::TruncateAfter(term, index) => log.truncate_after(Some(log_id(term, index))),
            Step::Purge(term, index) => log.purge(log_id(term, index)),
            Step::Committed(..) => {}
        }
        moments.push(contents(&log));
        complete.push(moments.len() - 1);
    }
    (moments, complete)
}

fn open(disk: &FakeDisk) -> Result<OpenLog, RecoverError> {
    let options = StreamOptions {
        segment_bytes: 2048,
        step_bytes: 1024,
        ..StreamOptions::new(DiskId([3; 16]))
    };
    recover(disk.mount(), options)
}

async fn perform(store: &mut Store, step: Step) -> std::io::Result<()> {
    match step {
        Step::Vote(term) => store.save_vote(&Vote::new(term, NodeId(1))).await,
        Step::Won(term) => store.save_vote(&Vote::new_committed(term, NodeId(1))).await,
        Step::Append(term, from, to) => {
            let (flushed, durable) = <SimRuntime as AsyncRuntime>::Oneshot::channel();
            let entries: Vec<_> = (from..to).map(|index| entry(term, index)).collect();
            store.append(entries, IOFlushed::signal(flushed)).await?;
            durable.await.map_err(std::io::Error::other)?
        }
        Step::TruncateAfter(term, index) => store.truncate_after(Some(log_id(term, index))).await,
        Step::Purge(term, index) => store.purge(log_id(term, index)).await,
        Step::Committed(term, index) => store.save_committed(Some(log_id(term, index))).await,
    }
}

/// Runs the script until it ends or the power fails. Returns how many steps were acknowledged as
/// durable. Truncations, purges and the commit index become durable with the records that follow
/// them.
async fn run(disk: &FakeDisk) -> usize {
    run_steps(disk, &SCRIPT).await
}

async fn run_steps(disk: &FakeDisk, steps: &[Step]) -> usize {
    let Ok(recovered) = open(disk) else { return 0 };
    let execution = Execution::Tasks { sync: Duration::from_micros(1) };
    let (mut store, ended) =
        Store::start(recovered, execution, ClusterIdentity::default(), SyncedGroup::default())
            .expect("a writer");
    let mut durable = 0;
    for (place, step) in steps.iter().copied().enumerate() {
        match perform(&mut store, step).await {
            Ok(()) if matches!(step, Step::Vote(_) | Step::Append(..)) => durable = place + 1,
            Ok(()) => {}
            Err(_) => break,
        }
    }
    drop(store);
    let _ = ended.await;
    durable
}

#[test]
fn crash_recovery_returns_a_prefix_of_the_writes_that_includes_all_acknowledged_ones() {
    let (moments, complete) = history();
    SimRuntime::with_seed(1).block_on(async {
        let mut at = 1;
        loop {
            let disk = FakeDisk::new(at);
            disk.lose_power_at(at);
            let durable = run(&disk).await;
            let all = durable == SCRIPT.len();
            disk.crash();
            let recovered = open(&disk).unwrap_or_else(|error| panic!("crash at {at}: {error}"));
            let found = contents(&recovered.memory);
            let least = durable.checked_sub(1).map_or(0, |step| complete[step]);
            assert!(
                moments[least..].contains(&found),
                "crash at {at}, {durable} steps durable: {found:?}"
            );
            if all {
                assert!(at > 40, "the script is long enough to be interrupted often");
                return;
            }
            at += 1;
        }
    });
}

#[test]
fn a_vote_survives_the_removal_of_its_log_segment() {
    let steps = [
        Step::Vote(7),
        Step::Append(7, 0, 6),
        Step::Purge(7, 4),
        Step::Append(7, 6, 12),
        Step::Purge(7, 10),
        Step::Append(7, 12, 18),
        Step::Purge(7, 16),
        Step::Append(7, 18, 19),
    ];
    SimRuntime::with_seed(1).block_on(async {
        let disk = FakeDisk::new(9);
        let first = |disk: &FakeDisk| disk.names().iter().any(|name| name.ends_with("0001"));
        assert_eq!(run_steps(&disk, &steps[..2]).await, 2);
        assert!(first(&disk), "the vote is in here: {:?}", disk.names());
        disk.crash();
        assert_eq!(run_steps(&disk, &steps[2..]).await, steps.len() - 2);
        assert!(!first(&disk), "it was removed: {:?}", disk.names());
        disk.crash();
        let recovered = open(&disk).expect("the log recovers");
        assert_eq!(recovered.memory.vote, Some(Vote::new(7, NodeId(1))));
    });
}

/// A reference model of the log. It generates random steps that openraft could take.
#[derive(Default)]
struct Model {
    random: u64,
    term: u64,
    vote: Option<Vote>,
    /// The term of each entry, including purged ones.
    terms: Vec<u64>,
    /// How many entries are purged.
    purged: u64,
    /// How many entries are committed.
    committed: u64,
}

impl Model {
    /// A random number in `least..=most`.
    fn pick(&mut self, least: u64, most: u64) -> u64 {
        self.random = self.random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        least + (self.random >> 33) % (most - least + 1)
    }

    /// The id of the last entry in a log prefix of `count` entries.
    fn id(&self, count: u64) -> Option<LogId> {
        count.checked_sub(1).map(|index| log_id(self.terms[index as usize], index))
    }

    /// Generates one step. If `kind` is below 4, the step and all earlier steps are durable when it
    /// returns.
    fn step(&mut self, kind: u64) -> Step {
        let length = self.terms.len() as u64;
        let last = |model: &Self, count: u64| (model.terms[count as usize - 1], count - 1);
        match kind {
            0 => {
                self.term += 1;
                self.vote = Some(Vote::new(self.term, NodeId(1)));
                Step::Vote(self.term)
            }
            1 | 4 => {
                self.term += u64::from(kind == 1);
                self.vote = Some(Vote::new_committed(self.term, NodeId(1)));
                Step::Won(self.term)
            }
            5 if self.committed > 0 => {
                let kept = self.pick(self.committed, length);
                self.terms.truncate(kept as usize);
                let (term, index) = last(self, kept);
                Step::TruncateAfter(term, index)
            }
            6 | 7 if length > 0 => {
                self.committed = self.pick(self.committed.max(1), length);
                let (term, index) = last(self, self.committed);
                Step::Committed(term, index)
            }
            8 | 9 if self.purged < self.committed => {
                self.purged = self.pick(self.purged + 1, self.committed);
                let (term, index) = last(self, self.purged);
                Step::Purge(term, index)
            }
            _ => {
                let to = length + self.pick(1, 4);
                self.terms.resize(to as usize, self.term);
                Step::Append(self.term, length, to)
            }
        }
    }
}

#[test]
fn the_log_matches_the_model_after_random_operations_and_restarts() {
    SimRuntime::with_seed(1).block_on(async {
        for seed in 0..30 {
            let (disk, mut model) =
                (FakeDisk::new(seed), Model { random: seed, ..Model::default() });
            for round in 0..25 {
                let mut kinds: Vec<_> = (0..model.pick(0, 9)).map(|_| model.pick(0, 10)).collect();
                kinds.push(model.pick(0, 3));
                let steps: Vec<_> = kinds.into_iter().map(|kind| model.step(kind)).collect();
                run_steps(&disk, &steps).await;
                disk.crash();
                let place = format!("seed {seed}, round {round}, after {steps:?}");
                let log = open(&disk.image()).expect(&place).memory;
                let counts = model.purged + 1..=model.terms.len() as u64;
                let entries = counts.filter_map(|count| model.id(count)).collect();
                let expected =
                    LogContents { vote: model.vote, purged: model.id(model.purged), entries };
                assert_eq!(contents(&log), expected, "{place}");
                assert_eq!(log.committed, model.id(model.committed), "{place}");
            }
            // An installed snapshot purges beyond the end of the log.
            let (term, far) = (model.term, 10_000);
            run_steps(&disk, &[Step::Purge(term, far), Step::Append(term, far + 1, far + 2)]).await;
            disk.crash();
            assert!(disk.names().len() <= 4, "seed {seed}: {:?}", disk.names());
            let log = open(&disk).expect("the log recovers").memory;
            let (purged, entries) = (Some(log_id(term, far)), vec![log_id(term, far + 1)]);
            assert_eq!(
                contents(&log),
                LogContents { vote: model.vote, purged, entries },
                "seed {seed}"
            );
        }
    });
}

#[test]
fn all_writes_fail_after_a_failed_fsync() {
    SimRuntime::with_seed(1).block_on(async {
        let disk = FakeDisk::new(5);
        let execution = Execution::Tasks { sync: Duration::from_micros(1) };
        let (mut store, _) = Store::start(
            open(&disk).expect("an empty disk"),
            execution,
            ClusterIdentity::default(),
            SyncedGroup::default(),
        )
        .expect("a writer");
        perform(&mut store, Step::Vote(1)).await.expect("the disk works");
        disk.fail_sync_at(1);
        assert!(perform(&mut store, Step::Append(1, 0, 3)).await.is_err());
        assert!(perform(&mut store, Step::Append(1, 3, 4)).await.is_err());
        assert!(perform(&mut store, Step::Vote(2)).await.is_err());
    });
}
