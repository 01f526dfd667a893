//! Sends single requests without the client library, and records one line for each.
//!
//! Their answers have revisions, deadlines and places in the queue, which the library does not pass on.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::{Failure, Problem, duration_from_std, std_from_duration};
use leasehold_client::Channel;
use leasehold_types::RequestId;
use tonic::{Response, Status};

use super::journal::Journal;
use super::{Outcome, claim_name};
use leasehold_history::record::{
    Acquire, Cancel, Cancelled, Get, Held, List, Listed, Outcome as Answer, Record, Refused,
    Release, Released, Renew, Seen, Standing, Token,
};

/// Number of resources. It is small, so that probers compete for them.
const RESOURCES: u32 = 2;
const PREFIX: &str = "probe/";
const ANSWER: Duration = Duration::from_secs(4);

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
    /// A record could not be written.
    pub async fn probe(mut self, ending: &AtomicBool) -> Outcome<()> {
        while !ending.load(Ordering::Relaxed) {
            let resource = format!("{PREFIX}{}", self.random.u32(..RESOURCES));
            match self.random.u8(..6) {
                0 => self.get(&resource).await?,
                1 => self.list().await?,
                _ => self.claim(&resource).await?,
            }
            self.journal.runtime.sleep(self.pause).await;
        }
        Ok(())
    }

    /// Acquires a lease, and repeats the request under the same id while the outcome is unknown. Then renews
    /// the lease, and releases, cancels or forgets it.
    async fn claim(&mut self, resource: &str) -> Outcome<()> {
        let id = RequestId::from_bytes(std::array::from_fn(|_| self.random.u8(..)));
        let wait = Duration::from_millis(if self.random.bool() { 0 } else { 1_500 });
        for _ in 0..3 {
            match self.acquire(resource, id, wait).await? {
                Answer::Unknown => {}
                Answer::Refused(_) => return Ok(()),
                Answer::Ok(claim) => {
                    let Some(token) = claim.token else { break };
                    for _ in 0..self.random.u8(..3) {
                        self.renew(resource, token).await?;
                        self.get(resource).await?;
                    }
                    return match self.random.u8(..5) {
                        0 => Ok(()),
                        1 => self.cancel(resource, id).await,
                        _ => self.release(resource, token).await,
                    };
                }
            }
        }
        self.cancel(resource, id).await
    }

    fn node(&mut self) -> LeaseServiceClient<Channel> {
        let at = self.random.usize(..self.nodes.len());
        self.nodes[at].clone()
    }

    async fn acquire(
        &mut self,
        resource: &str,
        id: RequestId,
        wait: Duration,
    ) -> Outcome<Answer<Standing>> {
        let request = pb::AcquireRequest {
            resource: resource.to_owned(),
            holder: self.journal.client(),
            request_id: id.as_bytes().to_vec().into(),
            ttl: Some(duration_from_std(self.ttl)),
            wait: Some(duration_from_std(wait)),
            ..Default::default()
        };
        let mut call = Acquire {
            client: self.journal.client(),
            request_id: claim_name(id.as_bytes()),
            resource: resource.to_owned(),
            wait_ms: wait.as_millis().try_into()?,
            retried: false,
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
            terms: Default::default(),
        };
        self.journal.write(&Record::Acquire(call.clone()))?;
        let mut node = self.node();
        let outcome =
            self.answer(node.acquire(request), |said| standing(said.lease.as_ref(), said.revision));
        call.outcome = outcome.await;
        call.answered_ns = Some(self.journal.now());
        self.journal.write(&Record::Acquire(call.clone()))?;
        Ok(call.outcome)
    }

    async fn renew(&mut self, resource: &str, token: Token) -> Outcome<()> {
        let request = pb::RenewRequest { tokens: vec![token.get()], request_ids: Vec::new() };
        let mut call = Renew {
            client: self.journal.client(),
            resource: resource.to_owned(),
            token: Some(token),
            request_id: None,
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Renew(call.clone()))?;
        let mut node = self.node();
        let said = self.answer(node.renew(request), |said| said).await;
        call.outcome = match said {
            Answer::Ok(said) => renewed(said),
            Answer::Refused(no) => Answer::Refused(no),
            Answer::Unknown => Answer::Unknown,
        };
        call.answered_ns = Some(self.journal.now());
        Ok(self.journal.write(&Record::Renew(call))?)
    }

    async fn release(&mut self, resource: &str, token: Token) -> Outcome<()> {
        let request = pb::ReleaseRequest {
            resource: resource.to_owned(),
            token: token.get(),
            work_stopped: false,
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
        let outcome = self.answer(node.release(request), |said| Released {
            was_held: said.was_held,
            revision: Some(said.revision),
        });
        call.outcome = outcome.await;
        call.answered_ns = Some(self.journal.now());
        Ok(self.journal.write(&Record::Release(call))?)
    }

    async fn cancel(&mut self, resource: &str, id: RequestId) -> Outcome<()> {
        let request =
            pb::CancelRequest { request_id: id.as_bytes().to_vec().into(), work_stopped: false };
        let mut call = Cancel {
            client: self.journal.client(),
            resource: resource.to_owned(),
            request_id: claim_name(id.as_bytes()),
            invoked_ns: self.journal.begin(),
            answered_ns: None,
            outcome: Answer::Unknown,
        };
        self.journal.write(&Record::Cancel(call.clone()))?;
        let mut node = self.node();
        let outcome = self.answer(node.cancel(request), |said| Cancelled {
            was_live: said.was_live,
            released_token: Token::new(said.released_token),
            revision: Some(said.revision),
        });
        call.outcome = outcome.await;
        call.answered_ns = Some(self.journal.now());
        Ok(self.journal.write(&Record::Cancel(call))?)
    }

    async fn get(&mut self, resource: &str) -> Outcome<()> {
        let request = pb::GetRequest { resource: resource.to_owned() };
        let invoked_ns = self.journal.begin();
        let mut node = self.node();
        let outcome = self.answer(node.get(request), |said| Seen {
            token: Token::new(said.state.unwrap_or_default().lease.unwrap_or_default().token),
            revision: Some(said.revision),
        });
        let outcome = outcome.await;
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
            Some(Held { resource: state.resource, token })
        };
        let outcome = self.answer(node.list(request), |said| Listed {
            more: !said.next_page_token.is_empty(),
            resources: said.resources.into_iter().filter_map(held).collect(),
            revision: Some(said.revision),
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

    /// Waits for the answer to one request. A fault counts as unknown, even if it says that the request was not
    /// applied.
    async fn answer<T, A>(
        &self,
        call: impl Future<Output = Result<Response<T>, Status>>,
        say: impl FnOnce(T) -> A,
    ) -> Answer<A> {
        match self.journal.runtime.timeout(ANSWER, call).await {
            Some(Ok(said)) => Answer::Ok(say(said.into_inner())),
            Some(Err(status)) => match Problem::from(&status) {
                Problem::Refusal(no) => Answer::Refused(Refused::because(no.reason())),
                _ => Answer::Unknown,
            },
            None => Answer::Unknown,
        }
    }
}

fn standing(lease: Option<&pb::Lease>, revision: u64) -> Standing {
    let lease = lease.cloned().unwrap_or_default();
    let valid_for = lease.valid_for.as_ref().map(|time| std_from_duration("valid_for", time));
    let valid_for = valid_for.and_then(Result::ok).map(|time| time.as_millis() as u64);
    Standing {
        token: Token::new(lease.token),
        place: None,
        valid_for_ms: valid_for,
        revision: Some(revision),
    }
}

fn renewed(said: pb::RenewResponse) -> Answer<Standing> {
    let revision = said.revision;
    match said.results.into_iter().next().and_then(|item| item.result) {
        Some(pb::renew_result::Result::Claim(claim)) => match claim.standing {
            Some(pb::claim::Standing::Lease(lease)) => Answer::Ok(standing(Some(&lease), revision)),
            Some(pb::claim::Standing::Waiting(_)) | None => Answer::Unknown,
        },
        Some(pb::renew_result::Result::Refused(failure)) => {
            match Failure::from(failure).problem() {
                Problem::Refusal(no) => Answer::Refused(Refused {
                    revision: Some(revision),
                    ..Refused::because(no.reason())
                }),
                _ => Answer::Unknown,
            }
        }
        None => Answer::Unknown,
    }
}
