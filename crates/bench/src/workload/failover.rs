//! `failover`: the leader is killed and restarted several times.
//!
//! The row `grant` shows the time from just before SIGKILL until a client has a new lease. Other
//! leases are held during the whole run, and the row `lease` shows how many of them are `lost`.
//!
//! Over `session`, the client is the client library, which finds the new leader by itself. Over
//! `unary`, the client calls one node after the other with the same request id, a few milliseconds
//! apart.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_client::{Client, LeaseGuard, LeaseState};

use crate::error::Error;
use crate::figures::{Figures, OK, Row, UNFINISHED};
use crate::link::dial::connect;
use crate::link::wire::{BROKEN, NOT_ANSWERED};
use crate::locks::Failed;
use crate::run::Run;
use crate::settings::Over;
use crate::time::Clock;

/// Pause between two calls.
const PAUSE: Duration = Duration::from_millis(5);
/// How long the first call may take. It grows by this much with each call that gets no answer in
/// time.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);
/// The run ends if there is no grant for this long after a kill.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster whose nodes may be killed.
pub trait Victim {
    /// Waits until there is a leader, and returns its name.
    fn leader(&mut self) -> LocalBoxFuture<'_, Result<String, String>>;

    /// Kills a node with SIGKILL, and waits until it has ended.
    fn kill<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;

    /// Restarts a killed node, and waits until it has caught up.
    fn revive<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;
}

pub(super) async fn run(run: &Run, victim: Option<&mut dyn Victim>) -> Result<Vec<Row>, Error> {
    let Some(victim) = victim else {
        let why = "failover kills nodes, so it needs its own cluster; omit the flag".to_owned();
        return Err(Error::Setting { flag: "--endpoints", why });
    };
    let client = run.library()?;
    let figures = Arc::default();
    let _shown = run.show("", &figures);
    let mut held = Vec::new();
    for number in 0..run.resources() {
        let lease = client.acquire(&run.resource(number)).ttl(run.settings.ttl).await;
        held.push(lease.map_err(Error::unavailable)?);
    }
    for kill in 0..run.settings.kills {
        let leader = victim.leader().await.map_err(Error::Unavailable)?;
        let resource = format!("{}after-kill-{kill}", run.prefix);
        let killed = run.clock.now();
        victim.kill(&leader).await.map_err(Error::Other)?;
        let granted = tokio::time::timeout(TIMEOUT, async {
            match run.settings.over {
                Over::Session | Over::Library => {
                    next_grant(run, &client, &resource, &figures).await
                }
                Over::Unary | Over::Http => next_answer(run, &resource, &figures).await,
            }
        });
        if granted.await.is_err() {
            figures.count("grant", UNFINISHED, 1);
            break;
        }
        figures.record("grant", OK, killed, run.clock.now() - killed);
        victim.revive(&leader).await.map_err(Error::Other)?;
    }
    count_lost(&held, &figures);
    for lease in held {
        // If the release fails, the lease expires.
        let _ = lease.release().await;
    }
    Ok(figures.read())
}

fn count_lost(held: &[LeaseGuard], figures: &Figures) {
    let lost = held.iter().filter(|lease| matches!(lease.state(), LeaseState::Lost { .. })).count();
    figures.count("lease", OK, (held.len() - lost) as u64);
    figures.count("lease", "lost", lost as u64);
}

/// Acquires a lease with the client library. The lease is released in the background when its guard
/// is dropped.
async fn next_grant(run: &Run, client: &Client, resource: &str, figures: &Figures) {
    while let Err(error) = client.acquire(resource).ttl(run.settings.ttl).await {
        figures.count("grant", error.reason(), 1);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Acquires a lease with unary calls to one node after the other. Failed calls have their own row
/// `call`, because they are part of the search for the new leader.
async fn next_answer(run: &Run, resource: &str, figures: &Figures) {
    let ask = run.requests.next(resource, Duration::ZERO).into_wire();
    let mut timeout = CALL_TIMEOUT;
    for endpoint in run.target.endpoints.iter().cycle() {
        let call = async {
            let channel = connect(&run.target, endpoint).await.map_err(|_| BROKEN)?;
            let answer = LeaseServiceClient::new(channel).acquire(ask.clone()).await;
            answer.map(drop).map_err(|status| Failed::from(&status))
        };
        let answer = tokio::time::timeout(timeout, call).await;
        match answer.inspect_err(|_| timeout += CALL_TIMEOUT).unwrap_or(Err(NOT_ANSWERED)) {
            Ok(()) => return,
            Err(failed) => figures.count("call", failed.0, 1),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
