//! Feeds the balancer with events, and performs its actions.

use std::collections::HashMap;
use std::task::Poll;
use std::time::Duration;

use futures_util::future::{BoxFuture, Fuse};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use leasehold_types::{FencingToken, WorkerNote};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;

use super::balancer::{Balancer, Event};
use super::membership::Membership;
use super::options::{Options, has_ended, is_transient};
use super::shard::Offer;
use crate::error::Error;
use crate::lease::handles::guard::LeaseGuard;
use crate::lease::monitor::WorkerStats;
use crate::lease::rules::validity::LeaseState;

/// Runs a worker until `leave` is notified, or until its first join fails. Then waits for all work.
pub(super) async fn run(
    options: &Options,
    offers: mpsc::UnboundedSender<Offer>,
    leave: &Notify,
) -> Result<(), Error> {
    let mut worker = Worker::new(options, offers);
    let (events, notes) = (worker.sender.clone(), worker.note.subscribe());
    let membership = Membership { options, events, notes };
    // Leaving the `select!` releases the worker's lease. Other workers can then queue while the
    // shards drain.
    let result = tokio::select! {
        biased;
        () = leave.notified() => Ok(()),
        Err(error) = membership.run() => Err(error),
        Err(error) = worker.run() => Err(error),
    };
    worker.drain(result.as_ref().err()).await;
    if let Err(error) = options.client().flush().await {
        let worker = &options.membership.target;
        tracing::warn!("{worker} has left, but its shards may stay idle for a ttl: {error}");
    }
    result
}

struct Worker<'a> {
    options: &'a Options,
    balancer: Balancer,
    offers: mpsc::UnboundedSender<Offer>,
    note: watch::Sender<WorkerNote>,
    sender: mpsc::UnboundedSender<Event>,
    receiver: mpsc::UnboundedReceiver<Event>,
    /// The events for the next step.
    events: Vec<Event>,
    shards: HashMap<FencingToken, Offer>,
    /// Oldest first. Dropping a claim cancels it, or releases it if it has just been granted.
    claims: Vec<BoxFuture<'a, Result<LeaseGuard, Error>>>,
    /// One future per shard, which yields its token at the stop notice, and another at the loss.
    changes: FuturesUnordered<BoxFuture<'static, FencingToken>>,
    /// The request that counts the owners.
    count: Fuse<BoxFuture<'a, Result<u64, Error>>>,
    /// Whether the worker has had no share yet.
    is_new: bool,
    stats: WorkerStats,
    wake_at: Option<Instant>,
}

impl<'a> Worker<'a> {
    fn new(options: &'a Options, offers: mpsc::UnboundedSender<Offer>) -> Self {
        let (sender, receiver) = mpsc::unbounded_channel();
        Self {
            options,
            balancer: Balancer::new(&options.slot.target, options.note, options.stop_timeout),
            offers,
            note: watch::Sender::new(options.note),
            sender,
            receiver,
            events: Vec::new(),
            shards: HashMap::new(),
            claims: Vec::new(),
            changes: FuturesUnordered::new(),
            count: Fuse::terminated(),
            is_new: true,
            stats: WorkerStats::default(),
            wake_at: None,
        }
    }

    /// Cancel safe.
    async fn run(&mut self) -> Result<!, Error> {
        loop {
            self.collect_events().await?;
            self.step();
        }
    }

    /// Stops all shards, and waits for their work. `error` is the one for which the worker leaves.
    async fn drain(mut self, error: Option<&Error>) {
        let trouble = error.map(|error| format!("its worker leaves the group: {error}").into());
        // The channel keeps the order, so no earlier listing can undo this event.
        self.sender.send(Event::Left(trouble)).expect("the worker has the receiver");
        self.claims.clear();
        while let Ok(event) = self.receiver.try_recv() {
            self.push(event);
        }
        self.step();
        while !self.shards.is_empty() {
            self.collect_events().await.expect("only claims fail, and there are none");
            self.step();
        }
        self.options.client().monitor().update_worker(self.stats, WorkerStats::default());
    }

    /// Waits for an event or for the balancer's timer, and then takes the events that are ready.
    async fn collect_events(&mut self) -> Result<(), Error> {
        let timer = self.options.runtime().sleep_until_some(self.wake_at);
        tokio::select! {
            biased;
            result = self.receive() => result?,
            () = timer => {}
        }
        while self.receive().now_or_never().transpose()?.is_some() {}
        Ok(())
    }

    async fn receive(&mut self) -> Result<(), Error> {
        let grant = std::future::poll_fn(|context| {
            for (at, claim) in self.claims.iter_mut().enumerate() {
                if let Poll::Ready(lease) = claim.poll_unpin(context) {
                    return Poll::Ready((at, lease));
                }
            }
            Poll::Pending
        });
        tokio::select! {
            biased;
            Some(event) = self.receiver.recv() => self.push(event),
            Some(token) = self.changes.next() => {
                if self.report_state(token).is_some_and(|state| state.may_act()) {
                    self.watch_lease(token, |state| !state.may_act());
                }
            }
            owned = &mut self.count => match owned {
                Ok(owned) => self.events.push(Event::Counted(owned)),
                Err(error) => tracing::debug!(%error, "a worker could not count the shards' owners"),
            },
            (at, lease) = grant => {
                drop(self.claims.remove(at));
                let offer = Offer::new(lease?, self.sender.clone());
                let token = offer.lease.token();
                self.events.push(Event::Granted(token, offer.lease.slot().unwrap_or_default()));
                self.shards.insert(token, offer);
                self.watch_lease(token, |state| state.should_stop());
            }
        }
        Ok(())
    }

    fn push(&mut self, event: Event) {
        // The work can see a stop notice before this task does.
        if let Event::Returned(token, _) = event {
            self.report_state(token);
        }
        self.events.push(event);
    }

    /// Tells the balancer about a shard's stop notice or loss. Returns the state of its lease.
    fn report_state(&mut self, token: FencingToken) -> Option<LeaseState> {
        let state = self.shards.get(&token)?.lease.state();
        self.events.extend(match state {
            LeaseState::Held { .. } | LeaseState::Uncertain { .. } => None,
            LeaseState::Stopping { .. } => Some(Event::Notice(token)),
            LeaseState::Lost { reason } if reason.keeps_claim() => Some(Event::TokenRefused(token)),
            LeaseState::Lost { .. } => Some(Event::Lost(token)),
        });
        Some(state)
    }

    /// Unlike [`LeaseGuard::notice`], this needs no timer for each shard.
    fn watch_lease(&mut self, token: FencingToken, is_reached: fn(LeaseState) -> bool) {
        let mut changes = self.shards[&token].lease.changes();
        // The channel closes only after the end of the lease.
        let reached = async move { _ = changes.wait_for(|state| is_reached(*state)).await };
        self.changes.push(reached.map(move |()| token).boxed());
    }

    fn step(&mut self) {
        let options = self.options;
        let granted = Vec::from_iter(self.events.iter().filter_map(|event| match event {
            Event::Granted(token, _) => Some(*token),
            _ => None,
        }));
        let mut is_first =
            self.is_new && self.events.iter().any(|it| matches!(it, Event::Listed(..)));
        self.is_new &= !is_first;
        let actions = self.balancer.step(self.events.drain(..), options.runtime().now());
        let claim = || claim(options, self.sender.clone(), std::mem::take(&mut is_first)).boxed();
        if actions.requeue {
            self.claims.clear();
        }
        // New claims are sent only after this step.
        self.claims.resize_with(actions.claims, claim);
        for (token, trouble) in actions.stop {
            if let Some(offer) = self.shards.get(&token).filter(|offer| !offer.withdraw()) {
                offer.lease.give_notice(trouble, options.stop_timeout);
            }
        }
        for (token, work_stopped) in actions.end {
            // The release completes in the background. The work checks for a loss itself.
            drop(self.shards.remove(&token).map(|offer| offer.lease.end(work_stopped)));
        }
        for offer in granted.iter().filter_map(|token| self.shards.get(token)) {
            // Fails only if the application has dropped the worker, which then leaves.
            _ = self.offers.send(offer.clone());
        }
        if actions.count_owners {
            let status = options.client().get(&options.slot.target);
            self.count = status.map(|status| Ok(status?.holder_count)).boxed().fuse();
        }
        self.note.send_if_modified(|note| std::mem::replace(note, actions.note) != actions.note);
        options.client().monitor().update_worker(self.stats, actions.stats);
        (self.stats, self.wake_at) = (actions.stats, actions.wake_at);
    }
}

/// Waits for a slot, and retries after each error.
///
/// The first claim of a worker completes its first join, so a refusal of it is final. That claim
/// begins without a wait, because the cluster could refuse a waiting claim hours later.
async fn claim(
    options: &Options,
    events: mpsc::UnboundedSender<Event>,
    is_first: bool,
) -> Result<LeaseGuard, Error> {
    if is_first {
        match options.slot.clone().wait(Duration::ZERO).await {
            Err(error) if is_transient(&error) => {}
            result => return result,
        }
    }
    loop {
        let error = match options.slot.clone().await {
            Ok(lease) => return Ok(lease),
            Err(error) => error,
        };
        if !has_ended(&error) {
            events.send(Event::ClaimRefused).expect("the worker outlives its claims");
        }
        options.pause_after(error).await?;
    }
}
