//! A stream of events that survives broken connections.
//!
//! The client remembers the revision of the last event that it delivered. If the connection breaks,
//! the client asks any node for the events after that revision. A message can contain several
//! events, and has a revision of its own. The client remembers the message's revision only after it
//! has delivered all these events, so that none is lost.

use std::pin::Pin;
use std::time::Duration;

use futures_util::{Stream, StreamExt};
use leasehold_api::{Problem, kind_from_wire, pb::lease::v1 as pb, std_from_duration};
use leasehold_types::{
    BadField, Fault, FencingToken, Holder, LeaseKind, Note, ResourceName, Revision,
};
use tonic::Streaming;

use crate::error::WatchError;
use crate::lease::client::Client;
use crate::lease::wire::unreadable;
use crate::transport::backoff::Backoff;
use crate::transport::identity::Purpose;

const PAUSE_FIRST: Duration = Duration::from_millis(20);
const PAUSE_LONGEST: Duration = Duration::from_secs(1);

/// A change of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchEvent {
    /// The revision of the event. No other event has the same one.
    pub revision: Revision,
    /// What happened.
    pub kind: WatchEventKind,
    /// The resource of the claim.
    pub resource: ResourceName,
    /// The holder's name, for people.
    pub holder: Holder,
    /// The number of the claim. All events of a claim have the same one.
    pub claim: u64,
    /// Who else may hold the resource.
    pub lease_kind: LeaseKind,
    /// The number of the slot, if the claim holds or held one.
    pub slot: Option<u32>,
    /// The note, if the claim was granted or its note was set.
    pub note: Note,
}

/// What happened to a claim.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchEventKind {
    /// The claim was granted, so it is now a lease.
    Granted {
        /// The fencing token of the lease.
        token: FencingToken,
        /// The ttl that the cluster applies.
        ttl: Duration,
    },
    /// The claim joined the queue.
    Queued {
        /// The ttl that the cluster applies.
        ttl: Duration,
    },
    /// The claim has another note.
    NoteSet {
        /// The fencing token, if the claim is a lease.
        token: Option<FencingToken>,
    },
    /// The client released or cancelled the claim.
    Released {
        /// The fencing token, if the claim was a lease.
        token: Option<FencingToken>,
    },
    /// The claim was not renewed in time, or its wait limit has passed.
    Expired {
        /// The fencing token, if the claim was a lease.
        token: Option<FencingToken>,
    },
}

/// The events of all claims on resources whose names start with a prefix, in order of revision,
/// each exactly once.
///
/// If the connection breaks, the watch continues on any node after the last delivered event. It
/// retries without limit. It ends with an error if the cluster no longer keeps the next events, or
/// if another cluster answers in its place, as after a restore.
pub struct Watch {
    events: Pin<Box<dyn Stream<Item = Result<WatchEvent, WatchError>> + Send>>,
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
    pub async fn next(&mut self) -> Option<Result<WatchEvent, WatchError>> {
        self.events.next().await
    }
}

impl Stream for Watch {
    type Item = Result<WatchEvent, WatchError>;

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
    /// [`WatchError`].
    pub async fn watch(&self, prefix: &str, after: Option<Revision>) -> Result<Watch, WatchError> {
        self.start_watch(prefix, false, after).await
    }

    /// With `exact`, `prefix` is the whole name.
    pub(crate) async fn start_watch(
        &self,
        prefix: &str,
        exact: bool,
        after: Option<Revision>,
    ) -> Result<Watch, WatchError> {
        let mut cursor = Cursor {
            client: self.clone(),
            prefix: prefix.to_owned(),
            exact,
            after,
            messages: None,
            events: Vec::new().into_iter(),
            covered: None,
        };
        cursor.open().await?;
        let started_after = cursor.after.unwrap_or_default();
        let events = futures_util::stream::unfold(Some(cursor), |cursor| async move {
            let mut cursor = cursor?;
            match cursor.next().await {
                Ok(event) => Some((Ok(event), Some(cursor))),
                Err(error) => Some((Err(error), None)),
            }
        });
        Ok(Watch { events: Box::pin(events), started_after })
    }
}

struct Cursor {
    client: Client,
    prefix: String,
    exact: bool,
    /// All events up to this revision were delivered.
    after: Option<Revision>,
    messages: Option<Streaming<pb::WatchResponse>>,
    events: std::vec::IntoIter<pb::Event>,
    /// The value that `after` gets when all of `events` are delivered.
    covered: Option<Revision>,
}

impl Cursor {
    async fn next(&mut self) -> Result<WatchEvent, WatchError> {
        loop {
            for raw in self.events.by_ref() {
                let event = event(raw).map_err(unreadable)?;
                if self.after.is_none_or(|after| event.revision > after) {
                    self.after = Some(event.revision);
                    return Ok(event);
                }
            }
            self.after = self.after.max(self.covered.take());
            self.receive().await?;
        }
    }

    /// Receives one message. If the stream has broken, opens a new one first.
    async fn receive(&mut self) -> Result<(), WatchError> {
        let mut backoff = Backoff::new(PAUSE_FIRST, PAUSE_LONGEST);
        let mut is_reported = false;
        loop {
            let is_reconnecting = self.messages.is_none();
            let outcome = match &mut self.messages {
                Some(messages) => read(messages.next().await),
                None => match self.open().await {
                    Ok(()) => return Ok(()),
                    Err(error) => Err(error),
                },
            };
            match outcome {
                Ok(message) => {
                    self.take(message);
                    return Ok(());
                }
                Err(WatchError::Fault(fault)) if !matches!(fault, Fault::OtherCluster { .. }) => {
                    tracing::debug!(%fault, "a watch lost its connection and connects again");
                    if is_reconnecting && !std::mem::replace(&mut is_reported, true) {
                        tracing::error!(%fault, "a watch reaches no node, so its last event may be outdated; it keeps trying");
                    }
                    self.messages = None;
                    let pause = backoff.pause(&*self.client.config().random);
                    self.client.config().runtime.sleep(pause).await;
                }
                Err(definite) => return Err(definite),
            }
        }
    }

    /// Opens a stream that continues after the last delivered event, and takes its first message.
    async fn open(&mut self) -> Result<(), WatchError> {
        let request = pb::WatchRequest {
            prefix: self.prefix.clone(),
            exact: self.exact,
            after_revision: self.after.map(|revision| revision.0),
        };
        // Waits for the first message too, because a node can accept the stream and then refuse the
        // watch.
        let call = self.client.ask(Purpose::Read, |mut client| {
            let request = request.clone();
            async move {
                let (metadata, mut messages, extensions) =
                    client.watch(request).await?.into_parts();
                let first = messages.next().await.transpose()?;
                Ok(tonic::Response::from_parts(metadata, (messages, first), extensions))
            }
        });
        let (messages, first) = call.await?;
        let first = first.ok_or_else(|| Fault::OutcomeUnknown {
            why: "the node closed the watch before its first message".into(),
        })?;
        self.messages = Some(messages);
        self.take(first);
        if self.after.is_none() {
            self.after = self.covered.filter(|_| self.events.as_slice().is_empty());
        }
        Ok(())
    }

    fn take(&mut self, message: pb::WatchResponse) {
        self.covered = Some(Revision(message.revision));
        self.events = message.events.into_iter();
    }
}

fn read(
    message: Option<Result<pb::WatchResponse, tonic::Status>>,
) -> Result<pb::WatchResponse, WatchError> {
    match message {
        Some(Ok(message)) => Ok(message),
        Some(Err(status)) => Err(Problem::from(&status).into()),
        None => Err(Fault::OutcomeUnknown { why: "the node closed the watch".into() }.into()),
    }
}

fn event(raw: pb::Event) -> Result<WatchEvent, BadField> {
    let pb::Event { revision, kind, resource, holder, token, ttl, claim, .. } = raw;
    let token = FencingToken::new(token);
    let ttl = || match &ttl {
        Some(ttl) => std_from_duration("ttl", ttl),
        None => Err(BadField::new("ttl", "nothing", "a duration")),
    };
    let kind = match pb::EventKind::try_from(kind).unwrap_or_default() {
        pb::EventKind::Granted => {
            let token = token.ok_or_else(|| BadField::new("token", "0", "1 or more"))?;
            WatchEventKind::Granted { token, ttl: ttl()? }
        }
        pb::EventKind::Queued => WatchEventKind::Queued { ttl: ttl()? },
        pb::EventKind::NoteSet => WatchEventKind::NoteSet { token },
        pb::EventKind::Released => WatchEventKind::Released { token },
        pb::EventKind::Expired => WatchEventKind::Expired { token },
        pb::EventKind::Unspecified => {
            return Err(BadField::new("kind", kind.to_string(), "a known kind of event"));
        }
    };
    Ok(WatchEvent {
        revision: Revision(revision),
        kind,
        resource: ResourceName::new(&resource)?,
        holder: Holder::new(&holder)?,
        claim,
        lease_kind: kind_from_wire(raw.lease_kind, raw.slots)?,
        slot: raw.slot,
        note: Note::new(&raw.note)?,
    })
}
