//! The unary Acquire call. It succeeds only with a lease; every other result is an error status.

use leasehold_access::rpcs;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{Problem, acquire_from_wire, lease_from_answer};
use leasehold_core::{Answer, Command, Outcome};
use leasehold_host::Context;
use leasehold_types::{
    ClaimAnswer, EndReason, Event, EventKind, Fault, LeaseTime, LeaseTtl, Refusal, Renew, Revision,
    Source, Standing,
};

use super::Services;
use super::answers::{self, Acquired};
use crate::hub::Follower;
use crate::waiting::Verdict;
use leasehold_limits::QuotaPermit;

impl Services {
    pub(super) async fn acquire_once(
        &self,
        source: Source,
        client: Context,
        request: pb::AcquireRequest,
    ) -> Result<pb::AcquireResponse, Problem> {
        let acquire = acquire_from_wire(request, source.caller)?;
        self.refuse_when_stopping()?;
        let place = match acquire.wait.is_none() {
            true => None,
            false => Some(self.waiting_room.take_place(source.caller)?),
        };
        let outcome = self.outcome_of(source, Command::Acquire(acquire)).await?;
        let acquired = answers::acquired(outcome)?;
        match acquired.claim.standing {
            Standing::Held { .. } => self.granted(acquired.claim, acquired.revision),
            Standing::Waiting { .. } => self.wait_for_grant(source, client, acquired, place).await,
        }
    }

    /// Waits until the claim is granted or ends. `place` is `None` if the call did not ask to wait.
    /// Its claim can still be a waiting one, if an earlier call with the same request id asked to
    /// wait.
    async fn wait_for_grant(
        &self,
        source: Source,
        mut client: Context,
        acquired: Acquired,
        place: Option<QuotaPermit>,
    ) -> Result<pb::AcquireResponse, Problem> {
        let _place = match place {
            Some(place) => place,
            None => self.waiting_room.take_place(source.caller).map_err(|full| unknown(&full))?,
        };
        let Acquired { claim, at, revision } = acquired;
        let mut verdict = self.waiting_room.keep_alive(source.caller, claim.clone()).await;
        let (follower, mut following) = Follower::new();
        self.hub
            .follow(vec![(claim.request, revision)], &follower)
            .await
            .map_err(|_| unknown(&Fault::ShuttingDown))?;
        loop {
            tokio::select! {
                biased;
                Some(event) = following.events.recv() => {
                    let event = self.with_its_whole_ttl(source, event).await;
                    if let Some(answer) = self.on_event(&claim, at, event) {
                        return answer;
                    }
                }
                verdict = &mut verdict => {
                    let verdict = verdict.unwrap_or(Verdict::OutOfReach(Fault::ShuttingDown));
                    return self.on_verdict(at, verdict);
                }
                () = client.rules_changed() => {
                    if let Err(refusal) = client.authorize(&rpcs::ACQUIRE, claim.resource.as_str()) {
                        self.end_waiting(source, claim.request).await;
                        return Err(refusal.into());
                    }
                }
                () = self.stopping.begun() => return Err(unknown(&Fault::ShuttingDown)),
            }
        }
    }

    /// Renews a new lease once, to extend it to its full ttl. While a claim waits, its ttl is at
    /// most 30 s, and the grant does not extend that deadline.
    async fn with_its_whole_ttl(&self, source: Source, mut event: Event) -> Event {
        let EventKind::Granted { ttl, deadline, .. } = &mut event.kind else { return event };
        if *ttl <= LeaseTtl::WAITING_MAX {
            return event;
        }
        let renew =
            Renew { tokens: Vec::new(), requests: vec![event.request], caller: source.caller };
        // If the renewal fails, the answer has the earlier deadline, which is also correct.
        if let Ok(proposal) = self.node.propose(source, Command::Renew(renew))
            && let Ok(Outcome { at, answer: Answer::Renewed(items), .. }) = proposal.await
            && let Some(Ok(claim)) = items.first()
        {
            *deadline = at.plus_ms(claim.valid_for_ms);
        }
        event
    }

    fn on_event(
        &self,
        claim: &ClaimAnswer,
        acquired_at: LeaseTime,
        event: Event,
    ) -> Option<Result<pb::AcquireResponse, Problem>> {
        match event.kind {
            EventKind::Queued { .. } | EventKind::NoteSet { .. } => None,
            EventKind::Granted { token, ttl, deadline } => {
                let held = ClaimAnswer {
                    standing: Standing::Held { token },
                    ttl,
                    slot: event.slot,
                    valid_for_ms: deadline.since_ms(acquired_at),
                    ..claim.clone()
                };
                Some(self.granted(held, event.revision))
            }
            EventKind::Ended { why, .. } => Some(Err(ended(why).into())),
        }
    }

    fn on_verdict(
        &self,
        acquired_at: LeaseTime,
        verdict: Verdict,
    ) -> Result<pb::AcquireResponse, Problem> {
        match verdict {
            Verdict::Held { claim, deadline, revision } => {
                let valid_for_ms = deadline.since_ms(acquired_at);
                self.granted(ClaimAnswer { valid_for_ms, ..claim }, revision)
            }
            Verdict::Gone(Refusal::Ended { why }) => Err(ended(why).into()),
            Verdict::Gone(refusal) => Err(refusal.into()),
            Verdict::OutOfReach(fault) => Err(unknown(&fault)),
        }
    }

    fn granted(
        &self,
        mut claim: ClaimAnswer,
        revision: Revision,
    ) -> Result<pb::AcquireResponse, Problem> {
        self.protection.prove(self.node.cluster_id().as_ref(), &mut claim);
        let lease = lease_from_answer(&claim).ok_or_else(|| not_held(&claim))?;
        let cluster_id = self.cluster_id();
        Ok(pb::AcquireResponse { lease: Some(lease), revision: revision.0, cluster_id })
    }
}

/// The refusal for a claim that ended. A wait that timed out has a refusal of its own.
fn ended(why: EndReason) -> Refusal {
    match why {
        EndReason::WaitOver => Refusal::WaitOver,
        EndReason::Released | EndReason::Cancelled | EndReason::Expired => Refusal::Ended { why },
    }
}

/// Reports any fault as an unknown outcome, because the claim is queued and may still be granted.
fn unknown(fault: &Fault) -> Problem {
    let why = format!("the claim may still be granted, but this node cannot wait for it: {fault}");
    Fault::OutcomeUnknown { why }.into()
}

/// Reports a claim that was granted but is not held. The outcome is unknown, because the call must
/// not succeed without a lease.
fn not_held(claim: &ClaimAnswer) -> Problem {
    let why = format!("the claim was granted, but its state is {:?}", claim.standing);
    Fault::OutcomeUnknown { why }.into()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
    use leasehold_api::{answer_from_lease, duration_from_ms};

    use super::*;
    use crate::{Config, Machine};

    /// The hub runs only after the renewal has become impossible, so the call learns of its grant
    /// too late.
    async fn grant_without_renewal(node_stops: bool) -> ClaimAnswer {
        let directory = tempfile::tempdir().expect("a directory");
        let text = format!(
            "cluster_name = 'test'\nname = 'alone'\ndata_dir = {:?}\nclient_listen = '127.0.0.1:1'\npeer_listen = '127.0.0.1:2'",
            directory.path()
        );
        let config = Config::parse(&text).expect("a good config");
        let machine = Machine::open(&config).expect("a disk");
        let node: leasehold_raft::Node =
            crate::start::start_node(&config, machine).await.expect("started").node;
        let (_stopper, stopping) = leasehold_host::stopping();
        let (routes, [hub, _waiting_room, _leadership]) = crate::lease_service(
            node.clone(),
            node.applied(),
            &config,
            &stopping,
            Default::default(),
        );
        node.init(vec![node.own().clone()]).await.expect("an empty disk");

        let mut client = LeaseServiceClient::new(routes);
        let acquire = |id: u8| pb::AcquireRequest {
            resource: "r".into(),
            request_id: vec![id; 16].into(),
            ttl: Some(duration_from_ms(3_600_000)),
            wait: Some(duration_from_ms(3_600_000)),
            ..Default::default()
        };
        let cancel =
            |id| pb::CancelRequest { request_id: acquire(id).request_id, work_stopped: false };
        let mut waiter = client.clone();
        while client.acquire(acquire(1)).await.is_err() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let grant = async {
            let queue =
                |state: &leasehold_core::LeaseState| state.get("r").map(|it| it.queue_length);
            while node.query(queue).await.expect("a state") != Some(1) {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
            client.cancel(cancel(1)).await.expect("an answer");
            match node_stops {
                true => node.shutdown().await,
                false => drop(client.cancel(cancel(2)).await.expect("an answer")),
            }
            tokio::spawn(hub);
        };
        let (answer, ()) = tokio::join!(waiter.acquire(acquire(2)), grant);
        node.shutdown().await;
        answer_from_lease(&answer.expect("granted").into_inner().lease.expect("a lease"))
            .expect("valid")
    }

    #[tokio::test]
    async fn a_grant_whose_renewal_fails_promises_only_the_deadline_that_it_had_in_the_queue() {
        for node_stops in [false, true] {
            let granted =
                tokio::time::timeout(Duration::from_secs(60), grant_without_renewal(node_stops));
            assert_eq!(granted.await.expect("in time").valid_for_ms, LeaseTtl::WAITING_MAX.as_ms());
        }
    }
}
