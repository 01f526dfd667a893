//! L2 and L4: the resource of a dead holder becomes free after its ttl, plus the time without a
//! leader, plus one timestamp interval, plus another interval for each leader change.
//!
//! The simulator acquires a lease and never renews it, while a second claim waits for the resource.
//! The check measures true time. So its bound also includes clock drift, and the time to notice and
//! commit the expiry.

use std::time::Duration;

use leasehold_core::Command;
use leasehold_types::RequestId;

use super::super::members::machine_of;
use super::super::oracles::Violation;
use super::super::plan::FaultClass;
use super::super::process::{self, true_time};
use super::super::world::World;
use super::{REQUEST_TIMEOUT, claim, new_violation};

const STEP: Duration = Duration::from_millis(10);
const RESOURCE: &str = "world/dead";

impl World {
    pub(super) async fn check_dead_holder_expires(
        &mut self,
        elections: bool,
    ) -> Result<(), Violation> {
        let ttl = Duration::from_millis(self.plan.ttl_ms.0);
        let long = Duration::from_secs(60);
        let dead = claim(2, RESOURCE, ttl, Duration::ZERO);
        let waits = claim(3, RESOURCE, long, long);
        self.propose_with_retry(Command::Acquire(dead)).await?;
        let died = true_time();
        let changes_before = self.leaderships();
        let mut leaderless = Duration::ZERO;
        let mut leader_until = died;
        let mut hand_over_at = true_time() + self.election_interval();
        let mut waiting = false;
        loop {
            // Stop sending the second claim once it is acknowledged, because each command advances
            // lease time. This check is about an idle cluster.
            match waiting {
                false => waiting = self.propose(Command::Acquire(waits.clone())).await?.is_some(),
                true if self.holds(waits.request).await? => break,
                true => {}
            }
            let before = true_time();
            self.run_until(before + STEP).await?;
            if self.leader().is_some() {
                leader_until = true_time();
            } else if true_time() - leader_until <= self.leader_timeout() {
                leaderless += true_time() - before;
            } else {
                let what = format!("no leader since {leader_until:?} on a healthy network");
                return Err(new_violation("L1 a cluster finds a leader", what));
            }
            if elections && true_time() >= hand_over_at {
                self.transfer_leadership();
                hand_over_at = true_time() + self.election_interval();
            }
            let changes = self.leaderships() - changes_before;
            let bound = self.time_limit(ttl, leaderless, changes);
            if true_time() - died > bound {
                let oracle = match elections {
                    false => "L2 a dead holder's resource becomes free",
                    true => "L4 a dead holder's resource becomes free although leaders change",
                };
                let what = format!(
                    "claimed for {ttl:?} at {died:?}, {leaderless:?} without a leader, \
                     {changes} changes: not free after {bound:?}"
                );
                return Err(new_violation(oracle, what));
            }
        }
        let recovery_check =
            if elections { "dead holders through elections" } else { "dead holders" };
        self.stats.count(recovery_check);
        self.propose_with_retry(Command::Cancel {
            request: waits.request,
            caller: waits.caller,
            work_stopped: false,
            connection: Default::default(),
            is_abandoned: false,
        })
        .await
    }

    /// Whether this request holds the resource, according to the leader's state.
    async fn holds(&mut self, request: RequestId) -> Result<bool, Violation> {
        let Some(leader) = self.leader() else { return Ok(false) };
        let asked = async move { leader.query(|state| state.get(RESOURCE)).await };
        let answer = self.run_until_ready(asked, true_time() + REQUEST_TIMEOUT).await?;
        let view = answer.and_then(Result::ok).flatten();
        Ok(view.and_then(|view| view.lease).is_some_and(|lease| lease.claim.request == request))
    }

    fn election_interval(&self) -> Duration {
        self.plan.timing.election_max * 3
    }

    fn transfer_leadership(&mut self) {
        let Some(leader) = self.leader() else { return };
        if let Some(pid) = self.machines[&machine_of(leader.own())].pid {
            process::spawn_in(pid, async move {
                leader.transfer_leadership().await;
            });
        }
    }

    fn time_limit(&self, ttl: Duration, leaderless: Duration, changes: u32) -> Duration {
        let rate = if self.plan.has(FaultClass::ClockRatesBeyond) { 10 } else { 500 };
        let pulse = Duration::from_millis(self.plan.settings.stamp_interval_ms);
        // Time for the simulator to notice a change: a node's status can lag slightly, and a
        // response takes two fsyncs and two messages.
        let notice = self.plan.timing.heartbeat / 10 + STEP * 4 + self.plan.sync * 4;
        ttl + ttl / rate + leaderless + (pulse + notice * 2) * (changes + 1) + RESPONSE_DELAY
    }
}

/// Time allowed for the response after the grant.
const RESPONSE_DELAY: Duration = Duration::from_millis(200);
