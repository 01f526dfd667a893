//! L5, L6 and I5: after all claims have ended, no state is leaked, the clients exit, and all
//! replicas are equal.

use std::time::Duration;

use super::super::oracles::Violation;
use super::super::process::{self, true_time};
use super::super::world::World;
use super::{REQUEST_TIMEOUT, new_violation};

/// How long a client may take to exit: the longest wait limit of an application, plus the timeout
/// of its request.
const CLIENT_EXIT_TIMEOUT: Duration = Duration::from_secs(50);

impl World {
    /// Checks that all claims end within this time, and that their request ids are forgotten after
    /// the configured time.
    pub(super) async fn check_no_leaked_claims(
        &mut self,
        within: Duration,
    ) -> Result<(), Violation> {
        let forgotten = Duration::from_millis(self.plan.settings.request_id_retention_ms);
        let (claims_end, end) =
            (true_time() + within, true_time() + within + forgotten + REQUEST_TIMEOUT);
        let mut last = None;
        while true_time() < end {
            for node in self.nodes() {
                last = self.query_summary(node).await?.or(last);
            }
            match &last {
                Some(state) if state.claims == 0 && state.ended == 0 => return Ok(()),
                Some(state) if state.claims > 0 && true_time() > claims_end => break,
                _ => self.run_until(true_time() + Duration::from_millis(500)).await?,
            }
        }
        Err(new_violation("L5 no claims or request ids leak", format!("{last:?}")))
    }

    /// Checks that every request was answered, and that all client tasks have exited.
    pub(super) async fn check_clients_exit(&mut self) -> Result<(), Violation> {
        let end = true_time() + CLIENT_EXIT_TIMEOUT;
        loop {
            let running = self.clients.iter().filter_map(|(id, machine)| {
                let tasks = process::tasks(machine.pid?);
                (tasks > 0).then_some((id, tasks))
            });
            let running: Vec<_> = running.collect();
            if running.is_empty() {
                return Ok(());
            }
            if true_time() > end {
                let what = format!("clients and their tasks: {running:?}");
                return Err(new_violation("L6 every application exits", what));
            }
            self.run_until(true_time() + Duration::from_millis(500)).await?;
        }
    }

    pub(super) async fn check_replicas_converge(&mut self) -> Result<(), Violation> {
        self.exclude_refused_nodes();
        let end = true_time() + REQUEST_TIMEOUT * 2;
        let members: Vec<u64> = self
            .machines
            .iter()
            .filter(|(_, machine)| !machine.is_excluded)
            .map(|(id, _)| *id)
            .collect();
        loop {
            let mut states = Vec::new();
            for id in &members {
                let node = self.machines[id].node.clone();
                states.push(match node {
                    Some(node) => self.query_summary(node).await?,
                    None => None,
                });
            }
            if states.iter().all(|state| state.is_some() && *state == states[0]) {
                return Ok(());
            }
            if true_time() > end {
                return Err(new_violation(
                    "I5 replicas converge after recovery",
                    format!("{members:?}: {states:?}"),
                ));
            }
            self.run_until(true_time() + Duration::from_millis(100)).await?;
        }
    }
}
