//! Timers on any runtime.

use std::sync::Arc;
use std::time::Duration;

use leasehold_limits::Permit;
use leasehold_net::Runtime;
use tokio::time::Instant;

/// The longest time for which a call keeps its permit while it waits for the cluster.
const TURN_MAX: Duration = Duration::from_millis(10);

/// Waits for a commit or a barrier. Gives the permit back early if that is slow, because permits
/// share the processor, and a call that waits does not use it. The queues of the proposer and of
/// barriers then limit the calls.
pub(crate) async fn in_turn<F: Future>(
    runtime: &Arc<dyn Runtime>,
    permit: Permit,
    wait: F,
) -> F::Output {
    let mut wait = std::pin::pin!(wait);
    tokio::select! {
        biased;
        output = &mut wait => return output,
        () = runtime.sleep(TURN_MAX) => drop(permit),
    }
    wait.await
}

/// Waits until `time`. Without a time it waits for ever, so that `select!` does not take its
/// branch.
pub(crate) async fn sleep_until(runtime: &Arc<dyn Runtime>, time: Option<Instant>) {
    match time {
        Some(time) => runtime.sleep_until(time).await,
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;
    use leasehold_limits::FairSemaphore;
    use leasehold_types::Source;

    use super::*;

    #[tokio::test]
    async fn more_calls_than_there_are_permits_wait_for_one_commit() {
        let (turnstile, commit) = (
            FairSemaphore::new(2, leasehold_limits::table::READS_WAITING),
            tokio::sync::Barrier::new(10),
        );
        let runtime: Arc<dyn Runtime> = Arc::new(leasehold_net::Tokio);
        let call = async |_| {
            let permit = turnstile.acquire(Source::NODE).await.unwrap();
            in_turn(&runtime, permit, commit.wait()).await
        };
        tokio::time::timeout(Duration::from_secs(60), join_all((0..10).map(call))).await.unwrap();
    }
}
