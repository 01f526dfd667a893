//! The proposer on the leader: timestamps batches and proposes them.

use std::time::Duration;

use leasehold_clock::TOKENS_PER_SECOND;
use leasehold_core::{Batch, Command, DataVersion, is_advance_effective, is_skip_effective};
use leasehold_types::{FencingToken, LeaseTime};
use openraft::async_runtime::WatchReceiver;
use openraft::errors::Fatal;
use openraft::raft::ClientWriteResult;
use openraft::type_config::alias::OneshotReceiverOf;
use openraft_rt::{AsyncRuntime, Instant};

use super::in_flight::PendingBatch;
use super::lease_clock::LeaseClock;
use super::queued::QueuedCommand;
use super::{Proposer, refuse_too_new};
use crate::library::types::{Leadership, LogData, Types, is_majority};
use crate::replica::Raft;
use crate::state_machine::progress::{Anchor, StateSummary};

impl<RT: AsyncRuntime> Proposer<RT> {
    /// Runs one step as the leader of `term`. Does nothing until this node has applied the first
    /// entry of that term, because its lease clock starts there.
    pub(super) async fn lead(&mut self, term: u64) {
        let progress = *self.progress.borrow_and_update();
        let Some(anchor) = progress.anchor.filter(|anchor| anchor.term == term) else {
            self.lease_clock = None;
            return;
        };
        self.enter_leadership(anchor).await;
        if self.is_paused() {
            return;
        }
        // There is no state until the first log entry is applied.
        let Some(summary) = progress.summary else { return };
        let version = self.version(&summary);
        if version >= DataVersion::V2 && self.skip_to.is_none() {
            self.skip_to = self.time_token_of_majority();
        }
        let mut at = self.advance_clock(summary.at);
        while self.time_until_next_batch().is_zero() {
            // A batch of delayed renewals replaces a pulse.
            let (now, is_pulse_due) = (RT::Instant::now(), at >= self.next_pulse_time(&summary));
            let batch =
                if is_pulse_due { self.queue.take(now) } else { self.queue.take_if_due(now) };
            if batch.is_empty() {
                if is_pulse_due {
                    self.pulse(term, version, &summary).await;
                }
                return;
            }
            let batch = refuse_too_new(batch, version);
            if batch.is_empty() {
                continue;
            }
            // The timestamp must not be older than any command, so the clock is read after the
            // batch was taken.
            at = self.advance_clock(summary.at);
            self.propose(term, version, &summary, at, batch).await;
        }
    }

    async fn enter_leadership(&mut self, anchor: Anchor) {
        let entered = self.lease_clock.as_ref().is_some_and(|clock| clock.term() == anchor.term);
        if !entered {
            self.lease_clock = Some(LeaseClock::from_anchor(anchor));
            self.last_stamp = LeaseTime::default();
            self.skip_to = None;
            tracing::info!(
                term = anchor.term,
                lease_time = anchor.at.0,
                "this node is now the leader"
            );
            // Make the first timestamp differ from the old leader's last one, so that the history
            // can tell which events came after the failover.
            RT::sleep(Duration::from_millis(1)).await;
        }
    }

    fn advance_clock(&mut self, applied: LeaseTime) -> LeaseTime {
        let clock =
            self.lease_clock.as_mut().expect("the clock was set when leadership was entered");
        clock.advance(self.clock.read(), applied);
        clock.stamp()
    }

    /// The data version of the next entry: the newest one that all members support.
    fn version(&self, summary: &StateSummary) -> DataVersion {
        if summary.version == DataVersion::NEWEST {
            return summary.version;
        }
        let (metrics, directory) = (self.replica.raft.metrics(), &self.replica.directory);
        let metrics = metrics.borrow_watched();
        let read = metrics.membership_config.nodes().map(|(id, _)| directory.version(*id)).min();
        read.map_or(summary.version, |read| read.max(summary.version))
    }

    /// The token of the latest time that the clocks of a majority have reached. So one clock that
    /// is far ahead wastes no tokens. This needs no call, because votes, heartbeats and probes
    /// report the clocks. A report is never extrapolated: the drift of the monotonic clock could put
    /// the tokens ahead of the time, and a replacement cluster would then issue smaller ones.
    fn time_token_of_majority(&self) -> Option<FencingToken> {
        let own = self.clock.time_token();
        let metrics = self.replica.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let token_of =
            |id| if id == metrics.id { own } else { self.replica.directory.time_token(id) };
        let is_reached = |token: &u64| is_majority(members, |id| token_of(id) >= *token);
        FencingToken::new(members.voter_ids().map(token_of).filter(is_reached).max()?)
    }

    /// The skip for an entry of this version. Every entry carries it until it has been applied,
    /// because an earlier entry may be refused.
    fn pending_skip(&self, version: DataVersion, summary: &StateSummary) -> Option<FencingToken> {
        let is_pending =
            |to: &FencingToken| is_skip_effective(summary.next_token, summary.revision, *to);
        self.skip_to.filter(is_pending).filter(|_| version >= DataVersion::V2)
    }

    /// The advance for an entry of this version, if the next token is at least `lag_min` behind the
    /// time. It never causes an entry, so an idle cluster catches up with its next command.
    fn due_advance(
        &self,
        version: DataVersion,
        summary: &StateSummary,
        lag_min: u64,
    ) -> Option<FencingToken> {
        if version < DataVersion::V5 {
            return None;
        }
        let to = self.time_token_of_majority()?;
        let is_due = is_advance_effective(summary.next_token, to)
            && to.get() - summary.next_token.get() >= lag_min;
        is_due.then_some(to)
    }

    async fn propose(
        &mut self,
        term: u64,
        version: DataVersion,
        summary: &StateSummary,
        at: LeaseTime,
        queued: Vec<QueuedCommand<RT::Instant>>,
    ) {
        let (commands, waiters): (Vec<_>, _) =
            queued.into_iter().map(|queued| (queued.command, queued.waiter)).unzip();
        // A caller that needs a current next token, such as a backup, proposes a pulse.
        let has_pulse = commands.iter().any(|command| matches!(command, Command::Pulse));
        let lag_min = if has_pulse { 0 } else { TOKENS_PER_SECOND };
        let skip_to = self.pending_skip(version, summary);
        let advance_to = self.due_advance(version, summary, lag_min);
        let batch = Batch { version, at, skip_to, advance_to, commands };
        let data = LogData::from_batch(&batch);
        self.last_stamp = self.last_stamp.max(at);
        self.proposing += 1;
        self.proposed = Some(RT::Instant::now());
        let pending = PendingBatch { commands: batch.commands, waiters };
        self.send(term, data, pending).await;
    }

    async fn send(&mut self, term: u64, data: LogData, pending: PendingBatch<RT::Instant>) {
        let (taken, outcome) = submit(&self.replica.raft, term, data).await;
        let deadline = pending.deadline(self.replica.timing.proposal_deadline);
        let batch = super::in_flight::propose::<RT>(
            taken,
            outcome,
            pending,
            deadline,
            self.replica.latencies.clone(),
        );
        self.in_flight.push(Box::pin(batch));
    }

    /// Proposes a pulse, an entry with a timestamp but without client commands. It expires claims,
    /// and persists the lease time that has passed.
    async fn pulse(&mut self, term: u64, version: DataVersion, summary: &StateSummary) {
        let at = self.advance_clock(summary.at);
        let skip_to = self.pending_skip(version, summary);
        let advance_to = self.due_advance(version, summary, TOKENS_PER_SECOND);
        let batch = Batch { version, at, skip_to, advance_to, commands: vec![Command::Pulse] };
        self.last_stamp = at;
        self.proposing += 1;
        let data = LogData::from_batch(&batch);
        self.send(term, data, PendingBatch::default()).await;
    }

    /// The lease time at which a pulse is due, unless another batch is timestamped before then.
    fn next_pulse_time(&self, summary: &StateSummary) -> LeaseTime {
        if summary.has_overdue_claims && self.proposing == 0 {
            // One entry expires a limited number of claims. If overdue claims are left and no other
            // entry is in flight, a pulse must expire them immediately.
            return summary.at;
        }
        let version = self.version(summary);
        let is_outdated =
            version > summary.version || self.pending_skip(version, summary).is_some();
        if is_outdated && self.proposing == 0 {
            // An idle cluster must reach the new version, and skip its tokens, too.
            return summary.at;
        }
        let newest = self.last_stamp.max(summary.at);
        // Skip a deadline if an entry with a timestamp at or after it was already proposed.
        let deadline = summary.next_deadline.filter(|deadline| *deadline > newest);
        let interval = summary.needs_pulses.then(|| newest.plus_ms(summary.stamp_interval_ms));
        deadline.into_iter().chain(interval).min().unwrap_or(LeaseTime(u64::MAX))
    }

    pub(super) fn time_until_pulse(&self) -> Duration {
        let summary = self.progress.borrow().summary;
        match (&self.lease_clock, summary) {
            (Some(clock), Some(summary)) => clock.until(self.next_pulse_time(&summary)),
            _ => Duration::MAX,
        }
    }
}

/// Gives an entry to openraft, which refuses it unless this node still leads in `term`. A refused
/// entry definitely had no effect.
async fn submit<RT: AsyncRuntime>(
    raft: &Raft<RT>,
    term: u64,
    data: LogData,
) -> (Result<(), Fatal<Types<RT>>>, OneshotReceiverOf<Types<RT>, ClientWriteResult<Types<RT>>>) {
    let (responder, outcome) = openraft::impls::ProgressResponder::complete_only();
    let write = raft.write(data).with_leader(Leadership::new(term)).responder(responder);
    (write.await, outcome)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::sync::Arc;

    use leasehold_clock::{Clock, Reading};
    use leasehold_core::{Acquire, Renew, Settings};
    use leasehold_disk::{BootId, Identity};
    use leasehold_fake_disk::FakeDisk;
    use leasehold_sim_runtime::{SimRuntime, virtual_now};
    use leasehold_types::{Caller, Holder, LeaseTtl, RequestId, ResourceName, Source, WaitLimit};
    use openraft::errors::ClientWriteError;

    use super::*;
    use crate::config::execution::Execution;
    use crate::config::timing::Timing;
    use crate::config::{Limits, Member, NodeConfig, SnapshotPolicy};
    use crate::membership::Members;
    use crate::node::Node;
    use crate::node::start::Runtime;
    use crate::peer::transport::{Lane, PeerLink, Transport};

    /// The transport of a single-node cluster, which has no peers.
    #[derive(Debug)]
    struct NoTransport;

    impl Transport for NoTransport {
        fn link(&self, member: &Member, _: Lane, _: &crate::ClusterIdentity) -> Arc<dyn PeerLink> {
            unreachable!("{member:?}")
        }
    }

    /// A clock that shows the simulator's time.
    #[derive(Debug)]
    struct VirtualClock;

    impl Clock for VirtualClock {
        fn read(&self) -> Reading {
            let now = virtual_now();
            Reading { monotonic: now, raw: now, boot: now }
        }
    }

    async fn single_node(sync: Duration) -> Node {
        let Member { disk_id, name, client_address, peer_address } = Member::example(1);
        let config = NodeConfig {
            cluster_name: name.clone(),
            name,
            client_address,
            peer_address,
            timing: Timing::quick(),
            limits: Limits::default(),
            snapshots: SnapshotPolicy::default(),
            execution: Execution::Tasks { sync },
            settings: Settings::default(),
        };
        let disk = FakeDisk::new(1).mount();
        let identity = Identity::claim(&*disk, disk_id, BootId([1; 16])).expect("an empty disk");
        let node = Node::start(
            Runtime::of::<SimRuntime>(),
            config,
            identity,
            disk,
            Arc::new(VirtualClock),
            Arc::new(NoTransport),
        );
        let node = node.await;
        let node = node.expect("the node starts");
        node.init(vec![node.own().clone()]).await.expect("it is up");
        node.watch_status().wait_for(|status| status.serving).await.expect("it leads");
        node
    }

    #[test]
    fn commands_are_batched_while_a_batch_is_in_flight() {
        SimRuntime::with_seed(1).block_on(async {
            let node = single_node(Duration::from_millis(10)).await;
            let mut proposals = Vec::new();
            for _ in 0..40 {
                let renew = Renew {
                    tokens: Vec::new(),
                    requests: vec![RequestId::from_bytes([1; 16])],
                    caller: Caller::NODE,
                };
                proposals.push(node.propose(Source::NODE, Command::Renew(renew)).expect("room"));
                SimRuntime::sleep(Duration::from_micros(100)).await;
            }
            let mut batches = BTreeMap::new();
            for proposal in proposals {
                *batches.entry(proposal.await.expect("an outcome").at).or_insert(0) += 1;
            }
            // If every command had its own batch, the first few commands would reach the limit of
            // batches in flight. Most of the others would then wait for an fsync and share one
            // large batch.
            let waited = batches.values().last();
            assert!(waited.is_some_and(|waited| *waited <= 20), "{batches:?}");
            node.shutdown().await;
        });
    }

    #[test]
    fn a_burst_that_is_much_shorter_than_a_commit_is_proposed_before_its_first_outcome() {
        SimRuntime::with_seed(1).block_on(async {
            let node = single_node(Duration::from_millis(48)).await;
            let propose = || node.propose(Source::NODE, Command::Pulse).expect("room");
            propose().await.expect("an outcome");
            let mut proposals = Vec::new();
            for _ in 0..20 {
                proposals.push(propose());
                SimRuntime::sleep(Duration::from_millis(1)).await;
            }
            let mut stamps = BTreeSet::new();
            for proposal in proposals {
                stamps.insert(proposal.await.expect("an outcome").at);
            }
            // A fifth batch would have had to wait for the outcome of the first.
            assert_eq!(
                stamps.len(),
                Limits::default().configured.batches_in_flight_max,
                "{stamps:?}"
            );
            node.shutdown().await;
        });
    }

    #[test]
    fn delayed_renewals_need_no_more_entries_than_the_pulses_that_they_replace() {
        SimRuntime::with_seed(1).block_on(async {
            let node = single_node(Duration::from_millis(1)).await;
            let request = RequestId::from_bytes([1; 16]);
            let acquire = Command::Acquire(Acquire {
                resource: ResourceName::new("r").expect("a name"),
                holder: Holder::new("h").expect("a holder"),
                request,
                ttl: LeaseTtl::from_ms(30_000).expect("a ttl"),
                wait: WaitLimit::NONE,
                predecessor: None,
                terms: Default::default(),
                caller: Caller::NODE,
                principal: Default::default(),
                connection: Default::default(),
            });
            node.propose(Source::NODE, acquire).expect("room").await.expect("an outcome");
            node.watch_status().wait_for(|status| status.claims == 1).await.expect("it runs");
            let renew = Renew { tokens: Vec::new(), requests: vec![request], caller: Caller::NODE };
            let entries_for_100_renewals = async |delay| {
                let before = node.status().last_log_index.expect("an entry");
                for _ in 0..100 {
                    let renew = Command::Renew(renew.clone());
                    drop(node.propose_within(Source::NODE, renew, delay).expect("room"));
                    SimRuntime::sleep(Duration::from_millis(21)).await;
                }
                node.status().last_log_index.expect("an entry") - before
            };
            // 2.1 s have eight intervals between pulses.
            assert_eq!(entries_for_100_renewals(Duration::from_secs(1)).await, 8);
            assert_eq!(entries_for_100_renewals(Duration::from_millis(30)).await, 50);
            assert_eq!(entries_for_100_renewals(Duration::ZERO).await, 100);
            node.shutdown().await;
        });
    }

    #[test]
    fn an_entry_timestamped_in_another_term_is_refused() {
        SimRuntime::with_seed(1).block_on(async {
            let node = single_node(Duration::from_micros(150)).await;
            let consensus: &dyn std::any::Any = &*node.inner.consensus;
            let members: &Members<SimRuntime> = consensus.downcast_ref().expect("its runtime");
            let term = node.status().term;
            let (version, at) = (DataVersion::NEWEST, LeaseTime(1));
            let pulse = Batch {
                version,
                at,
                skip_to: None,
                advance_to: None,
                commands: vec![Command::Pulse],
            };
            for (under, is_taken) in [(term - 1, false), (term + 1, false), (term, true)] {
                let data = LogData::from_batch(&pulse);
                let (taken, outcome) = submit(&members.replica.raft, under, data).await;
                taken.expect("the node runs");
                match outcome.await.expect("the node answers") {
                    Ok(_) => assert!(is_taken, "stamped under {under}, taken under {term}"),
                    Err(ClientWriteError::ForwardToLeader(_)) => assert!(!is_taken),
                    Err(error) => panic!("{error}"),
                }
            }
            node.shutdown().await;
        });
    }
}
