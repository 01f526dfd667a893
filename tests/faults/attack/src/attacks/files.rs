//! Exhausts the file descriptors of each daemon with connections, while the nodes take snapshots.

use crate::Outcome;
use crate::attacks::idle::{self, PartialRequest};
use crate::target::Target;

const CONNECTIONS_PER_PORT: usize = 1_100;

pub(crate) async fn exhaust(target: Target) -> Outcome<()> {
    let ports = target.all_ports();
    let count = CONNECTIONS_PER_PORT * ports.len();
    let attacker = move |target: Target, number: usize| {
        let to = ports[number % ports.len()];
        async move { idle::hold(&target, to, PartialRequest::Nothing).await }
    };
    target.run_attackers(count, attacker).await
}
