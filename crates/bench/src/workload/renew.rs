//! `renew`: each client holds a share of the leases, and repeatedly renews all of them in one
//! message.
//!
//! The `renew` row counts each *lease* once, with the latency of the message that renewed it. A
//! lease whose renewal was refused is counted as `NOT_HOLDER`. The initial acquires and the final
//! releases are not measured.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::RENEW_ITEMS_MAX;
use tokio::sync::Barrier;

use crate::error::Error;
use crate::link::Link;
use crate::locks::Locks;
use crate::recorder::{OK, Recorder, Row};
use crate::run::{Client, Run, in_parallel};
use crate::time::Clock;

/// The outcome of a refused renewal.
pub(super) const LOST: &str = "NOT_HOLDER";

/// A client with its leases.
#[derive(Clone)]
pub(super) struct Holder<L: Locks = Link> {
    pub(super) client: Client<L>,
    pub(super) resources: Vec<String>,
    pub(super) held: Vec<L::Held>,
}

pub(super) async fn run<L: Locks>(run: &Run, links: &[L]) -> Result<Vec<Row>, Error> {
    let most = run.resources().div_ceil(run.settings.clients);
    if most > RENEW_ITEMS_MAX {
        let why = format!("renew allows only {RENEW_ITEMS_MAX} resources per client, not {most}");
        return Err(Error::Setting { flag: "--resources", why });
    }
    let holders = acquire_all(run, links, &Arc::default()).await?;
    let copies = holders.clone();
    let load = run.load("renew", run.window());
    let clients = copies.into_iter().map(|holder| {
        let load = Arc::clone(&load);
        async move {
            while let Some(due) = load.next(holder.held.len() as u64).await {
                holder.renew("renew", due, &load.recorder).await;
            }
        }
    });
    run.drive(&load, clients).await;
    release_all(holders).await;
    Ok(load.recorder.read())
}

/// Lets every client acquire its share of the leases. Fails if a client gets none.
pub(super) async fn acquire_all<L: Locks>(
    run: &Run,
    links: &[L],
    recorder: &Arc<Recorder>,
) -> Result<Vec<Holder<L>>, Error> {
    let clients = run.clients(links).enumerate();
    let barrier = Arc::new(Barrier::new(run.settings.clients));
    let holders = clients.map(|(at, client)| {
        // The renewals are spread evenly, because a node refuses too many concurrent ones.
        let offset = run.settings.ttl / 3 * (at + 1) as u32 / run.settings.clients as u32;
        hold(
            client,
            run.resources_of_client(at),
            run.clock.now() + offset,
            recorder.clone(),
            barrier.clone(),
        )
    });
    let holders = in_parallel(holders).await;
    if holders.iter().any(|holder| holder.held.is_empty()) {
        let why = format!("{}: a client could not acquire any lease", run.workload);
        return Err(Error::Unavailable(why));
    }
    Ok(holders)
}

/// Acquires the leases one by one, and then waits for the other clients. Meanwhile, it renews the
/// leases that it has, because the slowest client can need longer than a ttl. The first renewal is
/// at `due`.
async fn hold<L: Locks>(
    client: Client<L>,
    share: Vec<String>,
    mut due: Duration,
    recorder: Arc<Recorder>,
    barrier: Arc<Barrier>,
) -> Holder<L> {
    let interval = client.requests.ttl / 3;
    let mut holder = Holder { client, resources: Vec::new(), held: Vec::new() };
    for resource in share {
        let sent = holder.client.clock.now();
        if sent > due {
            holder.renew("renew_before", sent, &recorder).await;
            due = sent + interval;
        }
        holder.acquire(resource, &recorder).await;
    }
    let mut others = pin!(barrier.wait());
    loop {
        tokio::select! {
            biased;
            _ = &mut others => break,
            () = holder.client.clock.until(due) => {}
        }
        holder.renew("renew_before", due, &recorder).await;
        due += interval;
    }
    holder
}

impl<L: Locks> Holder<L> {
    /// Acquires one more lease. A failure is only recorded.
    pub(super) async fn acquire(&mut self, resource: String, recorder: &Recorder) {
        let sent = self.client.clock.now();
        let acquired = self.client.acquire(&resource, Duration::ZERO).await;
        self.client.record(recorder, "acquire", sent, &acquired);
        if let Ok(held) = acquired {
            self.resources.push(resource);
            self.held.push(held);
        }
    }

    /// Renews all leases in as few messages as possible. The latency counts from `due`.
    pub(super) async fn renew(&self, measure: &'static str, due: Duration, recorder: &Recorder) {
        self.renew_within(Duration::ZERO, measure, due, recorder).await;
    }

    /// Like [`Self::renew`], but allows a commit delay, which does not count as latency.
    pub(super) async fn renew_within(
        &self,
        max_commit_delay: Duration,
        measure: &'static str,
        due: Duration,
        recorder: &Recorder,
    ) {
        for some in self.held.chunks(RENEW_ITEMS_MAX) {
            let renewed = self.client.link.renew(some, max_commit_delay).await;
            let took = self.client.clock.now().saturating_sub(due);
            match renewed {
                Ok(renewed) => {
                    let took = took.saturating_sub(renewed.commit_delay);
                    recorder.record_many(measure, OK, due, took, renewed.ok);
                    recorder.record_many(measure, LOST, due, took, renewed.lost);
                }
                Err(failed) => {
                    recorder.record_many(measure, failed.0, due, took, some.len() as u64)
                }
            }
        }
    }

    /// Each resource with its token.
    pub(super) fn leases(&self) -> Vec<(String, L::Held)> {
        self.resources.iter().cloned().zip(self.held.iter().cloned()).collect()
    }
}

/// Releases all leases. If a release fails, the remaining leases of that client expire.
pub(super) async fn release_all<L: Locks>(holders: Vec<Holder<L>>) {
    let releasing = holders.into_iter().map(|holder| async move {
        for (resource, held) in holder.leases() {
            if holder.client.link.release(&resource, held).await.is_err() {
                return;
            }
        }
    });
    in_parallel(releasing).await;
}
