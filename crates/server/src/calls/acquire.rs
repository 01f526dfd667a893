//! The unary Acquire call. Unlike an Acquire on a session, it waits until its claim is granted. It
//! succeeds only with a lease.

use std::time::Duration;

use leasehold_access::{Permission, rpcs};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, lease_from_answer, waiting_from_answer};
use leasehold_core::{Answer, Command, Outcome};
use leasehold_host::Context;
use leasehold_limits::QuotaPermit;
use leasehold_raft::Proposal;
use leasehold_types::{
    AccessRefusal, ClaimAnswer, ClaimState, EndReason, Event, EventKind, Fault, LeaseTime,
    LeaseTtl, Refusal, Renew, RequestId, ResourceName, Revision, WaitLimit,
};
use tokio::time::Instant;

use crate::disconnects::{self, ANY_REQUEST, Waiter};
use crate::hub::Subscriber;
use crate::pipeline::{Pipeline, unexpected};
use crate::waiting::WaitOutcome;

/// A call that is closed within this time before its deadline has reached the deadline, because the
/// client starts its timer before the node does. It is at most a tenth of the call's timeout.
const DEADLINE_TOLERANCE: Duration = Duration::from_millis(200);

/// Like [`Pipeline::command`], and then waits for the grant. `timeout` is the client's time limit
/// for this call.
pub(crate) async fn acquire(
    pipeline: &Pipeline,
    mut context: Context,
    request: pb::AcquireRequest,
    timeout: Option<Duration>,
) -> Result<pb::AcquireResponse, Problem> {
    let answer = acquire_and_wait(pipeline, &mut context, request, timeout).await;
    pipeline.monitor.count(&rpcs::ACQUIRE, context.client(), answer.as_ref().err());
    answer
}

/// One acquire of a Batch. It does not wait for the grant, so a queued claim is treated like that of
/// a poll that has reached its deadline.
pub(crate) async fn acquire_or_queue(
    pipeline: &Pipeline,
    context: &Context,
    request: pb::AcquireRequest,
) -> Result<pb::acquire_result::Result, Problem> {
    let answer = submit(pipeline, context, request, None).await.and_then(|mut accepted| {
        let Accepted { claim, revision, guard, .. } = &mut accepted;
        let ClaimState::Waiting { position } = claim.state else {
            return response(pipeline, claim, *revision).map(pb::acquire_result::Result::Acquired);
        };
        guard.deadline = Some(pipeline.node.runtime().now());
        Ok(pb::acquire_result::Result::Waiting(waiting_from_answer(claim, position)))
    });
    pipeline.monitor.count(&rpcs::ACQUIRE, context.client(), answer.as_ref().err());
    answer
}

async fn acquire_and_wait(
    pipeline: &Pipeline,
    context: &mut Context,
    request: pb::AcquireRequest,
    timeout: Option<Duration>,
) -> Result<pb::AcquireResponse, Problem> {
    let Accepted { mut claim, at, mut revision, permit, mut guard } =
        submit(pipeline, context, request, timeout).await?;
    if matches!(claim.state, ClaimState::Waiting { .. }) {
        let permit = pipeline.admission.permit_waiting(context, permit);
        let _permit = permit.map_err(|full| outcome_unknown(&full))?;
        // Boxed, because this future is large and most calls do not need it.
        let grant = Box::pin(wait_for_grant(pipeline, context, claim, at, revision)).await;
        guard.waiter = None;
        (claim, revision) = grant?;
        context.call.protect_connection();
        pipeline.prover.prove(&mut claim);
    }
    response(pipeline, &claim, revision)
}

/// A claim that the cluster has granted or queued.
struct Accepted<'a> {
    claim: ClaimAnswer,
    at: LeaseTime,
    revision: Revision,
    /// The permit to wait, if the request has a `wait` and the node is below its limit.
    permit: Option<QuotaPermit>,
    guard: DisconnectGuard<'a>,
}

/// Admits the request, and commits its command.
async fn submit<'a>(
    pipeline: &'a Pipeline,
    context: &Context,
    request: pb::AcquireRequest,
    timeout: Option<Duration>,
) -> Result<Accepted<'a>, Problem> {
    let (mut command, _) = pipeline.before_log(context, request)?;
    let Command::Acquire(acquire) = &mut command else { return Err(unexpected(&command)) };
    let (may_wait, resource) = (!acquire.wait.is_none(), acquire.resource.clone());
    let request = acquire.request;
    let permit = may_wait.then(|| pipeline.admission.permit_new_waiter(context)).transpose();
    if permit.is_err() {
        // As a try-lock, the command still finds a queued claim or a free resource.
        acquire.wait = WaitLimit::NONE;
    }
    let began = pipeline.node.runtime().now();
    let deadline = timeout.and_then(|it| began.checked_add(it - DEADLINE_TOLERANCE.min(it / 10)));
    let mut guard = DisconnectGuard {
        pipeline,
        context: context.clone(),
        resource,
        deadline,
        proposal: None,
        waiter: None,
    };
    let outcome = guard.commit(request, command).await;
    // The wait for the resource is not part of the call's latency.
    pipeline.monitor.time(&rpcs::ACQUIRE, pipeline.node.runtime().now() - began);
    let (Outcome { answer, at, revision, .. }, permit) = match (outcome, permit) {
        (Err(Problem::Refusal(Refusal::Held { .. } | Refusal::InLockDelay { .. })), Err(full)) => {
            return Err(full.into());
        }
        (outcome, permit) => (outcome?, permit.unwrap_or(None)),
    };
    let Answer::Claim(claim) = answer else { return Err(unexpected(&answer)) };
    Ok(Accepted { claim, at, revision, permit, guard })
}

fn response(
    pipeline: &Pipeline,
    lease: &ClaimAnswer,
    revision: Revision,
) -> Result<pb::AcquireResponse, Problem> {
    Ok(pb::AcquireResponse {
        lease: Some(lease_from_answer(lease).ok_or_else(|| unexpected(lease))?),
        revision: revision.0,
        cluster_id: pipeline.cluster_id(),
    })
}

/// Marks the waiting claim of a call as disconnected, if the call is dropped before its response.
struct DisconnectGuard<'a> {
    pipeline: &'a Pipeline,
    context: Context,
    resource: ResourceName,
    /// A call that ends after this time is a finished poll, so another poll probably follows.
    deadline: Option<Instant>,
    /// The call's command, until it has an outcome.
    proposal: Option<Proposal>,
    waiter: Option<Waiter>,
}

impl DisconnectGuard<'_> {
    /// Like [`Pipeline::commit`], but keeps track of the claim.
    async fn commit(&mut self, request: RequestId, command: Command) -> Result<Outcome, Problem> {
        let Self { pipeline, context, resource, .. } = self;
        let proposal = self.proposal.insert(pipeline.node.propose(context.source(), command)?);
        let outcome = loop {
            tokio::select! {
                biased;
                outcome = &mut *proposal => break outcome,
                () = context.rules_changed() => {
                    pipeline.block_if_forbidden(context, resource, (request, ANY_REQUEST));
                }
            }
        };
        self.proposal = None;
        let outcome = outcome?;
        self.waiter = disconnects::waiters_in(&outcome).next();
        self.pipeline.after_log(&self.context, outcome, 0, 0, |_, _| {}).await
    }
}

impl Drop for DisconnectGuard<'_> {
    fn drop(&mut self) {
        let (proposal, waiter) = (self.proposal.take(), self.waiter);
        if proposal.is_none() && waiter.is_none() {
            return;
        }
        let node = &self.pipeline.node;
        let is_poll = self.deadline.is_some_and(|deadline| node.runtime().now() >= deadline);
        let pause = is_poll.then(|| {
            let next_poll = node.runtime().sleep(disconnects::time_for_next_poll(node));
            (next_poll, forbidden(self.context.clone(), self.resource.clone()))
        });
        self.pipeline.disconnects.mark_when(&self.context.call, async move {
            let waiter = match proposal {
                Some(proposal) => disconnects::waiters_in(&proposal.await.ok()?).next()?,
                None => waiter?,
            };
            if let Some((next_poll, forbidden)) = pause {
                tokio::select! {
                    biased;
                    () = next_poll => {}
                    () = forbidden => {}
                }
            }
            Some(waiter)
        });
    }
}

/// Waits until the client has lost its bearer token, or its permission to hold `resource`. The
/// future does not keep the call's memory and connection.
fn forbidden(mut context: Context, resource: ResourceName) -> impl Future<Output = ()> {
    context.call = context.call.detached();
    async move {
        while context.may(Permission::Hold, resource.as_str()) {
            context.rules_changed().await;
        }
    }
}

/// Waits until a claim is granted or ends. The validity of the lease counts from `acquired_at`,
/// because the client measures it from when it sent the request.
async fn wait_for_grant(
    pipeline: &Pipeline,
    context: &mut Context,
    claim: ClaimAnswer,
    acquired_at: LeaseTime,
    after: Revision,
) -> Result<(ClaimAnswer, Revision), Problem> {
    let mut verdict = pipeline.waiting_room.keep_alive(context.caller(), claim.clone()).await;
    let (subscriber, mut event_receiver) = Subscriber::new();
    let followed = pipeline.hub.follow(vec![(claim.request, after)], &subscriber).await;
    followed.map_err(|fault| outcome_unknown(&fault))?;
    let (held, deadline, revision) = loop {
        tokio::select! {
            biased;
            Some(event) = event_receiver.events.recv() => match event.kind {
                EventKind::Queued { .. }
                | EventKind::Reconnected
                | EventKind::NoteSet { .. }
                | EventKind::Revoked { .. } => {}
                EventKind::Disconnected => return Err(must_reconnect()),
                EventKind::Granted { token, ttl, deadline } => {
                    let renewed = renew_to_full_ttl(pipeline, context, &event, ttl, deadline).await;
                    // If the renewal fails, the previous deadline is still valid.
                    let (deadline, is_revoked) = renewed.unwrap_or((deadline, false));
                    let (state, slot) = (ClaimState::Held { token }, event.slot);
                    let held = ClaimAnswer { state, ttl, slot, is_revoked, ..claim };
                    break (held, deadline, event.revision);
                }
                EventKind::Ended { why, .. } => return Err(refusal_for_end(why).into()),
            },
            verdict = &mut verdict => match verdict {
                Ok(WaitOutcome::Held { claim, deadline, revision }) => {
                    break (claim, deadline, revision);
                }
                Ok(WaitOutcome::Gone(Refusal::Ended { why })) => {
                    return Err(refusal_for_end(why).into())
                }
                Ok(WaitOutcome::Gone(refusal)) => return Err(refusal.into()),
                Ok(WaitOutcome::Disconnected) => return Err(must_reconnect()),
                Ok(WaitOutcome::Unreachable(fault)) => return Err(outcome_unknown(&fault)),
                Err(_) => return Err(outcome_unknown(&Fault::ShuttingDown)),
            },
            () = context.rules_changed() => {
                match context.authorize(&rpcs::ACQUIRE, claim.resource.as_str()) {
                    Ok(()) => {}
                    // The client may come back with a new bearer token.
                    Err(refusal @ Problem::Access(AccessRefusal::NotAuthenticated { .. })) => {
                        pipeline.disconnects.mark(&context.call, (claim.request, ANY_REQUEST));
                        return Err(refusal);
                    }
                    Err(Problem::Fault(lapse)) => {
                        pipeline.disconnects.mark(&context.call, (claim.request, ANY_REQUEST));
                        return Err(outcome_unknown(&lapse));
                    }
                    Err(refusal) => {
                        let outcome = async { pipeline.withdraw(context, claim.request)?.await };
                        let answer = outcome.await.map_err(|fault| outcome_unknown(&fault))?.answer;
                        // Otherwise the claim was granted or ended meanwhile. Its event follows.
                        if matches!(answer, Answer::Cancelled { ended: Some(_) }) {
                            return Err(refusal);
                        }
                    }
                }
            }
            () = pipeline.stopping.cancelled() => return Err(outcome_unknown(&Fault::ShuttingDown)),
        }
    };
    Ok((ClaimAnswer { valid_for_ms: deadline.since_ms(acquired_at), ..held }, revision))
}

/// Renews a new lease once if the grant has left it the short deadline of a waiting claim. That
/// happens after a missed renewal, and in a log of data version 2 or older. Returns the new
/// deadline, and whether the lease was revoked meanwhile.
async fn renew_to_full_ttl(
    pipeline: &Pipeline,
    context: &Context,
    grant: &Event,
    ttl: LeaseTtl,
    deadline: LeaseTime,
) -> Option<(LeaseTime, bool)> {
    let missing_ms = ttl.as_ms().saturating_sub(deadline.since_ms(grant.at));
    if ttl <= LeaseTtl::WAITING_MAX || missing_ms <= LeaseTtl::RENEWAL_AGE_MAX_MS {
        return None;
    }
    let (requests, caller) = (vec![grant.request], context.caller());
    let renew = Command::Renew(Renew { tokens: Vec::new(), requests, caller });
    let Outcome { at, answer, .. } = pipeline.commit(context, renew).await.ok()?;
    let Answer::Renewed(items) = answer else { return None };
    let lease = items.first()?.as_ref().ok()?;
    Some((at.plus_ms(lease.valid_for_ms), lease.is_revoked))
}

/// The refusal for a claim that ended. A wait that timed out gets a distinct refusal.
fn refusal_for_end(why: EndReason) -> Refusal {
    match why {
        EndReason::WaitOver => Refusal::WaitOver,
        _ => Refusal::Ended { why },
    }
}

/// The error for a call whose claim is marked as disconnected, because another call for the claim
/// was closed. The call must end, because only a request of the client clears the mark.
fn must_reconnect() -> Problem {
    let why = "another call for this claim was closed; retry to keep the claim's position".into();
    Fault::OutcomeUnknown { why }.into()
}

/// Reports any fault as an unknown outcome, because the claim is queued and may still be granted.
fn outcome_unknown(fault: &Fault) -> Problem {
    let why = format!("the claim may still be granted, but this node cannot wait for it: {fault}");
    Fault::OutcomeUnknown { why }.into()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use futures_util::future::BoxFuture;
    use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
    use leasehold_api::{answer_from_lease, duration_from_ms};
    use leasehold_clock::{Clock, MachineClock, Reading};
    use leasehold_host::Routes;
    use leasehold_raft::Node;
    use parking_lot::Mutex;
    use tempfile::TempDir;

    use super::*;
    use crate::{Config, Machine};

    /// The machine's clock, plus an offset.
    #[derive(Debug, Default)]
    struct FastClock(Mutex<Duration>);

    impl Clock for FastClock {
        fn read(&self) -> Reading {
            let (Reading { monotonic, raw, boot }, ahead) = (MachineClock.read(), *self.0.lock());
            Reading { monotonic: monotonic + ahead, raw: raw + ahead, boot: boot + ahead }
        }
    }

    fn acquire(id: u8) -> pb::AcquireRequest {
        pb::AcquireRequest {
            resource: "r".into(),
            request_id: vec![id; 16].into(),
            ttl: Some(duration_from_ms(3_600_000)),
            wait: Some(duration_from_ms(3_600_000)),
            ..Default::default()
        }
    }

    /// Starts a node on which request 1 holds the resource. Also returns the tasks of the hub and of
    /// the waiting room, which do not run yet.
    async fn start(
        directory: &TempDir,
        clock: Arc<FastClock>,
    ) -> (Node, LeaseServiceClient<Routes>, [BoxFuture<'static, ()>; 2]) {
        let text = format!(
            "cluster_name = 'test'\nname = 'alone'\ndata_dir = {:?}\n\
             client_listen = '127.0.0.1:1'\npeer_listen = '127.0.0.1:2'\n\
             timing = {{ election_min = '5s', election_max = '6s' }}",
            directory.path()
        );
        let config = Config::parse(&text).expect("a valid config");
        let machine = Machine { clock, ..Machine::open(&config).expect("a disk") };
        let node: Node =
            crate::start::start_node(&config, machine, tokio::sync::broadcast::Sender::new(1_024))
                .expect("a disk")
                .0
                .await
                .expect("started");
        let (routes, [hub, relay, waiting_room, _leadership]) =
            crate::lease_service(node.clone(), node.applied(), &config, Default::default());
        tokio::spawn(relay);
        node.init(vec![node.own().clone()]).await.expect("an empty disk");

        let mut client = LeaseServiceClient::new(routes);
        while client.acquire(acquire(1)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        (node, client, [hub, waiting_room])
    }

    /// What happens between a grant and the moment at which the waiting call sees it.
    #[derive(Clone, Copy)]
    enum Delay {
        Nothing,
        NodeStops,
        LeaseEnds,
    }

    /// Grants a waiting claim that has not been renewed for `unrenewed_ms`. Returns its `valid_for`.
    async fn valid_for_ms(unrenewed_ms: u64, delay: Delay) -> u64 {
        let (directory, clock) = (tempfile::tempdir().expect("a directory"), Arc::default());
        let (node, mut client, [hub, _waiting_room]) = start(&directory, Arc::clone(&clock)).await;
        let cancel =
            |id| pb::CancelRequest { request_id: acquire(id).request_id, ..Default::default() };
        let mut waiter = client.clone();
        let grant = async {
            let queue =
                |state: &leasehold_core::LeaseState| state.get("r").map(|it| it.queue_length);
            while node.query(queue).await.expect("a state") != Some(1) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            let now = async || node.query(|state| state.now()).await.expect("a state");
            let queued_at = now().await;
            while now().await.since_ms(queued_at) < unrenewed_ms {
                *clock.0.lock() += Duration::from_millis(500);
                client.cancel(cancel(9)).await.expect("an answer");
            }
            client.cancel(cancel(1)).await.expect("an answer");
            match delay {
                Delay::Nothing => {}
                Delay::NodeStops => node.shutdown().await,
                Delay::LeaseEnds => drop(client.cancel(cancel(2)).await.expect("an answer")),
            }
            tokio::spawn(hub);
        };
        let both = async { tokio::join!(waiter.acquire(acquire(2)), grant) };
        let (answer, ()) =
            tokio::time::timeout(Duration::from_secs(60), both).await.expect("in time");
        node.shutdown().await;
        let lease = answer.expect("granted").into_inner().lease.expect("a lease");
        answer_from_lease(&lease).expect("valid").valid_for_ms
    }

    #[tokio::test]
    async fn a_granted_waiter_needs_a_renewal_only_if_it_has_missed_one() {
        assert_eq!(valid_for_ms(0, Delay::NodeStops).await, 3_600_000);
        assert!(valid_for_ms(16_000, Delay::Nothing).await >= 3_616_000);
    }

    #[tokio::test]
    async fn a_granted_waiter_keeps_its_old_deadline_if_the_renewal_fails() {
        for delay in [Delay::NodeStops, Delay::LeaseEnds] {
            assert_eq!(valid_for_ms(16_000, delay).await, LeaseTtl::WAITING_MAX.as_ms());
        }
    }

    #[tokio::test]
    async fn a_waiting_call_that_gets_no_events_ends_with_its_wait_or_with_the_waiting_room() {
        let directory = tempfile::tempdir().expect("a directory");
        let (node, mut client, [_hub, waiting_room]) = start(&directory, Arc::default()).await;
        let mut problem_of = async |request: pb::AcquireRequest| {
            let answer = tokio::time::timeout(Duration::from_secs(60), client.acquire(request));
            Problem::from(&answer.await.expect("in time").expect_err("the resource is held"))
        };
        let waiting_room = tokio::spawn(waiting_room);
        let [ttl, wait] = [1_000, 1].map(|ms| Some(duration_from_ms(ms)));
        let problem = problem_of(pb::AcquireRequest { ttl, wait, ..acquire(2) }).await;
        assert_eq!(problem, Refusal::WaitOver.into());
        waiting_room.abort();
        assert_eq!(problem_of(acquire(3)).await.reason(), "OUTCOME_UNKNOWN");
        node.shutdown().await;
    }
}
