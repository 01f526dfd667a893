//! Sends unary calls without the client library, and records one line for each.
//!
//! It competes with the sessions of the workers for leases of all kinds, so both transports are in
//! one history. Its responses also have revisions and deadlines, which the client library does not
//! expose.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::{Failure, Problem, duration_from_std, std_from_duration};
use leasehold_client::internal::Channel;
use leasehold_history::safe_validity_ns;
use leasehold_types::{LeaseTtl, RequestId};
use tonic::{Response, Status};

use super::journal::Journal;
use super::worker::random_claim;
use super::{Outcome, claim_name};
use leasehold_history::record::{
    Acquire, Belief, Cancel, CancelResult, ClaimOptions, ClaimState, Get, GetResult, HeldResource,
    List, ListResult, Outcome as Answer, Record, RefusalDetails, Release, ReleaseResult, Renew,
    Token,
};

/// Number of resources. It is small, so that probers compete for them.
const RESOURCES: u32 = 2;
const PREFIX: &str = "probe/";
const REQUEST_TIMEOUT: Duration = Duration::from_secs(4);
/// Longer than the maximum ttl of a waiting claim, so that the grant extends the deadline.
const LONG_TTL: Duration = Duration::from_millis(LeaseTtl::WAITING_MAX.as_ms() + 5_000);

/// A client that sends single requests to any node.
#[derive(Debug)]
pub struct Prober {
    nodes: Vec<LeaseServiceClient<Channel>>,
    journal: Journal,
    random: fastrand::Rng,
    ttl: Duration,
    pause: Duration,
}

impl Prober {
    /// A prober for the nodes behind these channels. It pauses for `pause` between two requests.
    pub fn new(
        nodes: impl IntoIterator<Item = Channel>,
        journal: Journal,
        seed: u64,
        ttl: Duration,
        pause: Duration,
    ) -> Self {
        let nodes = nodes.into_iter().map(LeaseServiceClient::new).collect();
        Self { nodes, journal, random: fastrand::Rng::with_seed(seed), ttl, pause }
    }

    /// Sends requests until `ending` is set.
    ///
    /// # Errors
    /// A record could not be written, or a lease does not match its request.
    pub async fn probe(mut self, ending: &AtomicBool) -> Outcome<()> {
        while !ending.load(Ordering::Relaxed) {
            let resource = format!("{PREFIX}{}", self.random.u32(..RESOURCES));
            match self.random.u8(..8) {
                0 => self.get(&resource).await?,
                1 => self.list().await?,
                2..5 => {
                    let (resource, terms) = random_claim(&mut self.random);
                    self.claim(resource, terms, self.ttl).await?;
                }
                _ => {
                    let is_abandoned =
                        self.claim(&resource, ClaimOptions::default(), self.ttl).await?;
                    if is_abandoned {
                        self.claim(&resource, ClaimOptions::default(), LONG_TTL).await?;
                    }
                }
            }
            self.journal.runtime.sleep(self.pause).await;
        }
        Ok(())
    }

    /// Acquires a lease, and retries the request under the same id while the outcome is unknown.
    /// Returns whether it has left a lease to expire.
    async fn claim(&mut self, resource: &str, terms: ClaimOptions, ttl: Duration) -> Outcome<bool> {
        let id = RequestId::from_bytes(std::array::from_fn(|_| self.random.u8(..)));
        // A claim that waits for two ttls survives only if its node renews it.
        let wait = if ttl != LONG_TTL && self.random.u8(..3) == 0 { 0 } else { 2 } * self.ttl;
        let kind = match terms.slots {
            Some(_) => pb::LeaseKind::Slot,
            None if terms.shared => pb::LeaseKind::Shared,
            None => pb::LeaseKind::Exclusive,
        };
        let request = pb::AcquireRequest {
            resource: resource.to_owned(),
            holder: self.journal.client(),
            request_id: id.as_bytes().to_vec().into(),
            ttl: Some(duration_from_std(ttl)),
            wait: Some(duration_from_std(wait)),
            kind: kind.into(),
            slots: terms.slots.unwrap_or_default(),
            lock_delay: Some(duration_from_std(Duration::from_millis(terms.lock_delay_ms))),
            hold_at_least: None,
            predecessor_id: Default::default(),
            note: String::new(),
        };
        let mut call = Acquire {
            client: self.journal.client(),
            request_id: claim_name(id.as_bytes()),
            resource: resource.to_owned(),
            wait_ms: wait.as_millis().try_into()?,
            retried: false,
            invoked_ns: 0,
            answered_ns: None,
            outcome: Answer::Unknown,
            terms,
        };
        for _ in 0..3 {
            call = self.acquire(&request, call).await?;
            match call.outcome {
                Answer::Unknown => {}
                Answer::Refused(_) => return Ok(false),
                Answer::Ok(_) => return self.hold(&request, &call, ttl != LONG_TTL).await,
            }
        }
        self.cancel(&request, false).await?;
        Ok(false)
    }

    /// Holds and renews a lease, and then releases, cancels or abandons it. Returns true if the
    /// lease is left to expire.
    async fn hold(
        &mut self,
        request: &pb::AcquireRequest,
        call: &Acquire,
        may_abandon: bool,
    ) -> Outcome<bool> {
        let (resource, from_ns) = (&call.resource, self.journal.now());
        let granted = call.outcome.ok().cloned().unwrap_or_default();
        let token = granted.token.ok_or("an acquire has succeeded without a token")?;
        let promise = |invoked_ns: u64, claim: &ClaimState| {
            invoked_ns + safe_validity_ns(claim.valid_for_ms.unwrap_or_default())
        };
        let mut until_ns = promise(call.invoked_ns, &granted);
        self.get(resource).await?;
        for _ in 0..self.random.u8(..3) {
            // Readers share their token, so a shared lease must be renewed by request id.
            let by_token = (!call.terms.shared && self.random.bool()).then_some(token);
            let renewal = self.renew(request, by_token).await?;
            if let Some(claim) = renewal.outcome.ok() {
                if (claim.token, claim.slot) != (granted.token, granted.slot) {
                    return Err(format!("{granted:?} was renewed as {claim:?}").into());
                }
                until_ns = until_ns.max(promise(renewal.invoked_ns, claim));
            }
            self.get(resource).await?;
        }
        let abandons = may_abandon && self.random.u8(..3) == 0;
        let work_stopped = !abandons && self.random.bool();
        let lock_delay_ms = if work_stopped { 0 } else { call.terms.lock_delay_ms };
        let until_ns = if abandons { until_ns } else { until_ns.min(self.journal.now()) };
        if from_ns < until_ns {
            let terms = ClaimOptions { slot: granted.slot, lock_delay_ms, ..call.terms };
            let (client, resource) = (self.journal.client(), resource.clone());
            let belief = Belief { client, resource, token, terms, from_ns, until_ns };
            self.journal.write(&Record::Belief(belief))?;
        }
        match abandons {
            true => {}
            false if call.terms.shared || self.random.u8(..4) == 0 => {
                self.cancel(request, work_stopped).await?;
            }
            false => self.release(resource, token, work_stopped).await?,
        }
        Ok(abandons)
    }

    fn node(&mut self) -> LeaseServiceClient<Channel> {
        let at = self.random.usize(..self.nodes.len());
        self.nodes[at].clone()
    }

    async fn acquire(&mut self, request: &pb::AcquireRequest, call: Acquire) -> Outcome<Acquire> {
        let mut call = Acquire { invoked_ns: self.journal.begin(), answered_ns: None, ..call };
        self.journal.write(&Record::Acquire(call.clone()))?;
        let (mut node, timeout) =
            (self.node(), REQUEST_TIMEOUT + Duration::from_millis(call.wait_ms));
        let answer = self
            .await_response_within(timeout, node.acquire(request.clone()), |response| response)
            .await;
        call.outcome = match answer {
            Answer::Ok(response) => {
                let lease = response.lease.unwrap_or_default();
                check_lease(&lease, request)?;
                Answer::Ok(to_claim_state(&lease, response.revision))
            }
            Answer::Refused(no) => Answer::Refused(no),
            Answer::Unknown => Answer::Unknown,
        };
        call.answered_ns = Some(self.journal.now());
        self.journal.write(&Record::Acquire(call.clone()))?;
        Ok(call)
    }

    /// Renews a claim by this token, or else by its request id.
    async fn renew(&mut self, claim: &pb::AcquireRequest, token: Option<Token>) -> Outcome<Renew> {
        let id = token.is_none().then(|| claim.request_id.clone());
        let mut call = Renew {
            client: self.journal.client(),
            resource: claim.resource.clone(),
            token,
            request_id: id.as_deref().map(claim_name),
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Renew(call.clone()))?;
        let tokens = Vec::from_iter(token.map(Token::get));
        let request =
            pb::RenewRequest { tokens, request_ids: Vec::from_iter(id), max_commit_delay: None };
        let mut node = self.node();
        let response = self.await_response(node.renew(request), |response| response).await;
        call.outcome = match response {
            Answer::Ok(response) => to_renew_outcome(response, claim)?,
            Answer::Refused(no) => Answer::Refused(no),
            Answer::Unknown => Answer::Unknown,
        };
        call.answered_ns = Some(self.journal.now());
        self.journal.write(&Record::Renew(call.clone()))?;
        Ok(call)
    }

    async fn release(&mut self, resource: &str, token: Token, work_stopped: bool) -> Outcome<()> {
        let request = pb::ReleaseRequest {
            resource: resource.to_owned(),
            token: token.get(),
            work_stopped,
            is_abandoned: false,
        };
        let mut call = Release {
            client: self.journal.client(),
            resource: resource.to_owned(),
            token,
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Release(call.clone()))?;
        let mut node = self.node();
        let outcome = self.await_response(node.release(request), |response| ReleaseResult {
            was_held: response.was_held,
            revision: Some(response.revision),
        });
        call.outcome = outcome.await;
        call.answered_ns = Some(self.journal.now());
        Ok(self.journal.write(&Record::Release(call))?)
    }

    async fn cancel(&mut self, claim: &pb::AcquireRequest, work_stopped: bool) -> Outcome<()> {
        let request = pb::CancelRequest {
            request_id: claim.request_id.clone(),
            work_stopped,
            is_abandoned: false,
        };
        let mut call = Cancel {
            client: self.journal.client(),
            resource: claim.resource.clone(),
            request_id: claim_name(&claim.request_id),
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Cancel(call.clone()))?;
        let mut node = self.node();
        let outcome = self.await_response(node.cancel(request), |response| CancelResult {
            was_live: response.was_live,
            released_token: Token::new(response.released_token),
            revision: Some(response.revision),
        });
        call.outcome = outcome.await;
        call.answered_ns = Some(self.journal.now());
        Ok(self.journal.write(&Record::Cancel(call))?)
    }

    async fn get(&mut self, resource: &str) -> Outcome<()> {
        let request = pb::GetRequest { resource: resource.to_owned() };
        let invoked_ns = self.journal.begin();
        let mut node = self.node();
        let outcome =
            self.await_response(node.get(request), |response| to_get_result(&response)).await;
        Ok(self.journal.write(&Record::Get(Get {
            client: self.journal.client(),
            resource: resource.to_owned(),
            invoked_ns,
            answered_ns: Some(self.journal.now()),
            outcome,
        }))?)
    }

    async fn list(&mut self) -> Outcome<()> {
        let request = pb::ListRequest { prefix: PREFIX.to_owned(), ..Default::default() };
        let invoked_ns = self.journal.begin();
        let mut node = self.node();
        let held = |state: pb::ResourceState| {
            let token = Token::new(state.lease?.token)?;
            Some(HeldResource { resource: state.resource, token })
        };
        let outcome = self.await_response(node.list(request), |response| ListResult {
            more: !response.next_page_token.is_empty(),
            resources: response.resources.into_iter().filter_map(held).collect(),
            revision: Some(response.revision),
        });
        let outcome = outcome.await;
        Ok(self.journal.write(&Record::List(List {
            client: self.journal.client(),
            prefix: PREFIX.to_owned(),
            after: String::new(),
            invoked_ns,
            answered_ns: Some(self.journal.now()),
            outcome,
        }))?)
    }

    /// Waits for the response to one request. A fault counts as unknown, even if it says that the
    /// request was not applied.
    async fn await_response<T, A>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
        convert: impl FnOnce(T) -> A,
    ) -> Answer<A> {
        self.await_response_within(REQUEST_TIMEOUT, call, convert).await
    }

    async fn await_response_within<T, A>(
        &self,
        timeout: Duration,
        call: impl Future<Output = Result<Response<T>, Status>>,
        convert: impl FnOnce(T) -> A,
    ) -> Answer<A> {
        match self.journal.runtime.timeout(timeout, call).await {
            Some(Ok(response)) => Answer::Ok(convert(response.into_inner())),
            Some(Err(status)) => match Problem::from(&status) {
                Problem::Refusal(no) => Answer::Refused(RefusalDetails::because(no.reason())),
                _ => Answer::Unknown,
            },
            None => Answer::Unknown,
        }
    }
}

/// Checks the lease against its request, for the fields that a history does not record.
fn check_lease(lease: &pb::Lease, request: &pb::AcquireRequest) -> Outcome<()> {
    let expected = pb::Lease {
        resource: request.resource.clone(),
        holder: request.holder.clone(),
        ttl: request.ttl,
        kind: request.kind,
        slots: request.slots,
        slot: (request.slots > 0).then(|| lease.slot.unwrap_or_default()),
        fenced_as: lease
            .slot
            .map(|slot| format!("{}#{slot}", request.resource))
            .unwrap_or_default(),
        ..lease.clone()
    };
    match *lease == expected {
        true => Ok(()),
        false => Err(format!("{request:?} was answered with {lease:?}").into()),
    }
}

fn valid_for_ms(lease: &pb::Lease) -> Option<u64> {
    std_from_duration("valid_for", lease.valid_for.as_ref()?).ok()?.as_millis().try_into().ok()
}

/// A lease in a response, as a history records it.
pub fn to_claim_state(lease: &pb::Lease, revision: u64) -> ClaimState {
    let (token, valid_for_ms) = (Token::new(lease.token), valid_for_ms(lease));
    ClaimState { token, slot: lease.slot, place: None, valid_for_ms, revision: Some(revision) }
}

/// The response to a read, as a history records it.
pub fn to_get_result(answer: &pb::GetResponse) -> GetResult {
    let lease = answer.state.as_ref().and_then(|state| state.lease.as_ref());
    GetResult {
        token: lease.and_then(|lease| Token::new(lease.token)),
        valid_for_ms: lease.and_then(valid_for_ms),
        revision: Some(answer.revision),
    }
}

fn to_renew_outcome(
    response: pb::RenewResponse,
    request: &pb::AcquireRequest,
) -> Outcome<Answer<ClaimState>> {
    let revision = response.revision;
    Ok(match response.results.into_iter().next().and_then(|item| item.result) {
        Some(pb::renew_result::Result::Claim(claim)) => match claim.state {
            Some(pb::claim::State::Lease(lease)) => {
                check_lease(&lease, request)?;
                Answer::Ok(to_claim_state(&lease, revision))
            }
            Some(pb::claim::State::Waiting(_)) | None => Answer::Unknown,
        },
        Some(pb::renew_result::Result::Refused(failure)) => {
            match Failure::from(failure).problem() {
                Problem::Refusal(no) => Answer::Refused(RefusalDetails {
                    revision: Some(revision),
                    ..RefusalDetails::because(no.reason())
                }),
                _ => Answer::Unknown,
            }
        }
        None => Answer::Unknown,
    })
}
