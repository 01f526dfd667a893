//! What the store knows about tokens during one run of its database.
//!
//! A run is a time in which the database cannot have lost a high-water mark. A token is safe if its
//! lease was live at some moment of the run. Every token that can fence it off was then issued
//! during the run, so its mark is not lost. No knowledge carries over to the next run.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use leasehold_access::{Grant, ProofKey};
use leasehold_api::pb::admin::v1::{TokenQuestion, TokenState};
use leasehold_net::Runtime;
use leasehold_types::{Caller, FencingToken, GrantProof, ResourceName};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, oneshot};

use super::cluster::Cluster;
use super::{BATCH_MAX, POLL_INTERVAL, Testimony};

/// The number of answers in each of the two generations that a run remembers.
const ANSWERS_MAX: usize = 32_768;

/// A token in a request, with all that decides whether it is real.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Presented<'a> {
    pub(crate) resource: &'a ResourceName,
    pub(crate) token: FencingToken,
    pub(crate) proof: Option<GrantProof>,
    pub(crate) caller: Caller,
    pub(crate) is_write: bool,
}

/// A name, a token, and the number of the principal that has presented it.
type Question = (ResourceName, FencingToken, u64);
type Reply = oneshot::Sender<Result<TokenState, String>>;

impl Presented<'_> {
    fn question(&self) -> Question {
        let principal = if self.caller.is_principal() { self.caller.number() } else { 0 };
        (self.resource.clone(), self.token, principal)
    }
}

#[derive(Debug)]
pub(super) struct Run {
    /// [`Metadata::run`](crate::rules::Metadata::run), as it was before any other field was read.
    pub(super) id: u64,
    pub(super) cluster: Cluster,
    /// The cluster's next token when the run began.
    pub(super) first_token: u64,
    pub(super) key: RwLock<ProofKey>,
    /// The smaller tokens that were live after that, in order. Unset until all are listed.
    listed: OnceLock<Vec<u64>>,
    /// The answers about tokens that were held: the newer ones, and the older ones.
    answers: Mutex<[HashMap<Question, TokenState>; 2]>,
    questions: mpsc::Sender<(Question, Reply)>,
}

impl Run {
    /// Begins a run. Its tasks end when it is dropped.
    pub(super) fn begin(
        (id, cluster): (u64, Cluster),
        (first_token, key): (u64, ProofKey),
        runtime: &Arc<dyn Runtime>,
    ) -> Arc<Self> {
        let (questions, queue) = mpsc::channel(BATCH_MAX);
        let (key, listed, answers) = (key.into(), OnceLock::new(), Mutex::default());
        let run = Arc::new(Self { id, cluster, first_token, key, listed, answers, questions });
        runtime.spawn(Box::pin(list_live_tokens(Arc::downgrade(&run), runtime.clone())));
        runtime.spawn(Box::pin(ask_in_batches(Arc::downgrade(&run), queue)));
        run
    }

    /// The testimony about a token, if it needs no question to the cluster.
    pub(super) fn recall(&self, presented: &Presented<'_>) -> Option<Testimony> {
        let token = presented.token.get();
        let is_listed = |listed: &Vec<u64>| listed.binary_search(&token).is_ok();
        if (token >= self.first_token || self.listed.get().is_some_and(is_listed))
            && self.has_proof(presented)
        {
            return Some(Testimony::Real { run: self.id });
        }
        let question = presented.question();
        let state = self.answers.lock().iter().find_map(|it| it.get(&question).copied())?;
        Some(self.judge(presented, state))
    }

    pub(super) async fn ask(&self, presented: &Presented<'_>) -> Testimony {
        let (reply, answer) = oneshot::channel();
        let asked = async {
            self.questions.send((presented.question(), reply)).await.ok()?;
            answer.await.ok()
        };
        match asked.await.unwrap_or_else(|| Err("the cluster has left out an answer".into())) {
            Ok(state) => self.judge(presented, state),
            Err(why) => Testimony::Unavailable { why },
        }
    }

    fn judge(&self, presented: &Presented<'_>, state: TokenState) -> Testimony {
        match state {
            TokenState::Own => Testimony::Real { run: self.id },
            TokenState::Foreign if self.has_proof(presented) => Testimony::Real { run: self.id },
            TokenState::Shared if !presented.is_write => Testimony::Real { run: self.id },
            TokenState::Foreign | TokenState::Shared => Testimony::NotAllowed,
            TokenState::NotHeld | TokenState::Unspecified => Testimony::NotHeld,
        }
    }

    /// Whether the request has the proof of a lease that allows it.
    fn has_proof(&self, presented: &Presented<'_>) -> bool {
        let Some(proof) = &presented.proof else { return false };
        let (resource, token) = (presented.resource.as_str(), presented.token.get());
        let key = self.key.read();
        let proves = |is_shared| key.confirm(&Grant { resource, token, is_shared }, proof);
        proves(false) || !presented.is_write && proves(true)
    }

    fn remember(&self, question: Question, state: TokenState) {
        let [newer, older] = &mut *self.answers.lock();
        if newer.len() == ANSWERS_MAX {
            *older = std::mem::take(newer);
        }
        newer.insert(question, state);
    }
}

/// Lists the tokens that were live when the run began, so that their holders can write during an
/// outage of the cluster.
async fn list_live_tokens(run: Weak<Run>, runtime: Arc<dyn Runtime>) {
    while let Some(run) = run.upgrade() {
        let mut tokens = Vec::new();
        match run.cluster.list_tokens(|it| tokens.extend(it.tokens)).await {
            Ok(()) => {
                tokens.sort_unstable();
                run.listed.get_or_init(|| tokens);
                return;
            }
            Err(error) => tracing::debug!(%error, "cannot list the live tokens yet"),
        }
        drop(run);
        runtime.sleep(POLL_INTERVAL).await;
    }
}

/// Sends the waiting questions in one call, while new ones accumulate for the next.
async fn ask_in_batches(run: Weak<Run>, mut queue: mpsc::Receiver<(Question, Reply)>) {
    let mut batch = Vec::new();
    while queue.recv_many(&mut batch, BATCH_MAX).await > 0
        && let Some(run) = run.upgrade()
    {
        batch.retain(|(_, reply)| !reply.is_closed());
        if batch.is_empty() {
            continue;
        }
        let questions = batch.iter().map(|((name, token, caller), _)| TokenQuestion {
            fenced_as: name.to_string(),
            token: token.get(),
            caller: *caller,
        });
        let answers = match run.cluster.confirm(questions.collect()).await {
            Ok(states) => states.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error.to_string()); batch.len()],
        };
        for ((question, reply), answer) in batch.drain(..).zip(answers) {
            if let Ok(held @ (TokenState::Own | TokenState::Foreign | TokenState::Shared)) = answer
            {
                run.remember(question, held);
            }
            let _gave_up = reply.send(answer);
        }
    }
}
