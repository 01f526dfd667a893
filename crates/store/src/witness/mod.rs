//! The store's client of its cluster. The cluster is an independent witness for the tokens that
//! clients present, and for the store's own disk.
//!
//! The witness only adds refusals to those of floors and marks. So the store still refuses old
//! tokens if the cluster is wrong. `docs/protocol.md` has the argument.
//!
//! * `run` decides whether a token is real, and asks the cluster if it must.
//! * `poller` begins runs, and notices a database or a cluster that went back.
//! * `predecessors` retires replaced databases again, if the cluster has forgotten that.
//! * `refusals` has live leases revoked that the store refuses for good.
//! * `pruner` deletes the marks that no live lease needs.

mod cluster;
mod poller;
mod predecessors;
mod pruner;
mod refusals;
mod run;

pub(crate) use run::Presented;

use std::sync::Arc;
use std::time::Duration;

use leasehold_api::Problem;
use leasehold_client::ClientConfig;
use leasehold_net::Runtime;
use leasehold_types::{AccessRefusal, Fault, ResourceName, StoreRefusal};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::rules::Confirmation;
use crate::store::Store;
use poller::Poller;
use refusals::Refusals;
use run::Run;

/// How often the store polls its cluster. A step of the counter follows a change within a second.
const POLL_INTERVAL: Duration = Duration::from_millis(800);
/// How long a request waits for a cluster that was fast at the last poll.
const PATIENCE_MIN: Duration = Duration::from_secs(2);
/// How long a stopping store, or a diagnosis, waits for a poll.
const LAST_POLL_MAX: Duration = Duration::from_secs(1);
/// How long the store reports that its cluster went back.
const WENT_BACK_SHOWN: Duration = Duration::from_secs(24 * 3_600);
/// The number of tokens in one call to the cluster.
const BATCH_MAX: usize = 1_000;

/// What the cluster says about a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Testimony {
    /// The token's lease was live during this run of the database, and allows the request.
    Real {
        run: u64,
    },
    /// The lease has ended, is for another name, or was never granted.
    NotHeld,
    /// The lease is of another principal, or is shared and the request is a write.
    NotAllowed,
    Unavailable {
        why: String,
    },
}

impl Testimony {
    pub(crate) const fn confirmation(&self) -> Confirmation {
        match self {
            Self::Real { run } => Confirmation::InRun(*run),
            _ => Confirmation::Missing,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Witness {
    store: Store,
    config: ClientConfig,
    state: Mutex<State>,
    /// Requests a poll. The poller drops the sender when the poll has its result.
    polls: mpsc::Sender<oneshot::Sender<()>>,
    /// Notified when an operator has bound the store.
    rebound: Notify,
    refusals: Refusals,
}

#[derive(Debug, Default)]
struct State {
    /// `None` while the store is unbound, and until the cluster has answered.
    run: Option<Arc<Run>>,
    /// When the cluster has last answered a poll, and how long it took.
    contact: Option<(Instant, Duration)>,
    /// Why the last poll has failed.
    error: Option<String>,
    cluster_went_back: Option<Instant>,
}

impl Witness {
    /// Creates the witness, and its task. The task ends after `stop`, when it has tried to cover
    /// the last changes with a step of the counter.
    pub(crate) fn new(
        store: Store,
        config: ClientConfig,
        stop: CancellationToken,
    ) -> (Arc<Self>, impl Future<Output = ()> + Send + 'static) {
        let (polls, mut requests) = mpsc::channel(BATCH_MAX);
        let (state, rebound, refusals) = Default::default();
        let witness = Arc::new(Self { store, config, state, polls, rebound, refusals });
        let (own, mut poller) = (witness.clone(), Poller::new(witness.clone()));
        let task = async move {
            tokio::select! {
                biased;
                () = stop.cancelled() => {}
                () = poller.run(&mut requests) => {}
                () = refusals::run(&own) => {}
                () = pruner::run(&own) => {}
            }
            if own.runtime().timeout(LAST_POLL_MAX, poller.finish()).await.is_none() {
                tracing::warn!("the cluster has not heard of the store's last changes");
            }
        };
        (witness, task)
    }

    /// The testimony about a token. The store usually has it without asking the cluster.
    pub(crate) async fn testify(&self, presented: &Presented<'_>) -> Testimony {
        let run = self.state.lock().run.clone();
        if let Some(known) = run.and_then(|run| run.recall(presented)) {
            return known;
        }
        let asked = async {
            let run = self.run().await?;
            Ok(match run.recall(presented) {
                Some(known) => known,
                None => run.ask(presented).await,
            })
        };
        let asked = self.runtime().timeout(self.patience(), Box::pin(asked)).await;
        let asked = asked.unwrap_or_else(|| Err(self.last_error()));
        asked.unwrap_or_else(|why| Testimony::Unavailable { why })
    }

    /// Turns the engine's refusal of a fenced request into the one for its client. If the engine
    /// has refused it only for want of a confirmation, the testimony has the reason.
    pub(crate) fn explain(
        &self,
        resource: &ResourceName,
        testimony: Testimony,
        problem: Problem,
    ) -> Problem {
        self.refusals.add(resource, &problem);
        if let Problem::Store(StoreRefusal::TooManyResources { .. }) = problem {
            self.store.engine.activity().request_prune();
        }
        let Some(token) = Confirmation::token_without(&problem) else { return problem };
        match testimony {
            Testimony::NotHeld => problem,
            Testimony::NotAllowed => AccessRefusal::BadProof { token }.into(),
            Testimony::Unavailable { why } => Fault::ClusterUnavailable { why }.into(),
            Testimony::Real { run } => {
                self.state.lock().run.take_if(|current| current.id == run);
                database_changed().into()
            }
        }
    }

    /// Ends the run, because an operator has bound the store.
    pub(crate) fn on_rebound(&self) {
        self.state.lock().run = None;
        self.rebound.notify_one();
    }

    /// Why a bound store is not in contact with its cluster. Empty if it is.
    pub(crate) async fn cluster_error(&self) -> String {
        if !self.is_in_contact() {
            // The cluster may have just come back.
            self.runtime().timeout(LAST_POLL_MAX, self.poll()).await;
        }
        if self.is_in_contact() { String::new() } else { self.last_error() }
    }

    pub(crate) fn has_cluster_gone_back(&self) -> bool {
        let noticed = self.state.lock().cluster_went_back;
        noticed.is_some_and(|at| self.runtime().now() < at + WENT_BACK_SHOWN)
    }

    pub(crate) fn random(&self) -> u64 {
        u128::from_le_bytes(self.config.random.draw()) as u64
    }

    /// The current run. Without one, waits for a poll.
    async fn run(&self) -> Result<Arc<Run>, String> {
        if self.state.lock().run.is_none() {
            self.poll().await;
        }
        let run = self.state.lock().run.clone();
        run.ok_or_else(|| self.last_error())
    }

    /// Waits for the result of a poll that begins after this call.
    async fn poll(&self) {
        let (request, done) = oneshot::channel();
        if self.polls.send(request).await.is_ok() {
            let _dropped_by_the_poller = done.await;
        }
    }

    /// How long to wait for the cluster. A question can wait for an earlier batch, and for a poll.
    fn patience(&self) -> Duration {
        let took = self.state.lock().contact.map_or(Duration::ZERO, |(_, took)| took);
        (PATIENCE_MIN + 3 * took).min(self.config.request_timeout)
    }

    fn is_in_contact(&self) -> bool {
        let longest = POLL_INTERVAL + 2 * self.patience();
        let contact = self.state.lock().contact;
        contact.is_some_and(|(at, _)| self.runtime().now() < at + longest)
    }

    fn last_error(&self) -> String {
        let silent =
            || format!("no answer from its database, or from {}", self.config.endpoints.join(", "));
        self.state.lock().error.clone().unwrap_or_else(silent)
    }

    fn record_contact(&self, sent: Instant) {
        let now = self.runtime().now();
        self.state.lock().contact = Some((now, now - sent));
    }

    fn record_cluster_went_back(&self) {
        tracing::warn!("the cluster went back to an older state, and has forgotten leases");
        self.state.lock().cluster_went_back = Some(self.runtime().now());
    }

    fn runtime(&self) -> &Arc<dyn Runtime> {
        &self.config.runtime
    }
}

/// The fault for a token that was confirmed in an earlier run of the database.
pub(crate) fn database_changed() -> Fault {
    Fault::DatabaseUnavailable { why: "it has restarted or failed over; retry".into() }
}
