//! Starves a node of CPU time.
//!
//! SIGSTOP pauses the process for most of every 100 ms. A CPU quota of the kernel would do the
//! same, but it is not available on every machine.

use std::time::{Duration, Instant};

use crate::Outcome;
use crate::testbed::Testbed;

pub(super) async fn starve(testbed: &mut Testbed) -> Outcome<()> {
    let at = testbed.random.usize(..testbed.cluster.nodes.len());
    let until = Instant::now() + testbed.random_duration(800, 2_500);
    let stopped = testbed.random_duration(60, 95);
    let mut pulses = 0;
    while Instant::now() < until {
        if testbed.cluster.nodes[at].pause() {
            pulses += 1;
        }
        testbed.sleep(stopped).await?;
        testbed.cluster.nodes[at].resume();
        tokio::time::sleep(Duration::from_millis(100).saturating_sub(stopped)).await;
    }
    testbed.tally.add("starvations", u64::from(pulses > 3));
    Ok(())
}
