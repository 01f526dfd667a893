//! `failover`: the leader is killed and restarted several times.
//!
//! The `grant` row shows the time from just before SIGKILL until a client has a new lease. Other
//! leases are held during the whole run, and the `lease` row shows how many of them are `lost`.
//!
//! With `--over session`, the benchmark uses the client library, which finds the new leader by
//! itself. With `--over unary`, the client calls one node after the other with the same request id,
//! a few milliseconds apart.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use leasehold_api::pb::lease::v1::lease_service_client::LeaseServiceClient;
use leasehold_client::{Client, LeaseGuard, LeaseState};

use crate::error::Error;
use crate::link::dial::connect;
use crate::link::wire::{BROKEN, NOT_ANSWERED};
use crate::locks::OpError;
use crate::recorder::{OK, Recorder, Row, UNFINISHED};
use crate::run::Run;
use crate::settings::Transport;
use crate::time::Clock;

/// Pause between two calls.
const PAUSE: Duration = Duration::from_millis(5);
/// The timeout of the first call. It grows by this much after each call that times out.
const CALL_TIMEOUT: Duration = Duration::from_millis(200);
/// The run ends if there is no grant for this long after a kill.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A cluster whose nodes may be killed.
pub trait KillableCluster {
    /// Waits until there is a leader, and returns its name.
    fn leader(&mut self) -> LocalBoxFuture<'_, Result<String, String>>;

    /// Kills a node with SIGKILL, and waits until it has exited.
    fn kill<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;

    /// Restarts a killed node, and waits until it has caught up.
    fn restart<'a>(&'a mut self, node: &'a str) -> LocalBoxFuture<'a, Result<(), String>>;
}

pub(super) async fn run(
    run: &Run,
    cluster: Option<&mut dyn KillableCluster>,
) -> Result<Vec<Row>, Error> {
    let Some(cluster) = cluster else {
        let why = "failover kills nodes, so it needs its own cluster; omit the flag".to_owned();
        return Err(Error::Setting { flag: "--endpoints", why });
    };
    let client = run.library_client()?;
    let recorder = Arc::default();
    let _shown = run.show("", &recorder);
    let mut held = Vec::new();
    for number in 0..run.resources() {
        let lease = client.acquire(&run.resource(number)).ttl(run.settings.ttl).await;
        held.push(lease.map_err(Error::unavailable)?);
    }
    for kill in 0..run.settings.kills {
        let leader = cluster.leader().await.map_err(Error::Unavailable)?;
        let resource = format!("{}after-kill-{kill}", run.prefix);
        let killed = run.clock.now();
        cluster.kill(&leader).await.map_err(Error::Other)?;
        let granted = tokio::time::timeout(TIMEOUT, async {
            match run.settings.over {
                Transport::Session | Transport::Library => {
                    acquire_with_library(run, &client, &resource, &recorder).await
                }
                Transport::Unary | Transport::Http => {
                    acquire_with_unary_calls(run, &resource, &recorder).await
                }
            }
        });
        if granted.await.is_err() {
            recorder.count("grant", UNFINISHED, 1);
            break;
        }
        recorder.record("grant", OK, killed, run.clock.now() - killed);
        cluster.restart(&leader).await.map_err(Error::Other)?;
    }
    count_lost(&held, &recorder);
    for lease in held {
        // If the release fails, the lease expires.
        let _ = lease.release().await;
    }
    Ok(recorder.read())
}

fn count_lost(held: &[LeaseGuard], recorder: &Recorder) {
    let lost = held.iter().filter(|lease| matches!(lease.state(), LeaseState::Lost { .. })).count();
    recorder.count("lease", OK, (held.len() - lost) as u64);
    recorder.count("lease", "lost", lost as u64);
}

/// Acquires a lease with the client library. The lease is released in the background when its guard
/// is dropped.
async fn acquire_with_library(run: &Run, client: &Client, resource: &str, recorder: &Recorder) {
    while let Err(error) = client.acquire(resource).ttl(run.settings.ttl).await {
        recorder.count("grant", error.reason(), 1);
        tokio::time::sleep(PAUSE).await;
    }
}

/// Acquires a lease with unary calls to one node after the other. Failed calls have their own row
/// `call`, because they are part of the search for the new leader.
async fn acquire_with_unary_calls(run: &Run, resource: &str, recorder: &Recorder) {
    let ask = run.requests.next(resource, Duration::ZERO).into_wire();
    let mut timeout = CALL_TIMEOUT;
    for endpoint in run.target.endpoints.iter().cycle() {
        let call = async {
            let channel = connect(&run.target, endpoint).await.map_err(|_| BROKEN)?;
            let answer = LeaseServiceClient::new(channel).acquire(ask.clone()).await;
            answer.map(drop).map_err(|status| OpError::from(&status))
        };
        let answer = tokio::time::timeout(timeout, call).await;
        match answer.inspect_err(|_| timeout += CALL_TIMEOUT).unwrap_or(Err(NOT_ANSWERED)) {
            Ok(()) => return,
            Err(failed) => recorder.count("call", failed.0, 1),
        }
        tokio::time::sleep(PAUSE).await;
    }
}
