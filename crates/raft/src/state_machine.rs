//! Applies committed log entries to the lease state, and publishes the result.
//!
//! One openraft task owns the state. Other tasks have three ways to see it:
//! * [`Progress`], a watch channel with the newest summary of the state;
//! * the feed of [`Change`]s, a bounded broadcast channel with every applied batch;
//! * queries that the owning task runs ([`crate::Node::query`]).

pub(crate) mod change;
pub(crate) mod progress;
pub(crate) mod snapshot;

use std::io;
use std::sync::Arc;

use futures_util::{Stream, StreamExt};
use leasehold_clock::Clock;
use leasehold_core::{DecodeError, FrozenState, LeaseState};
use leasehold_host::requeue;
use openraft::entry::EntryPayload;
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{OptionalSend, RaftSnapshotBuilder};
use openraft_rt::AsyncRuntime;
use tokio::sync::broadcast;

use self::change::{AppliedBatch, Change};
use self::progress::{Anchor, Progress, StateSummary};
use self::snapshot::{LoadError, SnapshotData, SnapshotFile};
use crate::config::execution::Execution;
use crate::identity::ClusterIdentity;
use crate::library::types::{
    ClusterKey, Entry, EntryOutcomes, Leadership, LogData, LogId, Membership, SnapshotMeta,
    StoredMembership, Types,
};
use crate::log::store::LogReader;
use crate::watch::Publisher;

pub(crate) type Snapshot = openraft::Snapshot<Leadership, Membership, SnapshotData>;

/// `apply` yields after this many entries, events and renewals. A long replay would otherwise delay
/// heartbeats, and all its events would wait in the feed.
const WORK_PER_TURN: usize = 1_024;

/// The lease state, and its position in the log.
#[derive(Debug)]
pub(crate) struct StateMachine {
    /// `None` until the cluster is initialised.
    state: Option<LeaseState>,
    applied: Option<LogId>,
    membership: StoredMembership,
    anchor: Option<Anchor>,
    outputs: Outputs,
    clock: Arc<dyn Clock>,
    file: SnapshotFile,
    execution: Execution,
    /// See [`WORK_PER_TURN`].
    work: usize,
}

/// Publishes what the state machine has applied.
#[derive(Debug)]
pub(crate) struct Outputs {
    pub(crate) progress: Publisher<Progress>,
    pub(crate) feed: broadcast::Sender<Change>,
    pub(crate) identity: ClusterIdentity,
}

impl StateMachine {
    /// Starts from the snapshot on disk, if there is one.
    pub(crate) fn open(
        file: SnapshotFile,
        outputs: Outputs,
        clock: Arc<dyn Clock>,
        execution: Execution,
    ) -> Result<Self, LoadError> {
        let mut machine = Self {
            state: None,
            applied: None,
            membership: StoredMembership::default(),
            anchor: None,
            outputs,
            clock,
            file,
            execution,
            work: 0,
        };
        if let Some((document, _)) = machine.file.load()? {
            machine.state = document.restore()?;
            machine.applied = document.meta.last_log_id;
            machine.membership = document.meta.last_membership;
            machine.outputs.identity.learn(machine.membership.membership())?;
            machine.publish();
            machine.publish_snapshot();
        }
        Ok(machine)
    }

    /// `None` until the cluster is initialised.
    pub(crate) fn state(&self) -> Option<&LeaseState> {
        self.state.as_ref()
    }

    /// See [`Node::state_at_end_of_log`](crate::Node::state_at_end_of_log).
    pub(crate) fn state_at_end_of(&self, log: &LogReader) -> Option<LeaseState> {
        let mut state = self.state.clone();
        for entry in log.entries_from(self.applied.map_or(0, |applied| applied.index + 1)) {
            let applied = apply_to_copy(&mut state, &entry);
            applied
                .inspect_err(|error| tracing::error!(?error, "a log entry is unreadable"))
                .ok()?;
        }
        state
    }

    fn apply_entry(&mut self, entry: Entry, is_proposed_here: bool) -> io::Result<EntryOutcomes> {
        let Entry { log_id, payload } = entry;
        let (mut outcomes, mut change) = (EntryOutcomes::default(), None);
        match payload {
            EntryPayload::Blank => {}
            EntryPayload::Membership(members) => {
                if self.state.is_none() {
                    self.state = initial_state(&members).map_err(io_error)?;
                }
                self.membership = StoredMembership::new(Some(log_id), members);
            }
            EntryPayload::Normal(data) => {
                let (answered, batch) = self.apply_batch(log_id, &data)?;
                outcomes = answered;
                self.work += 1 + batch.events.len() + batch.renewals.timely as usize;
                change = Some(Change::Batch(Arc::new(AppliedBatch { is_proposed_here, ..batch })));
            }
        }
        self.applied = Some(log_id);
        self.set_anchor(log_id.leader_id.term);
        self.publish();
        if let Some(change) = change {
            self.send_change(change);
        }
        Ok(outcomes)
    }

    fn apply_batch(
        &mut self,
        log_id: LogId,
        data: &LogData,
    ) -> io::Result<(EntryOutcomes, AppliedBatch)> {
        let unreadable =
            |why: String| io::Error::other(format!("entry {log_id} cannot be applied: {why}"));
        let batch =
            data.decode().map_err(|error| unreadable(leasehold_types::with_causes(&error)))?;
        let state = self
            .state
            .as_mut()
            .ok_or_else(|| unreadable("the cluster is not initialised".to_owned()))?;
        if batch.version > state.version() {
            tracing::info!(
                version = %batch.version,
                "all members support a new data version, so the log uses it now"
            );
        }
        let applied = state.apply_batch(&batch);
        let change = AppliedBatch {
            log_index: log_id.index,
            revision: state.revision(),
            at: state.now(),
            events: applied.events,
            renewals: applied.renewals,
            skipped_revisions: applied.skipped_revisions,
            is_proposed_here: false,
        };
        Ok((EntryOutcomes(applied.outcomes), change))
    }

    /// At the first entry of a term, records the lease time and this node's clock. The clock is
    /// read after the entry was applied, because a late reading can only make leases longer, but an
    /// early one could end them too early.
    fn set_anchor(&mut self, term: u64) {
        if self.anchor.is_none_or(|anchor| anchor.term < term) {
            let at = self.state.as_ref().map(LeaseState::now).unwrap_or_default();
            self.anchor = Some(Anchor { term, at, clock: self.clock.read() });
        }
    }

    fn publish(&self) {
        self.outputs.progress.send_replace(Progress {
            applied: self.applied,
            anchor: self.anchor,
            summary: self.state.as_ref().map(StateSummary::of),
        });
    }

    fn send_change(&self, change: Change) {
        // An error only means that there is no receiver.
        let _ = self.outputs.feed.send(change);
    }

    /// Publishes that a snapshot has replaced the state. Receivers never get the changes that it
    /// covers.
    fn publish_snapshot(&self) {
        if let (Some(log_id), Some(state)) = (self.applied, &self.state) {
            self.send_change(Change::SnapshotInstalled {
                log_index: log_id.index,
                revision: state.revision(),
                at: state.now(),
            });
        }
    }

    fn meta(&self) -> SnapshotMeta {
        SnapshotMeta { last_log_id: self.applied, last_membership: self.membership.clone() }
    }
}

impl<RT: AsyncRuntime> RaftStateMachine<Types<RT>> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = SnapshotBuilder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok((self.applied, self.membership.clone()))
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types<RT>>, io::Error>> + Unpin + OptionalSend,
    {
        while let Some(next) = entries.next().await {
            if self.work >= WORK_PER_TURN {
                self.work = 0;
                requeue().await;
            }
            let (entry, responder) = next?;
            let outcomes = self.apply_entry(entry, responder.is_some())?;
            if let Some(responder) = responder {
                responder.send(outcomes);
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> SnapshotBuilder {
        SnapshotBuilder {
            frozen: self.state.as_ref().map(LeaseState::freeze),
            meta: self.meta(),
            file: self.file.clone(),
            execution: self.execution,
        }
    }

    /// Checks the snapshot, stores it durably and replaces the state. The snapshot data contains
    /// the metadata, so the first argument is not needed.
    async fn install_snapshot(&mut self, _: &SnapshotMeta, data: SnapshotData) -> io::Result<()> {
        let (file, identity) = (self.file.clone(), self.outputs.identity.clone());
        // Free the old state first, to limit peak memory. It is not needed after an error, because
        // the node then stops.
        let old = self.state.take();
        let install = move || -> io::Result<(SnapshotMeta, Option<LeaseState>)> {
            drop(old);
            let (opened, document) = data.read().map_err(io_error)?;
            let (state, meta) = (opened.restore().map_err(io_error)?, opened.meta);
            identity.learn(meta.last_membership.membership()).map_err(io_error)?;
            file.store(&meta, &document).map_err(io_error)?;
            Ok((meta, state))
        };
        let (meta, state) = self.execution.run::<RT, _, _>(install).await??;
        self.state = state;
        self.applied = meta.last_log_id;
        self.membership = meta.last_membership;
        self.publish();
        self.publish_snapshot();
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let snapshot = SnapshotData::Stored(self.file.clone());
        Ok(self.file.meta().map(|meta| Snapshot { meta, snapshot }))
    }
}

/// Writes a snapshot of the state as it was when the builder was created. `apply` may continue
/// meanwhile.
#[derive(Debug)]
pub(crate) struct SnapshotBuilder {
    frozen: Option<FrozenState>,
    meta: SnapshotMeta,
    file: SnapshotFile,
    execution: Execution,
}

impl<RT: AsyncRuntime> RaftSnapshotBuilder<Types<RT>> for SnapshotBuilder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let (frozen, meta, file) = (self.frozen.take(), self.meta.clone(), self.file.clone());
        let build = move || {
            let document = snapshot::encode(&meta, frozen.as_ref());
            let stored = file.store(&meta, &document);
            stored.map(|()| Snapshot { meta, snapshot: SnapshotData::Stored(file) })
        };
        self.execution.run::<RT, _, _>(build).await?.map_err(io_error)
    }
}

/// The state with which a cluster began. Every membership entry contains it. `None` for an empty
/// membership.
pub(crate) fn initial_state(members: &Membership) -> Result<Option<LeaseState>, DecodeError> {
    ClusterKey::from_members(members)
        .map(|cluster| LeaseState::restore(&cluster.initial_state))
        .transpose()
}

/// Applies an entry to a copy of the state, and publishes nothing.
pub(crate) fn apply_to_copy(
    state: &mut Option<LeaseState>,
    entry: &Entry,
) -> Result<(), DecodeError> {
    match (&entry.payload, state.as_mut()) {
        (EntryPayload::Membership(listed), None) => *state = initial_state(listed)?,
        (EntryPayload::Normal(data), Some(state)) => drop(state.apply_batch(&data.decode()?)),
        _ => {}
    }
    Ok(())
}

pub(crate) fn io_error(error: impl std::error::Error) -> io::Error {
    io::Error::other(leasehold_types::with_causes(&error))
}
