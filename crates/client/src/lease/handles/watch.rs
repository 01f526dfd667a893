//! A stream of events that survives broken connections.
//!
//! The client remembers the revision of the last event that it delivered. If the connection breaks,
//! the client asks any node for the events after that revision. A message can contain several
//! events, and has its own revision. The client remembers the message's revision only after it has
//! delivered all these events, so that none is lost.

use std::pin::Pin;
use std::time::{Duration, SystemTime};

use futures_util::{Stream, StreamExt};
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_api::{kind_from_response, pb::lease::v1 as pb, std_from_duration};
use leasehold_types::{
    BadField, FencingToken, Holder, LeaseKind, Note, PrincipalName, ResourceName, Revision,
};
use tonic::Streaming;

use crate::config::CheckedConfig;
use crate::error::{Error, on_open_stream, outcome_unknown, unreadable};
use crate::lease::handles::client::Client;
use crate::transport::backoff::{Backoff, MAX_DELAY};
use crate::transport::identity::Purpose;

/// A node that sends nothing for this long is considered hung, because nodes report progress every
/// 5 s.
const STALL_TIMEOUT: Duration = Duration::from_secs(12);

/// A change of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct WatchEvent {
    /// The event's unique revision.
    pub revision: Revision,
    /// What happened.
    pub kind: WatchEventKind,
    /// The resource of the claim.
    pub resource: ResourceName,
    /// The human-readable holder name.
    pub holder: Holder,
    /// The claim's public id, which is the same in all its events.
    pub claim_id: u64,
    /// The kind of claim: exclusive, shared or slot.
    pub lease_kind: LeaseKind,
    /// The slot number, if the claim holds or held one.
    pub slot: Option<u32>,
    /// The note, if the claim was granted or its note was set.
    pub note: Note,
    /// A node's wall-clock time of the event. For display only.
    pub time: SystemTime,
    /// For a release: whether an operator has forced it.
    pub is_forced: bool,
    /// The principal that owns the claim. Empty for an anonymous owner, and without the `force`
    /// permission.
    pub principal: PrincipalName,
}

/// What happened to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum WatchEventKind {
    /// The claim was granted, so it is now a lease.
    #[non_exhaustive]
    Granted {
        /// The fencing token of the lease.
        token: FencingToken,
        /// The ttl that the cluster applies.
        ttl: Duration,
    },
    /// The claim joined the queue.
    #[non_exhaustive]
    Queued {
        /// The ttl that the cluster applies.
        ttl: Duration,
    },
    /// The client of a waiting claim has disconnected. Grants skip the claim, but it keeps its
    /// position in the queue.
    Disconnected,
    /// The client of a disconnected claim is back.
    Reconnected,
    /// The claim's note has changed.
    #[non_exhaustive]
    NoteSet {
        /// The fencing token, if the claim is a lease.
        token: Option<FencingToken>,
    },
    /// An operator has revoked the lease. It is still held, until it is released or expires.
    #[non_exhaustive]
    Revoked {
        /// The fencing token of the lease.
        token: FencingToken,
    },
    /// The client released or cancelled the claim, or an operator has ended it.
    #[non_exhaustive]
    Released {
        /// The fencing token, if the claim was a lease.
        token: Option<FencingToken>,
    },
    /// The claim was not renewed in time, or its wait limit has passed.
    #[non_exhaustive]
    Expired {
        /// The fencing token, if the claim was a lease.
        token: Option<FencingToken>,
    },
}

/// The events of all claims on resources whose names start with a prefix, in order of revision,
/// each exactly once. The watch skips events of a kind that a newer server has added.
///
/// If the connection breaks, the watch continues on any node after the last delivered event. It
/// retries without limit. It ends with an error if the cluster no longer keeps the next events, or
/// if another cluster replaces this one, for example after a restore.
pub struct Watch {
    events: Pin<Box<dyn Stream<Item = Result<WatchEvent, Error>> + Send>>,
    started_after: Revision,
}

impl std::fmt::Debug for Watch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Watch").field("started_after", &self.started_after).finish_non_exhaustive()
    }
}

impl Watch {
    /// The revision at which the watch started. All later events are delivered.
    pub fn started_after(&self) -> Revision {
        self.started_after
    }

    /// The next event; `None` after an error ended the watch. Cancel safe.
    ///
    /// # Errors
    /// * [`Error::Watch`] if the cluster no longer retains the next events. Call [`Client::list`],
    ///   and watch again from its revision.
    /// * [`Error::Denied`] if the client has lost its permission, or has no valid bearer token.
    /// * [`Error::Fault`] if another cluster has replaced this one, or an event is malformed. An
    ///   outage is not an error: the watch reconnects.
    pub async fn next(&mut self) -> Option<Result<WatchEvent, Error>> {
        self.events.next().await
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent, Error>;

    fn poll_next(
        mut self: Pin<&mut Self>,
        context: &mut std::task::Context<'_>,
    ) -> std::task::Poll<Option<Self::Item>> {
        self.events.as_mut().poll_next(context)
    }
}

impl Client {
    /// Watches the claims on resources whose names start with `prefix`. Delivers the events after
    /// revision `after`, or from now on if it is `None`. Returns when a node has started the watch.
    ///
    /// # Errors
    /// * [`Error::BadField`] if `prefix` is invalid.
    /// * [`Error::Watch`] if the revision `after` is no longer retained, or is in the future.
    /// * [`Error::Denied`] if the client lacks the `inspect` permission.
    /// * [`Error::Fault`] if no definite response arrives within the request timeout.
    ///
    /// # Examples
    /// ```no_run
    /// # use leasehold_client::*;
    /// # async fn example(client: Client) -> Result<(), Error> {
    /// // Start at the revision of the listing, so that no event is missed.
    /// let listing = client.list("jobs/").await?;
    /// let mut watch = client.watch("jobs/", Some(listing.revision)).await?;
    /// while let Some(event) = watch.next().await.transpose()? {
    ///     println!("{}: {:?}", event.resource, event.kind);
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn watch(&self, prefix: &str, after: Option<Revision>) -> Result<Watch, Error> {
        self.start_watch(prefix, false, after, OnOutage::Retry).await
    }

    /// Starts a watch. If `exact` is true, `prefix` is the whole resource name.
    pub(crate) async fn start_watch(
        &self,
        prefix: &str,
        exact: bool,
        after: Option<Revision>,
        on_outage: OnOutage,
    ) -> Result<Watch, Error> {
        let request = pb::WatchRequest { prefix: prefix.to_owned(), exact, after_revision: None };
        let cursor = Cursor::open(self, &request, after).await?;
        let started_after = cursor.after.unwrap_or_default();
        let events = futures_util::stream::unfold(Some(cursor), move |cursor| async move {
            let mut cursor = cursor?;
            match cursor.next(on_outage).await {
                Ok(event) => Some((Ok(event), Some(cursor))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(Watch { events: Box::pin(events), started_after })
    }
}

/// What a watch does if it cannot reconnect within the request timeout.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnOutage {
    Retry,
    /// End with the fault, for a caller that must not rely on old events.
    End,
}

/// An open stream, and the position in it.
struct Cursor {
    client: Client,
    request: pb::WatchRequest,
    /// All events up to this revision were delivered.
    after: Option<Revision>,
    messages: Streaming<pb::WatchResponse>,
    events: std::vec::IntoIter<pb::Event>,
    /// The value that `after` gets when all of `events` are delivered.
    covered: Revision,
}

impl Cursor {
    /// Opens a stream of the events after the revision `after`.
    async fn open(
        client: &Client,
        request: &pb::WatchRequest,
        after: Option<Revision>,
    ) -> Result<Self, Error> {
        let after_revision = after.map(|revision| revision.0);
        let request = pb::WatchRequest { after_revision, ..request.clone() };
        // Waits for the first message too, because a node can accept the stream and then refuse the
        // watch.
        let call = client.call(Purpose::Read, |channel| {
            let (mut node, request) = (LeaseServiceClient::new(channel), request.clone());
            async move {
                let mut messages = node.watch(request).await?.into_inner();
                Ok((messages.message().await.map_err(on_open_stream)?, messages))
            }
        });
        let (first, messages) = call.await?;
        let first = first.ok_or_else(closed)?;
        let covered = Revision(first.revision);
        let after = after.or(first.events.is_empty().then_some(covered));
        let (client, events) = (client.clone(), first.events.into_iter());
        Ok(Self { client, request, after, messages, events, covered })
    }

    async fn next(&mut self, on_outage: OnOutage) -> Result<WatchEvent, Error> {
        loop {
            for raw in self.events.by_ref() {
                let revision = Some(Revision(raw.revision));
                if revision > self.after {
                    self.after = revision;
                    if let Some(event) = event(raw).map_err(unreadable)? {
                        return Ok(event);
                    }
                }
            }
            self.after = self.after.max(Some(self.covered));
            let runtime = &self.client.config().runtime;
            let message = runtime.timeout(STALL_TIMEOUT, self.messages.message()).await;
            match message.unwrap_or(Ok(None)) {
                Ok(Some(pb::WatchResponse { events, revision, .. })) => {
                    (self.events, self.covered) = (events.into_iter(), Revision(revision));
                }
                Ok(None) => self.resume(closed(), on_outage).await?,
                Err(status) => self.resume(on_open_stream(status), on_outage).await?,
            }
        }
    }

    /// Reconnects after the stream failed with `error`.
    async fn resume(&mut self, mut error: Error, on_outage: OnOutage) -> Result<(), Error> {
        let CheckedConfig { runtime, random, .. } = self.client.config().clone();
        let (mut backoff, mut is_logged) = (Backoff::up_to(MAX_DELAY), false);
        while error.is_outage() {
            tracing::debug!(%error, "a watch lost its connection and is reconnecting");
            runtime.sleep(backoff.pause(&*random)).await;
            error = match Self::open(&self.client, &self.request, self.after).await {
                Ok(cursor) => {
                    *self = cursor;
                    return Ok(());
                }
                Err(error) if on_outage == OnOutage::End => return Err(error),
                Err(error) => error,
            };
            if error.is_outage() && !std::mem::replace(&mut is_logged, true) {
                tracing::error!(
                    fault = %error,
                    "a watch cannot reach any node, so its last event may be stale; retrying"
                );
            }
        }
        Err(error)
    }
}

fn closed() -> Error {
    outcome_unknown("the node closed the watch").into()
}

/// Converts an event. `None` if a newer server has added its kind.
fn event(raw: pb::Event) -> Result<Option<WatchEvent>, BadField> {
    let pb::Event { revision, kind, resource, holder, token, ttl, claim_id, .. } = raw;
    let token = FencingToken::new(token);
    let held = || token.ok_or_else(|| BadField::new("token", "0", "1 or more"));
    let ttl = || match &ttl {
        Some(ttl) => std_from_duration("ttl", ttl),
        None => Err(BadField::new("ttl", "nothing", "a duration")),
    };
    let Ok(known) = pb::EventKind::try_from(kind) else { return Ok(None) };
    let kind = match known {
        pb::EventKind::Granted => WatchEventKind::Granted { token: held()?, ttl: ttl()? },
        pb::EventKind::Revoked => WatchEventKind::Revoked { token: held()? },
        pb::EventKind::Queued => WatchEventKind::Queued { ttl: ttl()? },
        pb::EventKind::Disconnected => WatchEventKind::Disconnected,
        pb::EventKind::Reconnected => WatchEventKind::Reconnected,
        pb::EventKind::NoteSet => WatchEventKind::NoteSet { token },
        pb::EventKind::Released => WatchEventKind::Released { token },
        pb::EventKind::Expired => WatchEventKind::Expired { token },
        pb::EventKind::Unspecified => {
            return Err(BadField::new("kind", kind.to_string(), "a known kind of event"));
        }
    };
    Ok(Some(WatchEvent {
        revision: Revision(revision),
        kind,
        resource: ResourceName::new(&resource)?,
        holder: Holder::new(&holder)?,
        claim_id,
        lease_kind: kind_from_response(raw.lease_kind, raw.slots)?,
        slot: raw.slot,
        note: Note::new(&raw.note)?,
        time: raw.time.and_then(|time| time.try_into().ok()).unwrap_or(SystemTime::UNIX_EPOCH),
        is_forced: raw.is_forced,
        principal: PrincipalName::new(&raw.principal)?,
    }))
}
