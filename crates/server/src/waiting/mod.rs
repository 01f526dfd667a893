//! Renews the claims of waiting unary Acquire calls while these calls are open.
//!
//! One task owns the [`schedule::Schedule`] and renews the claims of all calls together, in batched
//! `Renew` commands. The response to a renewal also compensates for a lost event: if the claim is
//! already held or gone, the call returns with that result.
//!
//! When the connection of a call breaks, this task stops renewing the claim, and
//! [`disconnects`](crate::disconnects) takes over.

#[cfg(test)]
mod model;
mod schedule;

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use leasehold_core::{Answer, Command, Outcome};
use leasehold_raft::Node;
use leasehold_types::{
    Caller, ClaimAnswer, ClaimState, Fault, LeaseTime, Refusal, Renew, RequestId, Revision, Source,
};
use tokio::sync::{mpsc, oneshot};

use schedule::Schedule;

/// Maximum number of claims that are renewed together, with one command for each caller. This is
/// about one batch on the leader.
const CLAIMS_PER_RENEWAL: usize = 4_000;
/// Maximum number of renewal commands in flight. The leader proposes only a few batches at a time,
/// so more commands would only wait in its queue.
const RENEWALS_MAX: usize = 8;
const ARRIVALS_MAX: usize = 1_024;

/// A renewal result that completes a waiting call.
#[derive(Clone, Debug)]
pub(crate) enum WaitOutcome {
    /// The claim is held. The grant event was lost or is late.
    Held {
        claim: ClaimAnswer,
        /// The lease time at which the claim expires.
        deadline: LeaseTime,
        /// The revision just after the renewal.
        revision: Revision,
    },
    /// The claim is marked as disconnected. The event of the mark was lost or is late.
    Disconnected,
    /// The claim does not exist any more.
    Gone(Refusal),
    /// The claim could not be renewed for so long that the client should try another node.
    Unreachable(Fault),
}

#[derive(Debug)]
struct Arrival {
    caller: Caller,
    claim: ClaimAnswer,
    verdict: oneshot::Sender<WaitOutcome>,
}

/// A handle to the task that renews waiting claims. Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct WaitingRoom {
    arrivals: mpsc::Sender<Arrival>,
}

impl WaitingRoom {
    /// Creates the handle and the task, which the caller must run ([`Task::run`]). A call fails
    /// when its claim could not be renewed for its ttl or for `timeout`, whichever is longer.
    pub(crate) fn new(node: Node, timeout: Duration) -> (Self, Task) {
        let (arrivals, inbox) = mpsc::channel(ARRIVALS_MAX);
        let schedule = Schedule::new(timeout);
        let task = Task { node, schedule, inbox, under_way: FuturesUnordered::new() };
        (Self { arrivals }, task)
    }

    /// Renews a waiting claim until there is a verdict or the receiver is dropped. The channel
    /// closes without a verdict only when the node stops.
    pub(crate) async fn keep_alive(
        &self,
        caller: Caller,
        claim: ClaimAnswer,
    ) -> oneshot::Receiver<WaitOutcome> {
        let (verdict, receiver) = oneshot::channel();
        // A failure drops the sender, which closes the returned channel.
        let _ = self.arrivals.send(Arrival { caller, claim, verdict }).await;
        receiver
    }
}

type RenewalResult = (Vec<RequestId>, Result<Outcome, Fault>);

pub(crate) struct Task {
    node: Node,
    schedule: Schedule<oneshot::Sender<WaitOutcome>>,
    inbox: mpsc::Receiver<Arrival>,
    under_way: FuturesUnordered<BoxFuture<'static, RenewalResult>>,
}

impl Task {
    /// Runs until every [`WaitingRoom`] is dropped.
    pub(crate) async fn run(mut self) {
        loop {
            let due = self.schedule.next_due().filter(|_| self.under_way.len() < RENEWALS_MAX);
            tokio::select! {
                biased;
                Some((claims, outcome)) = self.under_way.next() => {
                    self.on_renewal_result(claims, outcome);
                }
                () = self.node.runtime().sleep_until_some(due) => self.renew_due_claims(),
                arrival = self.inbox.recv() => match arrival {
                    Some(arrival) => self.on_arrival(arrival),
                    None => return,
                },
            }
        }
    }

    fn on_arrival(&mut self, Arrival { caller, claim, verdict }: Arrival) {
        let valid_for = Duration::from_millis(claim.valid_for_ms);
        let now = self.node.runtime().now();
        self.schedule.add(now, caller, claim.request, claim.ttl, valid_for, verdict);
    }

    fn renew_due_claims(&mut self) {
        let now = self.node.runtime().now();
        let due = self.schedule.take_due(now, CLAIMS_PER_RENEWAL, |waiter| !waiter.is_closed());
        for (caller, claims) in due {
            let renew =
                Renew { tokens: Vec::new(), requests: claims.clone(), caller: Caller::NODE };
            let source = Source { caller, ..Source::NODE };
            match self.node.propose(source, Command::Renew(renew)) {
                Ok(proposal) => {
                    self.under_way.push(Box::pin(async move { (claims, proposal.await) }));
                }
                Err(fault) => self.on_failure(claims, &fault),
            }
        }
    }

    fn on_renewal_result(&mut self, claims: Vec<RequestId>, outcome: Result<Outcome, Fault>) {
        let (revision, at, items) = match outcome {
            Ok(Outcome { revision, at, answer: Answer::Renewed(items), .. }) => {
                (revision, at, items)
            }
            Ok(other) => {
                let why = format!("unexpected result of a renewal: {:?}", other.answer);
                return self.on_failure(claims, &Fault::OutcomeUnknown { why });
            }
            Err(fault) => return self.on_failure(claims, &fault),
        };
        for (request, item) in claims.into_iter().zip(items) {
            let verdict = match item {
                Ok(ClaimAnswer { is_disconnected: true, .. }) => WaitOutcome::Disconnected,
                Ok(ClaimAnswer { state: ClaimState::Waiting { .. }, .. }) => {
                    self.schedule.on_renewed(self.node.runtime().now(), request);
                    continue;
                }
                Ok(claim) => {
                    WaitOutcome::Held { deadline: at.plus_ms(claim.valid_for_ms), claim, revision }
                }
                Err(refusal) => WaitOutcome::Gone(refusal),
            };
            send_to_all(self.schedule.remove(request), &verdict);
        }
    }

    fn on_failure(&mut self, claims: Vec<RequestId>, fault: &Fault) {
        let now = self.node.runtime().now();
        for request in claims {
            let given_up = self.schedule.on_renewal_failed(now, request);
            send_to_all(given_up, &WaitOutcome::Unreachable(fault.clone()));
        }
    }
}

fn send_to_all(waiters: Vec<oneshot::Sender<WaitOutcome>>, verdict: &WaitOutcome) {
    for waiter in waiters {
        // Fails only if the call has ended meanwhile.
        let _ = waiter.send(verdict.clone());
    }
}

#[cfg(test)]
mod tests {

    use super::*;
    use crate::config::Config;
    use crate::machine::Machine;
    use leasehold_types::{
        Acquire, Caller, FencingToken, Holder, LeaseTtl, ResourceName, WaitLimit,
    };

    /// A cluster with one node. It does not open a port, because the test calls it directly.
    async fn node(directory: &std::path::Path) -> Node {
        let text = format!(
            r#"
            cluster_name = "test"
            name = "alone"
            data_dir = {directory:?}
            client_listen = "127.0.0.1:1"
            peer_listen = "127.0.0.1:2"
            timing = {{ election_min = "5s", election_max = "6s" }}
            cluster = {{ ttl_min = "400ms" }}
            "#
        );
        let mut config = Config::parse(&text).expect("a valid config");
        config.cluster.stamp_interval_ms = 50;
        let machine = Machine::open(&config).expect("a disk");
        let node =
            crate::start::start_node(&config, machine, tokio::sync::broadcast::Sender::new(1))
                .expect("a disk")
                .0
                .await
                .expect("started");
        node.init(vec![node.own().clone()]).await.expect("an empty disk");
        node
    }

    async fn within<T>(future: impl Future<Output = T>) -> T {
        tokio::time::timeout(Duration::from_secs(20), future).await.expect("in time")
    }

    /// Creates a claim that outlasts the test. The result reports a ttl of only 400 ms, so that the
    /// claim is renewed soon.
    async fn claim(node: &Node, request: u8) -> ClaimAnswer {
        let soon = LeaseTtl::from_ms(400).expect("a ttl");
        let acquire = Command::Acquire(Acquire {
            resource: ResourceName::new("r").expect("a name"),
            holder: Holder::new("h").expect("a holder"),
            request: RequestId::from_bytes([request; 16]),
            ttl: LeaseTtl::from_ms(60_000).expect("a ttl"),
            wait: WaitLimit::from_ms(60_000).expect("a wait"),
            caller: Caller::NODE,
            predecessor: None,
            terms: Default::default(),
            principal: Default::default(),
            connection: Default::default(),
        });
        let outcome =
            within(node.propose(Source::NODE, acquire).expect("room")).await.expect("an outcome");
        let Answer::Claim(claim) = outcome.answer else { panic!("{outcome:?}") };
        ClaimAnswer { ttl: soon, valid_for_ms: soon.as_ms(), ..claim }
    }

    fn token(claim: &ClaimAnswer) -> Option<FencingToken> {
        match claim.state {
            ClaimState::Held { token } => Some(token),
            ClaimState::Waiting { .. } => None,
        }
    }

    #[tokio::test]
    async fn a_renewal_detects_a_missed_grant_or_end_event() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node(directory.path()).await;
        let (room, task) = WaitingRoom::new(node.clone(), Duration::from_secs(5));
        tokio::spawn(task.run());
        let first = claim(&node, 1).await;
        let held = token(&first).expect("held");
        let waiting = claim(&node, 2).await;
        assert_eq!(token(&waiting), None);

        // The second claim is granted, but the test receives no event of the grant.
        let cancel = |request| Command::Cancel {
            request,
            caller: Caller::NODE,
            work_stopped: false,
            connection: Default::default(),
            is_abandoned: false,
        };
        let cancelled = node.propose(Source::NODE, cancel(first.request)).expect("room");
        within(cancelled).await.expect("cancelled");
        let verdict =
            within(room.keep_alive(Caller::NODE, waiting.clone()).await).await.expect("a verdict");
        let WaitOutcome::Held { claim, deadline, .. } = verdict else { panic!("{verdict:?}") };
        assert!(token(&claim) > Some(held) && deadline >= LeaseTime(60_000));
        let now = node.query(leasehold_core::LeaseState::now).await.expect("the node runs");
        assert!(deadline <= now.plus_ms(60_000), "{deadline:?} is more than a ttl after {now:?}");

        let cancelled = node.propose(Source::NODE, cancel(waiting.request)).expect("room");
        within(cancelled).await.expect("cancelled");
        let verdict =
            within(room.keep_alive(Caller::NODE, waiting).await).await.expect("a verdict");
        assert!(matches!(verdict, WaitOutcome::Gone(Refusal::Ended { .. })), "{verdict:?}");
        node.shutdown().await;
    }

    #[tokio::test]
    async fn claims_of_several_callers_that_are_due_together_each_get_their_own_verdict() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node(directory.path()).await;
        let (_room, mut task) = WaitingRoom::new(node.clone(), Duration::from_secs(60));
        let held = claim(&node, 1).await;
        // Only the first of these claims exists.
        let verdicts = [(1, 7), (2, 7), (3, 8)].map(|(number, caller)| {
            let request = RequestId::from_bytes([number; 16]);
            let claim = ClaimAnswer { request, valid_for_ms: 0, ..held.clone() };
            let (verdict, receiver) = oneshot::channel();
            task.on_arrival(Arrival { caller: Caller::principal(caller), claim, verdict });
            receiver
        });
        tokio::spawn(task.run());
        let verdicts = within(futures_util::future::try_join_all(verdicts)).await.expect("sent");
        assert!(
            matches!(
                verdicts[..],
                [WaitOutcome::Held { .. }, WaitOutcome::Gone(_), WaitOutcome::Gone(_)]
            ),
            "{verdicts:?}"
        );
        node.shutdown().await;
    }

    #[tokio::test]
    async fn a_renewal_by_the_node_neither_prevents_nor_clears_the_mark_of_a_disconnect() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node(directory.path()).await;
        let (_room, mut task) = WaitingRoom::new(node.clone(), Duration::from_secs(60));
        claim(&node, 1).await;
        let claim = ClaimAnswer { valid_for_ms: 0, ..claim(&node, 2).await };
        let revision = node.query(|state| state.revision()).await.expect("the node runs");
        let disconnect = Command::Disconnect { request: claim.request, last_request: revision };
        let (verdict, _receiver) = oneshot::channel();
        task.on_arrival(Arrival { caller: Caller::principal(7), claim: claim.clone(), verdict });
        within(node.runtime().sleep_until_some(task.schedule.next_due())).await;
        task.renew_due_claims();
        within(task.under_way.next()).await.expect("a renewal").1.expect("an outcome");

        let outcome = within(node.propose(Source::NODE, disconnect).expect("room")).await;
        assert_eq!(outcome.expect("an outcome").answer, Answer::Disconnected { done: true });
        let (room, task) = WaitingRoom::new(node.clone(), Duration::from_secs(60));
        tokio::spawn(task.run());
        let verdict = within(room.keep_alive(Caller::principal(7), claim).await).await;
        assert!(matches!(verdict, Ok(WaitOutcome::Disconnected)), "{verdict:?}");
        node.shutdown().await;
    }

    #[tokio::test]
    async fn a_claim_is_not_renewed_after_its_call_has_ended() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node(directory.path()).await;
        let (_room, mut task) = WaitingRoom::new(node.clone(), Duration::from_secs(60));
        let claim = ClaimAnswer { valid_for_ms: 0, ..claim(&node, 1).await };
        let verdict = oneshot::channel().0;
        task.on_arrival(Arrival { caller: Caller::NODE, claim, verdict });
        task.renew_due_claims();
        assert!(task.under_way.is_empty() && task.schedule.next_due().is_none());
        node.shutdown().await;
    }

    #[tokio::test]
    async fn a_claim_that_cannot_be_renewed_is_reported_as_unreachable() {
        let directory = tempfile::tempdir().expect("a directory");
        let node = node(directory.path()).await;
        let (room, task) = WaitingRoom::new(node.clone(), Duration::from_millis(500));
        tokio::spawn(task.run());
        claim(&node, 1).await;
        let waiting = claim(&node, 2).await;
        node.shutdown().await;
        let verdict =
            within(room.keep_alive(Caller::NODE, waiting).await).await.expect("a verdict");
        assert!(matches!(verdict, WaitOutcome::Unreachable(_)), "{verdict:?}");
    }
}
