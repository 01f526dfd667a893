//! Holds the worker's own lease, and reports the other workers to the balancer.

use std::pin::pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::try_join;
use leasehold_types::{BadField, ClaimState, FencingToken, LeaseKind, WorkerNote};
use tokio::sync::{mpsc, watch};

use super::balancer::Event;
use super::group::{Change, Member, Rank};
use super::options::Options;
use crate::error::Error;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::handles::unary::{Listing, ResourceStatus};
use crate::lease::handles::watch::{OnOutage, WatchEvent, WatchEventKind};
use crate::lease::rules::claim::WorkReport;

/// The lease of a dead worker ends within its ttl plus this time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

pub(super) struct Membership<'a> {
    pub(super) options: &'a Options,
    pub(super) events: mpsc::UnboundedSender<Event>,
    /// The note that the balancer asks for.
    pub(super) notes: watch::Receiver<WorkerNote>,
}

/// The worker's own lease. No work runs under it, so it needs no lock-delay.
struct WorkerLease(LeaseGuard);

impl Drop for WorkerLease {
    fn drop(&mut self) {
        let is_abandoned = self.0.stop_reason().is_some();
        drop(self.0.send_end(WorkReport { work_stopped: true, is_abandoned }));
    }
}

impl Membership<'_> {
    /// Joins the group, and joins again after each loss or error.
    pub(super) async fn run(&self) -> Result<!, Error> {
        loop {
            if let Err(error) = self.serve().await {
                self.send(Event::Detached);
                self.options.pause_after(error).await?;
            }
        }
    }

    /// Joins the group, and returns when the worker's lease gets a stop notice.
    ///
    /// An error releases the lease, which needs no permission. Otherwise the others would leave
    /// shards to a worker that cannot learn its share, or cannot announce its capacity.
    async fn serve(&self) -> Result<(), Error> {
        // Check before joining, so that a misconfigured worker does not disturb the group.
        self.check_count(None).await?;
        let note = *self.notes.borrow();
        let WorkerLease(lease) = &WorkerLease(self.acquire(note).await?);
        let error = tokio::select! {
            biased;
            () = lease.notice() => Error::Closed,
            Err(error) = self.announce(lease, note) => error,
            Err(error) = self.track_group(lease) => error,
        };
        if self.options.client().is_closed() {
            return Err(Error::Closed);
        }
        let Some(loss) = lease.stop_reason() else { return Err(error) };
        self.send(Event::Left(Some(format!("the lease of its worker ends: {loss}").into())));
        tracing::warn!(
            "{} could not keep its lease; the worker is stopping its shards and rejoining the group",
            lease.resource()
        );
        Ok(())
    }

    fn send(&self, event: Event) {
        self.events.send(event).expect("the worker outlives its membership");
    }

    /// Keeps the note of the worker's lease up to date.
    async fn announce(&self, lease: &LeaseGuard, mut note: WorkerNote) -> Result<!, Error> {
        let mut notes = self.notes.clone();
        loop {
            note = *notes.wait_for(|new| *new != note).await.map_err(|_| Error::Closed)?;
            lease.set_note(&note.to_string()).await?;
        }
    }

    async fn acquire(&self, note: WorkerNote) -> Result<LeaseGuard, Error> {
        let request = &self.options.membership;
        let mut lease = pin!(request.clone().note(&note.to_string()).into_future());
        let (name, limit) = (&request.target, request.ttl_or_default() + EXPIRY_MARGIN);
        if let Some(lease) = self.options.runtime().timeout(limit, &mut lease).await {
            return lease;
        }
        tracing::warn!(
            "{name} was not acquired within {limit:?}; unless the cluster is unavailable or full, \
             two live workers have the same name, so rename one of them"
        );
        lease.await
    }

    /// Lists the workers. Fails if an older worker or the holder of a shard uses a different shard
    /// count.
    async fn check_count(&self, own: Option<FencingToken>) -> Result<Listing, Error> {
        let Options { slot, prefix, note: WorkerNote { count, .. }, .. } = self.options;
        let (listing, (mut shards, revision)) =
            try_join(slot.client.list(prefix), slot.client.get_with_revision(&slot.target)).await?;
        // The shards must not be older than the listing, because a worker can get a shard, leave
        // its group, and still hold the shard.
        if own.is_some() && revision < listing.revision {
            shards = slot.client.get(&slot.target).await?;
        }
        let older = listing.resources.iter().filter_map(|status| {
            let member = member(status).filter(|it| own.is_none_or(|own| it.token < own))?;
            Some((&status.lease.as_ref()?.holder, member.note.count))
        });
        let leases = shards.lease.iter().chain(shards.other_leases.iter().map(|it| &it.lease));
        let holders = leases.filter_map(|lease| match lease.kind {
            LeaseKind::Slot { of } => Some((&lease.holder, of.get())),
            LeaseKind::Exclusive | LeaseKind::Shared => None,
        });
        if let Some((worker, other)) = older.chain(holders).find(|(_, other)| other != count) {
            let allowed = format!(
                "{other}, because the worker {worker} of {} uses that shard count; use the same \
                 count, or a group with a new name",
                slot.target
            );
            return Err(BadField::new("count", count.to_string(), allowed).into());
        }
        Ok(listing)
    }

    /// Lists and watches the group. While only the watch fails, the worker polls.
    async fn track_group(&self, lease: &LeaseGuard) -> Result<!, Error> {
        let options = self.options;
        let mut listing = self.check_count(Some(lease.token())).await?;
        options.has_joined.store(true, Ordering::Relaxed);
        loop {
            let ranked = |it: &ResourceStatus| Some((Rank::of(it.resource.as_str()), member(it)?));
            let members = listing.resources.iter().filter_map(ranked).collect();
            self.send(Event::Listed(lease.token(), lease.ttl(), members));
            if let Err(error) = self.watch(&listing).await {
                options.pause_after(error).await?;
            }
            listing = options.client().list(&options.prefix).await?;
        }
    }

    async fn watch(&self, listing: &Listing) -> Result<(), Error> {
        let (client, after) = (self.options.client(), Some(listing.revision));
        let mut events =
            client.start_watch(&self.options.prefix, false, after, OnOutage::End).await?;
        while let Some(event) = events.next().await.transpose()? {
            let rank = Rank::of(event.resource.as_str());
            change(&event).into_iter().for_each(|it| self.send(Event::Changed(rank, it)));
        }
        Ok(())
    }
}

fn member(status: &ResourceStatus) -> Option<Member> {
    let ClaimState::Held { token } = status.lease.as_ref()?.state else { return None };
    Some(Member { token, note: WorkerNote::parse(status.note.as_str())? })
}

/// Ignores the events of queued claims. A lease without a shard count is no member.
fn change(event: &WatchEvent) -> Option<Change> {
    let member = |token| WorkerNote::parse(event.note.as_str()).map(|note| Member { token, note });
    Some(match event.kind {
        WatchEventKind::Granted { token, .. } => member(token).map_or(Change::Left, Change::Joined),
        WatchEventKind::NoteSet { token } => member(token?).map_or(Change::Left, Change::NoteSet),
        WatchEventKind::Released { token: Some(_) } => Change::Left,
        WatchEventKind::Expired { token: Some(_) } => Change::Expired,
        _ => return None,
    })
}
