//! The task that polls the cluster: it begins runs, compares the counters, and advances them.

use std::sync::Arc;

use leasehold_access::ProofKey;
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_fence::Floor;
use leasehold_types::{ClusterId, Source, StoreRefusal, with_causes};
use tokio::sync::{mpsc, oneshot};
use tracing::{debug, error, info, warn};

use super::cluster::Cluster;
use super::run::Run;
use super::{BATCH_MAX, POLL_INTERVAL, Witness, predecessors};
use crate::rules::{Comparison, Counter, CounterChange, Metadata, Published, Request};

/// Why a poll has ended early.
#[derive(Debug, thiserror::Error)]
enum PollError {
    #[error("it needs its database for that")]
    Database(#[from] Problem),
    #[error(transparent)]
    Cluster(#[from] leasehold_client::Error),
    #[error("the cluster has not accepted the counter of the database in time")]
    Unpublished,
}

pub(super) struct Poller {
    witness: Arc<Witness>,
    /// The client for the cluster that the store was last bound to, and that cluster's lease
    /// time at the last poll.
    cluster: Option<(Cluster, u64)>,
    /// The run and the counter that the cluster has last agreed with.
    agreed: Option<(u64, Counter)>,
    /// The requests that wait for this poll. Dropping a sender wakes its request.
    waiting: Vec<oneshot::Sender<()>>,
}

impl Poller {
    pub(super) const fn new(witness: Arc<Witness>) -> Self {
        Self { witness, cluster: None, agreed: None, waiting: Vec::new() }
    }

    /// Polls at intervals, and whenever a request waits for it. Cancel safe.
    pub(super) async fn run(&mut self, requests: &mut mpsc::Receiver<oneshot::Sender<()>>) {
        let witness = self.witness.clone();
        loop {
            let next = witness.runtime().now() + POLL_INTERVAL;
            let poll_and_wait = async {
                self.poll_and_report().await;
                let requested = requests.recv_many(&mut self.waiting, BATCH_MAX);
                witness.runtime().timeout_at(next, requested).await
            };
            // A call to a lost cluster must not delay the first poll of its successor.
            tokio::select! {
                biased;
                () = witness.rebound.notified() => witness.state.lock().run = None,
                _ = poll_and_wait => {}
            }
        }
    }

    /// Covers the last changes with a step, before the store stops.
    pub(super) async fn finish(&mut self) {
        let activity = self.witness.store.engine.activity();
        if activity.take_changed() {
            activity.set_changed();
            self.poll_and_report().await;
        }
    }

    async fn poll_and_report(&mut self) {
        let error = match self.poll().await {
            // Another store on this database has changed the counter or the binding first.
            Err(PollError::Database(Problem::Store(refusal))) => {
                debug!(%refusal, "the counter of the database was not changed");
                return self.waiting.clear();
            }
            result => result.err().map(|error| with_causes(&error)),
        };
        match (std::mem::replace(&mut self.witness.state.lock().error, error.clone()), error) {
            (None, Some(why)) => warn!(why, "the store cannot ask its cluster"),
            (Some(_), None) => info!("the store can ask its cluster again"),
            _ => {}
        }
        self.waiting.clear();
    }

    async fn poll(&mut self) -> Result<(), PollError> {
        let mut database = self.witness.store.engine.observe().await?;
        let Some(cluster_id) = database.cluster_id.clone() else {
            self.witness.state.lock().run = None;
            return Ok(());
        };
        // This step needs no answer, so it is also taken when an outage of the cluster begins.
        let mut is_durable = self.agreed == Some((database.run, database.counter))
            && self.step_if_changed(&cluster_id, &mut database).await?;
        let (cluster, answer) = self.ask(&cluster_id, database.counter.id).await?;
        let published = answer.counter.map(|it| Published {
            count: it.count,
            value: it.value,
            floor: Floor::new(it.floor),
            is_retired: it.is_retired,
        });
        let comparison = database.counter.compare(database.floor, published);
        match comparison {
            Comparison::Level | Comparison::Unpublished => {}
            Comparison::ClusterWentBack => self.witness.record_cluster_went_back(),
            Comparison::AcceptedLoss { count } => {
                let to = Counter { count, value: self.witness.random(), ..database.counter };
                self.change(&cluster_id, database.counter, Some(to), true).await?;
                warn!("the database went back, and its floor was raised since: the store goes on");
                (database.counter, is_durable) = (to, true);
            }
            Comparison::OldCopy | Comparison::Retired => {
                self.change(&cluster_id, database.counter, None, false).await?;
                self.witness.state.lock().run = None;
                let cause = match comparison {
                    Comparison::Retired => "another database has replaced this one",
                    _ => "the database is an old copy, or a clone of one that is in use",
                };
                error!("{cause}: {}", StoreRefusal::Unbound);
                return Ok(());
            }
        }
        self.continue_or_begin_run(database.run, &cluster, &answer)?;
        let id = database.counter.id;
        let was_published =
            database.counter.count > 0 || self.agreed.is_some_and(|it| it.1.id == id);
        if published.is_none() && was_published {
            // Before the counter is published again, so that a crash repeats this.
            predecessors::retire(&self.witness, &cluster, id).await?;
        }
        if comparison == Comparison::Level {
            self.agreed = Some((database.run, database.counter));
            is_durable = self.step_if_changed(&cluster_id, &mut database).await?;
        } else if !is_durable {
            // PostgreSQL can show a step that its standby lacks. A new commit waits for the standby.
            self.change(&cluster_id, database.counter, Some(database.counter), false).await?;
        }
        let is_published = comparison == Comparison::Level
            && !is_durable
            && published.is_some_and(|it| it.floor == database.floor);
        if is_published { Ok(()) } else { self.publish(&cluster, answer.counter, &database).await }
    }

    async fn ask(
        &mut self,
        id: &ClusterId,
        counter_id: u64,
    ) -> Result<(Cluster, pb::PollResponse), leasehold_client::Error> {
        let (cluster, lease_time) = match self.cluster.as_mut().filter(|it| it.0.id == *id) {
            Some(known) => known,
            None => self.cluster.insert((Cluster::new(&self.witness.config, id.clone())?, 0)),
        };
        let sent = self.witness.runtime().now();
        let answer = cluster.poll(counter_id).await?;
        self.witness.record_contact(sent);
        let agreed = self.agreed.map(|it| it.1).filter(|it| it.id == counter_id);
        if std::mem::replace(lease_time, answer.lease_time) > answer.lease_time
            || agreed.is_some_and(|agreed| answer.counter.is_none_or(|it| it.count < agreed.count))
        {
            self.witness.record_cluster_went_back();
        }
        Ok((cluster.clone(), answer))
    }

    fn continue_or_begin_run(
        &mut self,
        id: u64,
        cluster: &Cluster,
        answer: &pb::PollResponse,
    ) -> Result<(), leasehold_client::Error> {
        let key = ProofKey::from_bytes(&answer.proof_key)?;
        match &mut self.witness.state.lock().run {
            Some(run) if run.id == id && run.cluster.id == cluster.id => *run.key.write() = key,
            run => {
                let runtime = self.witness.runtime();
                *run = Some(Run::begin((id, cluster.clone()), (answer.next_token, key), runtime));
            }
        }
        self.waiting.clear();
        Ok(())
    }

    /// Commits the next step, if anything was changed since the last one. Returns whether it did.
    async fn step_if_changed(
        &self,
        id: &ClusterId,
        database: &mut Metadata,
    ) -> Result<bool, Problem> {
        let activity = self.witness.store.engine.activity();
        if !activity.take_changed() {
            return Ok(false);
        }
        let from = database.counter;
        let to = Counter { count: from.count + 1, value: self.witness.random(), ..from };
        self.change(id, from, Some(to), false).await.inspect_err(|_| activity.set_changed())?;
        database.counter = to;
        Ok(true)
    }

    async fn change(
        &self,
        id: &ClusterId,
        from: Counter,
        to: Option<Counter>,
        skips_revisions: bool,
    ) -> Result<(), Problem> {
        let change = CounterChange { cluster_id: id.clone(), from, to, skips_revisions };
        self.witness.store.engine.apply(Source::NODE, Request::Counter(change)).await.map(drop)
    }

    /// If the swap is not done, another store was faster, and the next poll compares again.
    async fn publish(
        &mut self,
        cluster: &Cluster,
        from: Option<pb::StoreCounter>,
        database: &Metadata,
    ) -> Result<(), PollError> {
        let Counter { id: counter_id, count, value } = database.counter;
        let to = pb::StoreCounter { count, value, floor: database.floor.get(), is_retired: false };
        let swap = cluster.swap_counter(pb::SwapCounterRequest { counter_id, from, to: Some(to) });
        let done = self.witness.runtime().timeout(self.witness.patience(), swap).await;
        if done.ok_or(PollError::Unpublished)?? {
            self.agreed = Some((database.run, database.counter));
        }
        Ok(())
    }
}
