//! The Watch call: a stream of all events after a revision, past and future.
//!
//! A watch is a cursor into the hub's buffer of recent events, not a queue. It reads on only when
//! its client has room, so a slow client costs no memory. If events that it still needs were
//! dropped from the buffer, it ends with `REVISION_NOT_RETAINED`.
//!
//! A node that was removed or cut off hears of no event. So a watch ends with `NO_LEADER` if its
//! node knows no leader for some time, and the client goes on with another node.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use leasehold_access::rpcs;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::{CheckedWatch, Problem, event_to_wire};
use leasehold_host::{Context, Stopping};
use leasehold_net::Runtime;
use leasehold_types::{Caller, Fault, Revision, WatchRefusal};
use tokio::sync::watch;
use tokio::time::Instant;
use tonic::Status;

use super::Services;
use crate::hub::Hub;
use crate::leadership::Cluster;
use crate::timer::sleep_until;
use leasehold_limits::QuotaPermit;

/// Maximum number of events in one message. With the longest names and notes, they take 1.6 MB.
const EVENTS_PER_MESSAGE: usize = 1_000;

pub(super) type WatchStream = BoxStream<'static, Result<pb::WatchResponse, Status>>;

impl Services {
    pub(super) async fn watch_from(
        &self,
        request: pb::WatchRequest,
        client: Context,
        caller: Caller,
    ) -> Result<WatchStream, Problem> {
        let CheckedWatch { prefix, after, exact } = request.try_into()?;
        may_watch(&client, &prefix, exact)?;
        self.refuse_when_stopping()?;
        let permit = self.watches.take(caller)?;
        // Makes sure that `current` includes every outcome that any node had returned before this
        // call.
        self.node.barrier().await?;
        let current = self.node.query(|state| state.revision()).await?;
        let start = after.unwrap_or(current);
        if start > current {
            return Err(WatchRefusal::InFuture { asked: start.0, current: current.0 }.into());
        }
        // Smaller revisions are those of a lost cluster, whose leases end without an event here. 0
        // is no cluster's revision.
        let oldest = self.node.initial_state().map_or(current, |state| state.revision());
        if (1..oldest.0).contains(&start.0) {
            return Err(WatchRefusal::NotRetained { asked: start.0, oldest: oldest.0 }.into());
        }
        self.hub.read(start).await.map_err(|_| Fault::ShuttingDown)??;
        let cursor = Cursor {
            runtime: self.node.runtime().clone(),
            prefix,
            exact,
            client,
            at: start,
            told: start,
            told_at: self.node.runtime().now(),
            every: self.watch_progress,
            cluster: self.cluster.clone(),
            leaderless_max: self.leaderless_max,
            given_up_at: None,
            reached: self.hub.reached(),
            hub: self.hub.clone(),
            stopping: self.stopping.clone(),
            _permit: permit,
        };
        let first = pb::WatchResponse { events: Vec::new(), revision: start.0 };
        let rest = stream::unfold(Some(cursor), |cursor| async move {
            let mut cursor = cursor?;
            match cursor.next_message().await {
                Ok(message) => Some((Ok(message), Some(cursor))),
                Err(problem) => Some((Err(problem.into()), None)),
            }
        });
        Ok(stream::once(async { Ok(first) }).chain(rest).boxed())
    }
}

/// A watch of one resource needs the same right as a Get.
fn may_watch(client: &Context, prefix: &str, exact: bool) -> Result<(), Problem> {
    Ok(client.authorize(if exact { &rpcs::GET } else { &rpcs::WATCH }, prefix)?)
}

struct Cursor {
    runtime: Arc<dyn Runtime>,
    prefix: String,
    /// Whether `prefix` is the whole name.
    exact: bool,
    client: Context,
    /// The watch has read all events up to this revision.
    at: Revision,
    /// The last revision that was sent to the client.
    told: Revision,
    told_at: Instant,
    every: Duration,
    cluster: watch::Receiver<Cluster>,
    leaderless_max: Duration,
    /// When the watch ends if no leader is known until then.
    given_up_at: Option<Instant>,
    reached: watch::Receiver<Revision>,
    hub: Hub,
    stopping: Stopping,
    _permit: QuotaPermit,
}

impl Cursor {
    async fn next_message(&mut self) -> Result<pb::WatchResponse, Problem> {
        loop {
            if self.stopping.is_on() {
                return Err(Fault::ShuttingDown.into());
            }
            may_watch(&self.client, &self.prefix, self.exact)?;
            // Marked as seen before the read, so that a batch that arrives during the read wakes
            // this task.
            self.reached.borrow_and_update();
            let chunk = self.hub.read(self.at).await.map_err(|_| Fault::ShuttingDown)??;
            let (mut events, reached) = chunk.matching(&self.prefix, EVENTS_PER_MESSAGE);
            events.retain(|event| !self.exact || event.resource.as_str() == self.prefix);
            let advanced = reached > self.at;
            self.at = reached;
            if !events.is_empty() {
                let events = events.into_iter().map(event_to_wire).collect();
                return Ok(self.tell(events));
            }
            if advanced {
                continue;
            }
            self.given_up_at = match self.cluster.borrow_and_update().leader.is_some() {
                true => None,
                false => {
                    self.given_up_at.or_else(|| Some(self.runtime.now() + self.leaderless_max))
                }
            };
            tokio::select! {
                biased;
                changed = self.reached.changed() => changed.map_err(|_| Fault::ShuttingDown)?,
                () = self.runtime.sleep_until(self.told_at + self.every), if self.at > self.told => {
                    return Ok(self.tell(Vec::new()));
                }
                Ok(()) = self.cluster.changed() => {}
                () = self.client.rules_changed() => {}
                () = sleep_until(&self.runtime, self.given_up_at) => {
                    return Err(Fault::NoLeader { leader_address: None }.into());
                }
                () = self.stopping.begun() => return Err(Fault::ShuttingDown.into()),
            }
        }
    }

    fn tell(&mut self, events: Vec<pb::Event>) -> pb::WatchResponse {
        self.told = self.at;
        self.told_at = self.runtime.now();
        pb::WatchResponse { events, revision: self.at.0 }
    }
}
