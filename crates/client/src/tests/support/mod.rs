//! Helpers for the tests that use a network.

#![allow(unreachable_pub, reason = "test helpers use plain `pub`")]

pub mod fake_lease;
pub mod fake_store;
pub mod log;
pub mod model;
pub mod plain;
pub mod wire;

use std::sync::Arc;
use std::time::Duration;

use crate::{Client, ClientConfig, Error, LostReason};
pub use plain::{ManualClock, ms};

/// Waits until `look` returns a value. Panics after 30 s.
pub async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = std::time::Instant::now() + Duration::from_secs(30);
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(std::time::Instant::now() < deadline, "timed out waiting for: {what}");
        tokio::time::sleep(ms(2)).await;
    }
}

/// Awaits a future. Panics after 30 s.
pub async fn within<T>(answer: impl IntoFuture<Output = T>) -> T {
    let answer = tokio::time::timeout(Duration::from_secs(30), answer.into_future());
    answer.await.expect("the future completes within 30 s")
}

/// Like [`until`], but advances the clock by `step` before each poll.
pub async fn advance_clock_until<T>(
    what: &str,
    clock: &ManualClock,
    step: Duration,
    mut look: impl FnMut() -> Option<T>,
) -> T {
    until(what, || {
        clock.advance(step);
        look()
    })
    .await
}

/// The reason in an [`Error::Lost`]. Panics on any other result.
#[track_caller]
pub fn lost_reason<T: std::fmt::Debug>(result: Result<T, Error>) -> LostReason {
    match result {
        Err(Error::Lost(loss)) => loss.reason,
        other => panic!("not a loss: {other:?}"),
    }
}

/// A client of a fake cluster in memory, with their clock. The log is captured.
pub fn in_memory() -> (fake_lease::FakeCluster, Client, Arc<ManualClock>) {
    log::capture();
    let clock = Arc::default();
    let (cluster, config) = fake_lease::FakeCluster::in_memory(&clock);
    cluster.serve_sessions();
    (cluster, Client::new(config).expect("a good configuration"), clock)
}

/// A client with these endpoints and this clock.
pub fn client(endpoints: Vec<String>, clock: &Arc<ManualClock>) -> Client {
    let config = ClientConfig {
        endpoints,
        holder: "test".into(),
        clock: clock.clone(),
        ..ClientConfig::default()
    };
    Client::new(config).expect("a good configuration")
}
