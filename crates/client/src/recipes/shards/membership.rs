//! Holds the worker's own lease, watches the other workers, and computes this worker's share.

use std::convert::Infallible;
use std::pin::pin;
use std::time::Duration;

use leasehold_types::{BadField, FencingToken, Holder, LeaseKind, Standing};
use tokio::sync::watch;
use tokio::time::Instant;

use super::ShardsBuilder;
use super::group::{Group, Share, WorkerNote};
use crate::error::Error;
use crate::lease::claim::WorkReport;
use crate::lease::guard::LeaseGuard;
use crate::lease::unary::Listing;

/// The lease of a dead worker ends within its ttl plus this time.
const EXPIRY_MARGIN: Duration = Duration::from_secs(2);

pub(super) struct Membership<'a> {
    pub(super) options: &'a ShardsBuilder,
    pub(super) share: watch::Sender<Share>,
    pub(super) failing_until: &'a watch::Sender<Instant>,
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
    /// Joins the group, and joins again after each loss.
    pub(super) async fn run(&self) -> Result<Infallible, Error> {
        let (options, name) = (self.options, &self.options.membership.target);
        // Check before joining, so that a misconfigured worker does not disturb the group.
        while let Err(error) = self.check_count(None).await {
            if !error.is_outage() {
                return Err(error);
            }
            options.pause_after(error).await?;
        }
        loop {
            let WorkerLease(lease) = &WorkerLease(self.acquire().await?);
            tokio::select! {
                biased;
                () = lease.notice() => {}
                failure = self.announce_failures(lease) => return failure,
                failure = self.track_group(lease) => return failure,
            }
            if options.client().is_closed() {
                return Err(Error::Closed);
            }
            let why = lease.stop_reason().map(|loss| loss.to_string()).unwrap_or_default();
            let trouble = format!("the lease of its worker ends: {why}");
            self.share.send_modify(|share| *share = Err(trouble.into()));
            tracing::warn!(
                "{name} could not keep its lease; the worker is stopping its shards and \
                rejoining the group"
            );
        }
    }

    fn note(&self, is_failing: bool) -> String {
        let ShardsBuilder { count, at_most, .. } = *self.options;
        WorkerNote { count, at_most, is_failing }.to_string()
    }

    /// Keeps the word `failing` in the worker's note until `failing_until` passes.
    async fn announce_failures(&self, lease: &LeaseGuard) -> Result<Infallible, Error> {
        let runtime = &self.options.client().config().runtime;
        let (mut changes, mut until) = (self.failing_until.subscribe(), None);
        loop {
            let was_failing = until.is_some();
            until = tokio::select! {
                biased;
                Ok(()) = changes.changed() => until.max(Some(*changes.borrow())),
                () = runtime.sleep_until_some(until) => None,
            };
            if until.is_some() != was_failing {
                let note = self.note(until.is_some());
                self.options.retry(|| lease.set_note(&note)).await?;
            }
        }
    }

    async fn acquire(&self) -> Result<LeaseGuard, Error> {
        let request = self.options.membership.clone().note(&self.note(false));
        let mut lease = pin!(self.options.retry(|| request.clone().into_future()));
        let (name, limit) = (&request.target, request.ttl_or_default() + EXPIRY_MARGIN);
        if let Some(lease) = request.client.config().runtime.timeout(limit, &mut lease).await {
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
        let ShardsBuilder { slot, prefix, count, .. } = self.options;
        let listing = slot.client.list(prefix).await?;
        let shards = slot.client.get(&slot.target).await?;
        let older = workers(&listing).filter(|(token, ..)| own.is_none_or(|own| *token < own));
        let leases = shards.lease.iter().chain(shards.other_leases.iter().map(|it| &it.lease));
        let holders = leases.filter_map(|lease| match lease.kind {
            LeaseKind::Slot { of } => Some((&lease.holder, of.get())),
            LeaseKind::Exclusive | LeaseKind::Shared => None,
        });
        let counts = older.map(|(_, worker, note)| (worker, note.count));
        if let Some((worker, other)) = counts.chain(holders).find(|(_, other)| other != count) {
            let allowed = format!(
                "{other}, because the worker {worker} of {} uses that shard count; use the same \
                 count, or a group with a new name",
                slot.target
            );
            return Err(BadField::new("count", count.to_string(), allowed).into());
        }
        Ok(listing)
    }

    /// Tracks the group. Keeps the last share during an outage, because each shard has its own
    /// lease.
    async fn track_group(&self, lease: &LeaseGuard) -> Result<Infallible, Error> {
        let (options, mut group) = (self.options, Group::new(lease.token(), lease.ttl()));
        let mut listing = options.retry(|| self.check_count(Some(lease.token()))).await?;
        loop {
            if let Err(error) = self.follow(&mut group, &listing).await {
                options.pause_after(error).await?;
            }
            listing = options.retry(|| options.client().list(&options.prefix)).await?;
        }
    }

    /// Updates the share after each event, until the watch ends.
    async fn follow(&self, group: &mut Group, listing: &Listing) -> Result<(), Error> {
        let (client, runtime) = (self.options.client(), &self.options.client().config().runtime);
        group.workers = workers(listing).map(|(token, _, note)| (token, note)).collect();
        // Publish the share before the watch starts, because other workers are already releasing
        // shards.
        self.share.send_modify(|share| *share = Ok(group.share(runtime.now())));
        let mut events = client.watch(&self.options.prefix, Some(listing.revision)).await?;
        loop {
            let now = runtime.now();
            self.share.send_modify(|share| *share = Ok(group.share(now)));
            let event = tokio::select! {
                biased;
                event = events.next() => event,
                () = runtime.sleep_until_some(group.next_change(now)) => continue,
            };
            match event {
                None => return Ok(()),
                Some(event) => group.apply(event?, runtime.now()),
            }
        }
    }
}

fn workers(listing: &Listing) -> impl Iterator<Item = (FencingToken, &Holder, WorkerNote)> {
    listing.resources.iter().filter_map(|status| {
        let lease = status.lease.as_ref()?;
        let Standing::Held { token } = lease.standing else { return None };
        Some((token, &lease.holder, WorkerNote::parse(status.note.as_str())?))
    })
}
