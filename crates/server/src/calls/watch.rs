//! The Watch call: a stream of all events after a revision, past and future.
//!
//! A watch is a cursor into the hub's buffer of recent events, not a queue. It advances only as
//! fast as its client reads, so a slow client costs no memory. If events that it still needs were
//! dropped from the buffer, it ends with `REVISION_NOT_RETAINED`.
//!
//! Watches are scheduled fairly. Each runs in its own task, because otherwise a client that stops
//! reading would keep its turn forever.
//!
//! A node that was removed or partitioned does not receive events, and a node with a hung disk
//! cannot apply them. So a watch ends with `NO_LEADER` if its node has no leader for some time, or
//! cannot confirm its progress. The client then resumes on another node.

use std::sync::Arc;

use futures_util::stream::{self, BoxStream, StreamExt};
use leasehold_access::rpcs::{self, Rpc};
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{CheckedWatch, Problem, event_to_wire, timestamp_from_ms};
use leasehold_host::{Context, HeldBytes};
use leasehold_limits::QuotaPermit;
use leasehold_raft::Subscriber;
use leasehold_types::{Event, Fault, Revision, WatchRefusal, split_slot};
use prost::Message as _;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tonic::Status;

use crate::admission::Policy;
use crate::hub::NextEvent;
use crate::leadership::Cluster;
use crate::pipeline::{Call, Pipeline};

/// Maximum number of events in one message. With the longest names and notes, they take 200 kB.
const EVENTS_PER_MESSAGE: usize = 128;

pub(crate) type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

impl Call for pb::WatchRequest {
    const RPC: Rpc = rpcs::WATCH;
    const POLICY: Policy = Policy::RateLimited;
    type Response = WatchStream;

    fn name(&self) -> &str {
        &self.prefix
    }

    /// A watch of one resource needs the same permission as a Get.
    fn rpc(&self) -> Rpc {
        if self.exact { rpcs::GET } else { Self::RPC }
    }

    async fn serve(
        self,
        pipeline: &Arc<Pipeline>,
        context: Context,
    ) -> Result<Self::Response, Problem> {
        let (node, rpc) = (&pipeline.node, self.rpc());
        let CheckedWatch { prefix, after, exact } = self.try_into()?;
        let permit = pipeline.admission.permit_watch(&context)?;
        // Makes sure that `current` includes every outcome that any node had returned before this
        // call.
        node.barrier().await?;
        let current = node.query(|state| state.revision()).await?;
        let start = after.unwrap_or(current);
        if start > current {
            return Err(
                WatchRefusal::InFuture { asked: start.0, current_revision: current.0 }.into()
            );
        }
        // Refuse revisions from before this cluster's first one. They belong to a lost cluster, so
        // the watch would never see the end of that cluster's leases. Revision 0 is valid in any
        // cluster.
        let oldest = node.initial_state().map_or(current, |state| state.revision());
        if (1..oldest.0).contains(&start.0) {
            return Err(
                WatchRefusal::NotRetained { asked: start.0, oldest_revision: oldest.0 }.into()
            );
        }
        pipeline.hub.read(start).await?;
        let cursor = Cursor {
            pipeline: pipeline.clone(),
            context,
            rpc,
            prefix,
            exact,
            read: start,
            next_event: None,
            sent_at: node.runtime().now(),
            cluster: pipeline.cluster.clone(),
            gives_up_at: None,
            reached: pipeline.hub.reached(),
            _permit: permit,
        };
        let first = pb::WatchResponse { events: Vec::new(), revision: start.0 };
        let (sender, mut receiver) = mpsc::channel(1);
        node.runtime().spawn(Box::pin(cursor.run(sender)));
        let others = stream::poll_fn(move |context| receiver.poll_recv(context));
        let others = others.map(|next| next.map(|(message, _held)| message));
        Ok(stream::once(async { Ok(first) }).chain(others).boxed())
    }
}

struct Cursor {
    pipeline: Arc<Pipeline>,
    context: Context,
    rpc: Rpc,
    prefix: String,
    /// Whether `prefix` must match the resource name exactly.
    exact: bool,
    /// The watch has read all events up to this revision.
    read: Revision,
    /// For a watch of one resource: a revision, and a subscription to the resource's first event
    /// after that revision.
    next_event: Option<(Revision, NextEvent)>,
    sent_at: Instant,
    cluster: Subscriber<Cluster>,
    /// The deadline at which the watch ends if there is still no leader.
    gives_up_at: Option<Instant>,
    reached: Subscriber<Revision>,
    _permit: QuotaPermit,
}

impl Cursor {
    /// Sends messages until the first error, or until the client is gone.
    async fn run(mut self, sender: mpsc::Sender<Result<(pb::WatchResponse, HeldBytes), Status>>) {
        while let Ok(room) = sender.reserve().await {
            let next = tokio::select! {
                biased;
                () = sender.closed() => return,
                next = self.next_message() => next,
            };
            let bytes = |it: &pb::WatchResponse| it.encoded_len() + size_of_val(&it.events[..]);
            match next.and_then(|it| self.context.call.hold(bytes(&it)).map(|held| (it, held))) {
                Ok(message) => room.send(Ok(message)),
                Err(problem) => return room.send(Err(problem.into())),
            }
        }
    }

    /// Waits for a turn, and reads the next events. Also returns the revision that it has reached.
    async fn read_events(&self) -> Result<(Vec<pb::Event>, Revision), Problem> {
        let Pipeline { hub, history, admission, .. } = &*self.pipeline;
        let _turn = admission.watch_turns.acquire(self.context.source()).await?;
        let chunk = hub.read(self.read).await?;
        let (resource, slot) = split_slot(&self.prefix);
        let (mut events, reached) = chunk.matching(resource, EVENTS_PER_MESSAGE);
        events.retain(|event| match event.resource.as_str() {
            name if name == resource => slot.is_none() || event.slot == slot,
            name => !self.exact && name.starts_with(&self.prefix),
        });
        let times = history.view();
        let to_wire = |it: &Event| pb::Event {
            time: Some(timestamp_from_ms(times.time_of(it.at))),
            principal: match it.principal.as_str() {
                "" => String::new(),
                name if self.context.may_see_principals(it.resource.as_str()) => name.to_owned(),
                _ => String::new(),
            },
            ..event_to_wire(it)
        };
        Ok((events.into_iter().map(to_wire).collect(), reached))
    }

    /// Returns whether the hub has more to read. A watch of one resource first skips the revisions
    /// in which that resource had no event.
    async fn is_behind(&mut self) -> Result<bool, Fault> {
        loop {
            // Mark the revision as seen before reading, so that a batch that arrives during the
            // read wakes this task.
            let reached = *self.reached.borrow_and_update();
            match &self.next_event {
                Some((after, next)) if *after <= self.read => {
                    let before_event = *next.borrow();
                    self.read = self.read.max(before_event.unwrap_or(reached));
                    if before_event.is_none() {
                        return Ok(false);
                    }
                }
                Some(_) => return Ok(true),
                None if self.exact => {}
                None => return Ok(reached > self.read),
            }
            let (resource, _) = split_slot(&self.prefix);
            self.next_event = Some(self.pipeline.hub.next_event(resource.to_owned()).await?);
        }
    }

    async fn next_message(&mut self) -> Result<pb::WatchResponse, Problem> {
        let pipeline = self.pipeline.clone();
        let Pipeline { node, stopping, timing, leaderless_max, .. } = &*pipeline;
        let runtime = node.runtime();
        let events = loop {
            if stopping.is_cancelled() {
                return Err(Fault::ShuttingDown.into());
            }
            let is_behind = self.is_behind().await?;
            let mut events = Vec::new();
            if is_behind {
                (events, self.read) = self.read_events().await?;
            }
            self.context.authorize(&self.rpc, &self.prefix)?;
            if !events.is_empty() {
                break events;
            }
            let progress_at = self.sent_at + timing.watch_progress;
            if progress_at <= runtime.now() {
                Box::pin(confirm_progress(&pipeline)).await?;
                break events;
            }
            if is_behind {
                continue;
            }
            self.gives_up_at = match self.cluster.borrow_and_update().leader.is_some() {
                true => None,
                false => self.gives_up_at.or_else(|| Some(runtime.now() + *leaderless_max)),
            };
            let changed = async {
                match &mut self.next_event {
                    Some((_, next)) => next.changed().await,
                    None => self.reached.changed().await,
                }
            };
            tokio::select! {
                biased;
                changed = changed => changed.map_err(|_| Fault::ShuttingDown)?,
                () = runtime.sleep_until(progress_at) => {}
                Ok(()) = self.cluster.changed() => {}
                () = self.context.rules_changed() => {}
                () = runtime.sleep_until_some(self.gives_up_at) => {
                    return Err(Fault::NoLeader { leader_address: None }.into());
                }
                () = stopping.cancelled() => return Err(Fault::ShuttingDown.into()),
            }
        };
        self.sent_at = runtime.now();
        Ok(pb::WatchResponse { events, revision: self.read.0 })
    }
}

/// Fails unless this node is up to date with a majority. Many watches share one confirmation.
async fn confirm_progress(pipeline: &Pipeline) -> Result<(), Fault> {
    let Pipeline { node, stopping, timing, confirmed_at, .. } = pipeline;
    if node.runtime().now() - *confirmed_at.lock() >= timing.watch_progress / 2 {
        stopping.run_until_cancelled(node.barrier()).await.ok_or(Fault::ShuttingDown)??;
        *confirmed_at.lock() = node.runtime().now();
    }
    Ok(())
}
