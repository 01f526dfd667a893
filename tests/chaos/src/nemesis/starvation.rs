//! Starves a node of processor time.
//!
//! SIGSTOP holds the process for most of every 100 ms. A CPU quota of the kernel would do the same,
//! but it is not available on every machine.

use std::time::{Duration, Instant};

use crate::Outcome;
use crate::rig::Rig;

pub(super) async fn starve(rig: &mut Rig) -> Outcome<()> {
    let at = rig.random.usize(..rig.cluster.nodes.len());
    let until = Instant::now() + rig.between(800, 2_500);
    let stopped = rig.between(60, 95);
    let mut pulses = 0;
    while Instant::now() < until {
        if rig.cluster.nodes[at].pause() {
            pulses += 1;
        }
        rig.pass(stopped).await?;
        rig.cluster.nodes[at].resume();
        tokio::time::sleep(Duration::from_millis(100).saturating_sub(stopped)).await;
    }
    rig.tally.add("starvations", u64::from(pulses > 3));
    Ok(())
}
