//! Unary calls to the lease cluster, for the CLI and other tools. Each is retried with the same ids
//! until the outcome is known or the request timeout expires.

use std::time::Duration;

use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::{
    Problem, answer_from_claim, answer_from_lease, id_to_wire, pb::lease::v1 as pb,
};
use leasehold_types::{
    BadField, ClaimAnswer, ClusterId, Fault, FencingToken, Holder, LeaseInLockDelay, Note,
    PrincipalName, Refusal, RequestId, ResourceName, Revision, SlotMap,
};

use crate::error::{Error, outcome_unknown, unreadable};
use crate::lease::handles::client::Client;
use crate::lease::session::wire::renewed;
use crate::transport::identity::Purpose;
use crate::transport::pages::{PAGE_SIZE, next_page};

/// The result of a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReleaseResult {
    /// False when the lease had ended before.
    pub was_held: bool,
    /// The revision of the cluster's state after the request.
    pub revision: Revision,
}

/// The result of a cancel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct CancelResult {
    /// False if the claim had already ended, or if the cluster does not know its request id.
    pub was_live: bool,
    /// The token of the lease, if the claim was held.
    pub released_token: Option<FencingToken>,
    /// The revision of the cluster's state after the request.
    pub revision: Revision,
}

/// A snapshot of one resource.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ResourceStatus {
    /// The name of the resource.
    pub resource: ResourceName,
    /// The oldest lease, with the time that it had left. `None` if no client holds the resource.
    pub lease: Option<ClaimAnswer>,
    /// The note of `lease`.
    pub note: Note,
    /// The principal that owns `lease`. Without a lease, the owner of the lock-delay that ends
    /// first.
    pub principal: PrincipalName,
    /// Time since the grant, not counting the time in which the cluster had no leader. `None` if
    /// the resource is free.
    pub held_for: Option<Duration>,
    /// Number of claims that wait for the resource.
    pub queue_length: u64,
    /// Number of leases.
    pub holder_count: u64,
    /// The leases after the oldest one, at most 100. Empty in a [`Listing`].
    pub other_leases: Vec<LeaseStatus>,
    /// The first claims in the queue, at most 100. Empty in a [`Listing`].
    pub queue: Vec<WaitingStatus>,
    /// Number of lock-delays that block the resource or one of its slots.
    pub lock_delay_count: u64,
    /// The time until the first of these lock-delays ends.
    pub lock_delay_ends_in: Option<Duration>,
    /// The lock-delays that end first, at most 100. Empty in a [`Listing`].
    pub lock_delays: Vec<LeaseInLockDelay>,
    /// The slots of each holder, if the resource has slots. `None` in a [`Listing`].
    pub slot_map: Option<SlotMap>,
}

/// A snapshot of a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct LeaseStatus {
    /// The lease, with the time that it had left.
    pub lease: ClaimAnswer,
    /// The holder's note.
    pub note: Note,
    /// The principal that owns the claim.
    pub principal: PrincipalName,
}

/// A snapshot of a queued claim.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WaitingStatus {
    /// The claim, with its place in the queue.
    pub claim: ClaimAnswer,
    /// The principal that owns the claim.
    pub principal: PrincipalName,
    /// How long the claim has been queued, in lease time.
    pub waited_for: Duration,
}

/// The resources whose names start with a prefix and that have live claims.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Listing {
    /// The resources, in byte order of their names.
    pub resources: Vec<ResourceStatus>,
    /// The revision of the cluster's state when the first page was read. A watch from this revision
    /// does not miss any event.
    pub revision: Revision,
    /// The cluster's next token at that revision. The listing covers every lease with a smaller
    /// token, unless the lease ended before the last page was read.
    pub next_fencing_token: u64,
}

impl Client {
    /// Renews 1 to 5,000 claims: sets the deadline of each to now plus its ttl. Returns one result
    /// for each item, first for the tokens, then for the request ids, in order.
    ///
    /// Check [`ClaimAnswer::is_revoked`], because a revoked lease keeps its deadline.
    ///
    /// # Errors
    /// A claim that cannot be renewed yields a [`Refusal`] in the list. The whole call fails with:
    /// * [`Error::BadField`] if there are no items, or more than 5,000.
    /// * [`Error::Denied`] if the bearer token is invalid.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn renew(
        &self,
        tokens: &[FencingToken],
        request_ids: &[RequestId],
    ) -> Result<Vec<Result<ClaimAnswer, Refusal>>, Error> {
        let request = pb::RenewRequest {
            tokens: tokens.iter().map(|token| token.get()).collect(),
            request_ids: request_ids.iter().copied().map(id_to_wire).collect(),
            max_commit_delay: None,
        };
        let call =
            self.ask(Purpose::Claim, request, |mut to, it| async move { to.renew(it).await });
        let answer = call.await?;
        let asked = tokens.len() + request_ids.len();
        if answer.results.len() != asked {
            let why = format!("the server sent {} results for {asked} items", answer.results.len());
            return Err(outcome_unknown(why).into());
        }
        answer.results.into_iter().map(parse_renew_result).collect()
    }

    /// Releases a lease by its token. This never ends a newer lease on the same resource. The
    /// lock-delay of the lease applies.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `resource` is not a valid name.
    /// * [`Error::Refused`] if the token was never issued ([`Refusal::TokenNotFound`]), or belongs
    ///   to another resource ([`Refusal::WrongResource`]), another principal
    ///   ([`Refusal::NotOwner`]) or a shared lease ([`Refusal::SharedToken`]).
    /// * [`Error::Denied`] if the bearer token is invalid.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn release(
        &self,
        resource: &str,
        token: FencingToken,
    ) -> Result<ReleaseResult, Error> {
        self.release_with(resource, token, false).await
    }

    /// Like [`release`](Self::release), but the lock-delay does not apply if `work_stopped` is
    /// true.
    ///
    /// # Errors
    /// The same as for [`release`](Self::release). A lease that has already ended is not an error.
    pub async fn release_with(
        &self,
        resource: &str,
        token: FencingToken,
        work_stopped: bool,
    ) -> Result<ReleaseResult, Error> {
        let resource = ResourceName::new(resource)?.to_string();
        let request =
            pb::ReleaseRequest { resource, token: token.get(), work_stopped, is_abandoned: false };
        let call =
            self.ask(Purpose::Claim, request, |mut to, it| async move { to.release(it).await });
        let answer = call.await?;
        Ok(ReleaseResult { was_held: answer.was_held, revision: Revision(answer.revision) })
    }

    /// Ends a claim, waiting or held, by its request id. If the cluster does not know the id yet,
    /// it refuses an Acquire that arrives later with this id.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `request` is [`RequestId::HIDDEN`].
    /// * [`Error::Denied`] if the bearer token is invalid.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn cancel(&self, request: RequestId) -> Result<CancelResult, Error> {
        self.cancel_with(request, false).await
    }

    /// Like [`cancel`](Self::cancel), but the lock-delay does not apply if `work_stopped` is true.
    ///
    /// # Errors
    /// The same as for [`cancel`](Self::cancel). A claim that has already ended is not an error.
    pub async fn cancel_with(
        &self,
        request: RequestId,
        work_stopped: bool,
    ) -> Result<CancelResult, Error> {
        let request = pb::CancelRequest {
            request_id: id_to_wire(request),
            work_stopped,
            is_abandoned: false,
        };
        let call =
            self.ask(Purpose::Claim, request, |mut to, it| async move { to.cancel(it).await });
        let answer = call.await?;
        Ok(CancelResult {
            was_live: answer.was_live,
            released_token: FencingToken::new(answer.released_token),
            revision: Revision(answer.revision),
        })
    }

    /// Replaces the note of a claim. A delayed copy of this request can replace a later note.
    /// [`LeaseGuard::set_note`](crate::LeaseGuard::set_note) prevents that.
    ///
    /// # Errors
    /// * [`Error::BadField`] if the note is not a single line of at most 1,024 bytes.
    /// * [`Error::Refused`] if the claim has ended ([`Refusal::Ended`]), or the note exceeds a
    ///   quota ([`Refusal::TooManyNotes`]).
    /// * [`Error::Denied`] if the client does not own the claim, or lacks the `hold` permission.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn set_note(&self, request: RequestId, note: &str) -> Result<(), Error> {
        self.set_note_numbered(request, note, 0).await
    }

    pub(crate) async fn set_note_numbered(
        &self,
        request: RequestId,
        note: &str,
        sequence: u64,
    ) -> Result<(), Error> {
        let (request_id, note) = (id_to_wire(request), Note::new(note)?.to_string());
        let request = pb::SetNoteRequest { request_id, note, sequence };
        let call =
            self.ask(Purpose::Claim, request, |mut to, it| async move { to.set_note(it).await });
        call.await?;
        Ok(())
    }

    /// Reads one resource, linearizably. With the name of a slot, such as `orders#3`, it reads
    /// only that slot.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `resource` is not a valid name. A free resource is not an error.
    /// * [`Error::Denied`] if the client lacks the `inspect` permission.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn get(&self, resource: &str) -> Result<ResourceStatus, Error> {
        Ok(self.get_with_revision(resource).await?.0)
    }

    pub(crate) async fn get_with_revision(
        &self,
        resource: &str,
    ) -> Result<(ResourceStatus, Revision), Error> {
        let resource = ResourceName::new(resource)?;
        let request = pb::GetRequest { resource: resource.to_string() };
        let call = self.ask(Purpose::Read, request, |mut to, it| async move { to.get(it).await });
        let pb::GetResponse { state, revision } = call.await?;
        let named =
            pb::ResourceState { resource: resource.to_string(), ..state.unwrap_or_default() };
        Ok((resource_status(named).map_err(unreadable)?, Revision(revision)))
    }

    /// Lists the resources that have live claims and whose names start with `prefix`. Reads all
    /// pages: each is linearizable, but pages can have different revisions.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `prefix` is invalid.
    /// * [`Error::Denied`] if the client lacks the `inspect` permission.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    pub async fn list(&self, prefix: &str) -> Result<Listing, Error> {
        self.list_of(prefix, "").await
    }

    /// Lists the claims of `principal`, one item per claim. The claim is in `lease`, `queue` or
    /// `lock_delays`. With an empty `principal`, this is the same as [`list`](Self::list).
    ///
    /// # Errors
    /// As for `list`. Filtering by principal also fails with [`Error::Denied`] if the client lacks
    /// the `force` permission.
    pub async fn list_of(&self, prefix: &str, principal: &str) -> Result<Listing, Error> {
        let mut page_token = String::new();
        let mut listing = self.list_page(prefix, principal, &mut page_token).await?;
        while !page_token.is_empty() {
            let page = self.list_page(prefix, principal, &mut page_token).await?;
            listing.resources.extend(page.resources);
        }
        Ok(listing)
    }

    /// Reads one page of [`list_of`](Self::list_of), and advances `page_token`. The token is empty
    /// before the first page, and after the last one.
    pub(crate) async fn list_page(
        &self,
        prefix: &str,
        principal: &str,
        page_token: &mut String,
    ) -> Result<Listing, Error> {
        let request = pb::ListRequest {
            prefix: prefix.to_owned(),
            page_size: PAGE_SIZE,
            page_token: page_token.clone(),
            principal: principal.to_owned(),
        };
        let call = self.ask(Purpose::Read, request, |mut to, it| async move { to.list(it).await });
        let page = call.await?;
        let resources: Result<_, _> = page.resources.into_iter().map(resource_status).collect();
        let resources = resources.map_err(unreadable)?;
        next_page(page_token, page.next_page_token)?;
        let (revision, next_fencing_token) = (Revision(page.revision), page.next_fencing_token);
        Ok(Listing { resources, revision, next_fencing_token })
    }

    /// The id of the cluster that this client uses. Waits until one of its nodes responds.
    ///
    /// # Errors
    /// * [`Fault::OtherCluster`] if the endpoints belong to several clusters, or not to the
    ///   configured one.
    /// * Another [`Error::Fault`] if no initialised node responds within the request timeout.
    pub async fn cluster_id(&self) -> Result<ClusterId, Error> {
        let call = self.call(Purpose::Read, |channel| async move {
            let answer = ClusterServiceClient::new(channel).status(pb::StatusRequest {}).await?;
            let uninitialised = |_| Fault::NoLeader { leader_address: None }.into();
            ClusterId::new(&answer.get_ref().cluster_id).map_err(uninitialised)
        });
        call.await
    }
}

fn parse_renew_result(raw: pb::RenewResult) -> Result<Result<ClaimAnswer, Refusal>, Error> {
    match renewed(raw).map_err(unreadable)? {
        Ok(claim) => Ok(Ok(claim)),
        Err(Problem::Refusal(refusal)) => Ok(Err(refusal)),
        Err(other) => Err(other.into()),
    }
}

fn resource_status(state: pb::ResourceState) -> Result<ResourceStatus, BadField> {
    let duration = |field, raw: Option<_>| {
        raw.map(|raw| leasehold_api::std_from_duration(field, &raw)).transpose()
    };
    let other = |lease: &pb::Lease| {
        let (note, principal) = (Note::new(&lease.note)?, PrincipalName::new(&lease.principal)?);
        Ok(LeaseStatus { lease: answer_from_lease(lease)?, note, principal })
    };
    let waiting = |claim: pb::Waiting| {
        let principal = PrincipalName::new(&claim.principal)?;
        let waited_for = duration("waited_for", claim.waited_for)?.unwrap_or_default();
        let claim = pb::Claim { state: Some(pb::claim::State::Waiting(Box::new(claim))) };
        answer_from_claim(&claim).map(|claim| WaitingStatus { claim, principal, waited_for })
    };
    let lock_delay = |lease: &pb::LeaseInLockDelay| {
        let ends_in = duration("ends_in", lease.ends_in)?.unwrap_or_default();
        Ok(LeaseInLockDelay {
            token: FencingToken::from_wire(lease.token)?,
            holder: Holder::new(&lease.holder)?,
            principal: PrincipalName::new(&lease.principal)?,
            slot: lease.slot,
            ends_in_ms: u64::try_from(ends_in.as_millis()).unwrap_or(u64::MAX),
        })
    };
    Ok(ResourceStatus {
        resource: ResourceName::new(&state.resource)?,
        lease: state.lease.as_ref().map(answer_from_lease).transpose()?,
        note: Note::new(state.lease.as_ref().map_or("", |lease| &lease.note))?,
        principal: PrincipalName::new(&state.principal)?,
        held_for: duration("held_for", state.held_for)?,
        queue_length: state.queue_length,
        holder_count: state.holder_count,
        slot_map: state.slot_map.map(SlotMap::try_from).transpose()?,
        other_leases: state.other_leases.iter().map(other).collect::<Result<_, BadField>>()?,
        queue: state.queue.into_iter().map(waiting).collect::<Result<_, _>>()?,
        lock_delay_count: state.lock_delay_count,
        lock_delays: state.lock_delays.iter().map(lock_delay).collect::<Result<_, BadField>>()?,
        lock_delay_ends_in: duration("lock_delay_ends_in", state.lock_delay_ends_in)?,
    })
}
