//! A model-based test of restores, for every engine. Two operators restore different backups,
//! beside crashes, delayed requests, `adopt` and writes.
//!
//! * From the first step of a restore until the last one, the store serves nothing and cannot be
//!   bound.
//! * Otherwise it has exactly the values of one backup, and the later writes.
//! * The newest restore can always continue, and no other one can.

use std::collections::BTreeMap;

use leasehold_sequences::States;
use leasehold_types::CheckedStoreList;
use proptest::prelude::*;
use tokio::runtime::Runtime;

use super::random::Random;
use super::*;
use crate::Counters;
use crate::rules::{BackupEntry, Restore, RestoreStep};

const RESOURCES: [&str; 3] = ["r", "s", "t"];
/// The revision of every backup.
const REVISION: u64 = 1 << 50;

/// The database of an engine. It starts empty and bound to the cluster "home".
pub(super) trait Database {
    /// Opens the store. An earlier store has crashed.
    async fn open(&mut self, seed: u64) -> Store;
}

#[derive(Clone, Copy, Debug)]
enum Event {
    /// An operator starts a new restore with this many parts. Its last one was killed.
    Start {
        operator: usize,
        parts: usize,
    },
    /// An operator's restore sends its next request.
    Continue {
        operator: usize,
    },
    /// A copy of an earlier request arrives.
    Delayed(prop::sample::Index),
    Adopt,
    Write,
    Crash {
        seed: u64,
    },
}

/// The version, token and bytes of each resource and key.
type Values = BTreeMap<(String, String), (u64, u64, Vec<u8>)>;

/// One run of `data restore`.
#[derive(Default)]
struct Run {
    id: u64,
    previous_id: u64,
    parts: usize,
    /// The number of completed steps.
    done: usize,
}

impl Run {
    /// Each backup has a key that all have, and keys of its own.
    fn part(&self, at: usize) -> Vec<BackupEntry> {
        let entry = |key: String| BackupEntry {
            resource: RESOURCES[(at + self.id as usize) % 3].to_owned(),
            creator: 0,
            entry: Entry {
                key,
                value: vec![self.id as u8; 4_000].into(),
                version: REVISION,
                token: 3,
            },
        };
        vec![entry(at.to_string()), entry(format!("{at} of {}", self.id))]
    }

    fn values(&self) -> Values {
        let entries = (0..self.parts).flat_map(|at| self.part(at));
        let row = |BackupEntry { resource, entry, .. }| {
            ((resource, entry.key), (entry.version, entry.token, entry.value.to_vec()))
        };
        entries.map(row).collect()
    }
}

#[derive(Default)]
struct Model {
    /// The restore that has begun last.
    newest: u64,
    is_unfinished: bool,
    values: Values,
    floor: u64,
    /// The smallest revision that a write may get.
    revision: u64,
}

impl Model {
    async fn continue_run(
        &mut self,
        store: &Store,
        run: &mut Run,
        floor: u64,
        states: &States,
    ) -> Request {
        let step = match run.done {
            0 => RestoreStep::Begin { previous_id: run.previous_id },
            done if done <= run.parts => RestoreStep::Part(run.part(done - 1)),
            _ => RestoreStep::Finish { floor: token(floor), revision: REVISION },
        };
        let (cluster_id, sequence) =
            (ClusterId::new("home").expect("a good id"), run.done as u64 + 1);
        let request = Request::Restore(Restore { id: run.id, sequence, cluster_id, step });
        let outcome = store.apply(Source::NODE, request.clone()).await;
        let refusal = outcome.as_ref().err().map(|it| it.reason());
        let expected = match run.done {
            0 if !self.is_unfinished && !self.values.is_empty() => Some("NOT_EMPTY"),
            0 if self.newest == run.previous_id => None,
            _ => (self.newest != run.id).then_some("RESTORE_REPLACED"),
        };
        assert_eq!(refusal, expected, "step {sequence} of restore {}", run.id);
        if let Some(reason) = refusal {
            states.reach(reason);
            states.reach_if(run.done == 0 && self.is_unfinished, "a late first step is refused");
            *run = Run::default();
        } else if run.done > run.parts {
            states.reach_if(run.previous_id != 0 && run.parts > 0, "a second restore finishes");
            (self.is_unfinished, self.values) = (false, run.values());
            (self.floor, self.revision) = (floor, self.revision.max(REVISION) + (1 << 40));
            *run = Run::default();
        } else {
            (self.newest, self.is_unfinished) = (run.id, true);
            let has_discarded = matches!(outcome, Ok(RequestResult::Restore { discarded: 1.. }));
            states.reach_if(has_discarded, "rows are discarded");
            run.done += usize::from(!has_discarded);
        }
        request
    }

    async fn write(&mut self, store: &Store, next_token: u64) {
        let send = |token| store.apply(Source::NODE, write("r", token, 0, [put("later", "v")]));
        if self.is_unfinished {
            return assert_eq!(send(next_token).await, Err(StoreRefusal::Unbound.into()));
        }
        if self.floor > 1 {
            assert_eq!(send(self.floor - 1).await.expect_err("stale").reason(), "BELOW_FLOOR");
        }
        let revision = send(next_token).await.expect("accepted").into_write().revision;
        assert!(revision > self.revision, "version {revision} may have been used before");
        self.revision = revision;
        self.values.insert(("r".into(), "later".into()), (revision, next_token, b"v".to_vec()));
    }

    async fn check(&self, store: &Store) {
        let Counters { cluster_id, restore, .. } = store.counters().await.expect("reads");
        assert_eq!((restore.id, restore.is_unfinished()), (self.newest, self.is_unfinished));
        assert_eq!(cluster_id.is_none(), self.is_unfinished);
        let mut values = Values::new();
        for name in RESOURCES {
            let resource = ResourceName::new(name).expect("a good name");
            let (prefix, after, token, cluster_id) = Default::default();
            let list =
                CheckedStoreList { resource, prefix, page_size: 99, after, token, cluster_id };
            let page = match store.list(list).await {
                Err(refusal) if self.is_unfinished => {
                    return assert_eq!(refusal.reason(), "UNBOUND");
                }
                page => page.expect("reads"),
            };
            let highest = page.entries.iter().map(|it| it.token).max().unwrap_or(0);
            assert_eq!(page.mark.to_parts().0, highest, "the mark of {name}");
            for Entry { key, value, version, token } in page.entries {
                values.insert((name.into(), key), (version, token, value.to_vec()));
            }
        }
        assert!(values == self.values, "{:?} instead of {:?}", values.keys(), self.values.keys());
    }
}

async fn run_sequence(mut database: impl Database, events: Vec<Event>, states: &States) {
    let mut store = database.open(0).await;
    let (mut model, mut runs, mut sent) = (Model::default(), <[Run; 2]>::default(), Vec::new());
    // The event's number is also the cluster's next token, and the id of a new restore.
    for (number, event) in (10..).zip(events) {
        match event {
            Event::Start { operator, parts } => {
                runs[operator] = Run { id: number, previous_id: model.newest, parts, done: 0 };
            }
            Event::Continue { operator } if runs[operator].id == 0 => {
                runs[operator] = Run { id: number, previous_id: model.newest, parts: 2, done: 0 };
            }
            Event::Continue { operator } => {
                sent.push(model.continue_run(&store, &mut runs[operator], number, states).await);
            }
            Event::Delayed(_) if sent.is_empty() => {}
            Event::Delayed(index) => {
                let is_accepted = store.apply(Source::NODE, index.get(&sent).clone()).await.is_ok();
                states.reach_if(is_accepted && model.is_unfinished, "a step is repeated");
                states.reach_if(is_accepted && !model.is_unfinished, "a last step is repeated");
            }
            Event::Adopt => {
                let refusal = store.apply(Source::NODE, adopt("home", 1)).await.err();
                assert_eq!(
                    refusal,
                    model.is_unfinished.then(|| StoreRefusal::RestoreUnfinished.into())
                );
                states.reach_if(model.is_unfinished, "adopt is refused");
            }
            Event::Write => model.write(&store, number).await,
            Event::Crash { seed } => {
                states.reach_if(model.is_unfinished, "the store crashes during a restore");
                let crashed = std::mem::replace(&mut store, database.open(seed).await);
                crashed.stop().await.expect("stops");
            }
        }
        model.check(&store).await;
    }
    store.stop().await.expect("stops");
}

/// Runs random sequences, each on a new database.
pub(super) fn check_restores<D: Database>(cases: u32, database: impl AsyncFn() -> D) {
    let operator = || prop_oneof![4 => Just(0), 1 => Just(1)];
    let start =
        (operator(), 0..4_usize).prop_map(|(operator, parts)| Event::Start { operator, parts });
    let event = prop_oneof![
        1 => start,
        14 => operator().prop_map(|operator| Event::Continue { operator }),
        4 => any::<prop::sample::Index>().prop_map(Event::Delayed),
        1 => Just(Event::Adopt),
        1 => Just(Event::Write),
        1 => any::<u64>().prop_map(|seed| Event::Crash { seed }),
    ];
    let required = [
        "NOT_EMPTY",
        "RESTORE_REPLACED",
        "a late first step is refused",
        "a second restore finishes",
        "rows are discarded",
        "a step is repeated",
        "a last step is repeated",
        "adopt is refused",
        "the store crashes during a restore",
    ];
    let (runtime, events) = (Runtime::new().expect("starts"), prop::collection::vec(event, 1..40));
    leasehold_sequences::check(cases, events, &required, |events, states| {
        runtime.block_on(async { run_sequence(database().await, events, states).await });
    });
}

impl Database for Backend {
    async fn open(&mut self, seed: u64) -> Store {
        *self = self.after_power_cut(&mut Random::new(seed));
        let opened = open_backend(self.clone(), &options(), LastCommit::None).expect("opens");
        start(opened, 100)
    }
}

#[test]
fn the_embedded_engine_serves_a_whole_backup_or_nothing() {
    check_restores(150, async || new_store().0);
}
