//! The checks after the faults: the healed cluster must make progress, and its nodes must agree.
//! Without these checks, a system that refuses every request would pass.
//!
//! * L1: a free resource is granted soon.
//! * L7: the operator can complete its membership changes.
//! * L8: calls, grants and events reach the applications soon.
//! * L9: clients find the leader.
//! * One of three further checks, chosen by the seed. L2: the resource of a dead holder becomes
//!   free. L4: the same while leadership keeps changing. L3: leadership is stable if only one node
//!   reaches all others.
//! * L5: ended claims leak no state.
//! * L6: every application gets its last response, and its client exits.
//! * I5: all members have the same state.
//! * S1 to S10: the records of the clients are a correct history.

mod dead_holder;
mod histories;
mod quiescence;
mod star_topology;

use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_core::{Answer, Command};
use leasehold_raft::{Node, Role};
use leasehold_types::{
    Acquire, Caller, ClaimState, Holder, LeaseTtl, RequestId, ResourceName, Source, WaitLimit,
};

use super::event::{SimEvent, StateSummary};
use super::machine;
use super::network::Host;
use super::oracles::Violation;
use super::plan::{Mutation, RecoveryCheck};
use super::process::{self, true_time};
use super::security;
use super::world::{Machine, World};

/// Timeout for a request to the healed cluster.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the applications keep running after the faults are healed.
const FAULT_FREE_PERIOD: Duration = Duration::from_secs(5);

/// Timeout for all membership changes that the operator has not completed yet.
const MEMBERSHIP_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn new_violation(oracle: &str, what: String) -> Violation {
    Violation { oracle: oracle.to_owned(), at: true_time(), what }
}

/// Builds a claim for the simulator's own checks. The number determines its request id.
fn claim(number: u8, resource: &str, ttl: Duration, wait: Duration) -> Acquire {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Acquire {
        resource: ResourceName::new(resource).expect("a name"),
        holder: Holder::new("the world").expect("a holder"),
        request: RequestId::from_bytes([number; 16]),
        ttl: LeaseTtl::from_ms(ms(ttl)).expect("a ttl"),
        wait: WaitLimit::from_ms(ms(wait)).expect("a wait"),
        caller: Caller::NODE,
        predecessor: None,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    }
}

impl World {
    /// Repairs everything, and runs the checks.
    pub(crate) async fn check_recovery(&mut self) -> Result<(), Violation> {
        self.heal_all_faults();
        self.check_free_resource_is_granted(1).await?;
        self.check_membership_changes().await?;
        self.check_latency().await?;
        match self.plan.recovery_check {
            RecoveryCheck::DeadHolder => self.check_dead_holder_expires(false).await?,
            RecoveryCheck::DeadHolderAndElections => self.check_dead_holder_expires(true).await?,
            RecoveryCheck::StarTopology => self.check_star_topology().await?,
        }
        // A client may need 50 s to exit, and its last request can leave a lease that lasts 35 s.
        let everything_over = Duration::from_secs(85) + Duration::from_millis(self.plan.ttl_ms.1);
        self.check_no_leaked_claims(everything_over).await?;
        self.check_clients_exit().await?;
        self.check_replicas_converge().await?;
        self.check_client_history().await
    }

    /// Runs the applications for a while without faults, and then stops them. The L8 oracle checks
    /// their latency.
    async fn check_latency(&mut self) -> Result<(), Violation> {
        // Wait until the claims of killed processes have expired, and watches have left removed
        // nodes.
        let ttl = Duration::from_millis(self.plan.ttl_ms.1);
        let settled = ttl.max(self.plan.timing.barrier_deadline + Duration::from_secs(2));
        self.run_until(true_time() + settled).await?;
        // Skip this check if the planted bug targets a different oracle.
        let aim = self.plan.mutation.and_then(Mutation::expected_oracle);
        if aim.is_none_or(|oracle| ["L8", "L9"].contains(&oracle)) {
            self.observe(true_time(), SimEvent::FaultFree { is_fault_free: true })?;
            let leader = self.leading_machine();
            self.run_until(true_time() + FAULT_FREE_PERIOD).await?;
            self.observe(true_time(), SimEvent::FaultFree { is_fault_free: false })?;
            // After a timeout, a client avoids the leader for a few seconds.
            let deadline = true_time() + FAULT_FREE_PERIOD;
            while leader == self.leading_machine()
                && let Err(violation) = self.check_clients_found_leader(leader)
            {
                if true_time() >= deadline {
                    return Err(violation);
                }
                self.run_until(true_time() + Duration::from_millis(100)).await?;
            }
        }
        self.progress.is_ending.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn leading_machine(&self) -> Option<Host> {
        let leader = self.leader()?.status().node_id;
        let leads = |machine: &Machine| {
            machine.node.as_ref().is_some_and(|node| node.status().node_id == leader)
        };
        self.machines.iter().find(|(_, machine)| leads(machine)).map(|(id, _)| Host::Node(*id))
    }

    /// Checks that every connected client has a session with the leader.
    fn check_clients_found_leader(&self, leader: Option<Host>) -> Result<(), Violation> {
        let mut sessions = self.network.sessions();
        sessions.retain(|(client, _)| !security::is_hostile(*client));
        let has_found =
            |client| sessions.iter().any(|(other, node)| *other == client && Some(*node) == leader);
        match sessions.iter().find(|(client, _)| !has_found(*client)) {
            Some(lost) => {
                let what = format!("{leader:?} leads, but a client still has the session {lost:?}");
                Err(new_violation("L9 clients find the leader", what))
            }
            None => Ok(()),
        }
    }

    /// Checks that the operator can complete its membership changes.
    async fn check_membership_changes(&mut self) -> Result<(), Violation> {
        let end = true_time() + MEMBERSHIP_TIMEOUT;
        while !self.members_are_settled() {
            if true_time() > end {
                let roles: Vec<_> = self.nodes().iter().map(Node::status).collect();
                let what = format!("{}: {roles:?}", self.pending_change());
                return Err(new_violation("L7 a membership change is completed", what));
            }
            self.run_until(true_time() + Duration::from_millis(100)).await?;
        }
        Ok(())
    }

    /// The running nodes, without those that have lost data.
    fn nodes(&self) -> Vec<Node> {
        let members = self.machines.values().filter(|machine| !machine.is_excluded);
        members.filter_map(|machine| machine.node.clone()).collect()
    }

    pub(super) fn leader(&self) -> Option<Node> {
        self.nodes().into_iter().find(|node| {
            let status = node.status();
            status.role == Role::Leader && status.serving && status.has_quorum
        })
    }

    /// Time for one election, and for nodes to start and read their disks.
    fn leader_timeout(&self) -> Duration {
        Duration::from_secs(7) + self.plan.timing.election_max * 4
    }

    /// Checks L1. `number` determines the request id, so it must be unique.
    async fn check_free_resource_is_granted(&mut self, number: u8) -> Result<(), Violation> {
        let ask = claim(number, "world/free", Duration::from_secs(5), Duration::from_secs(5));
        let end = true_time() + self.leader_timeout();
        while true_time() <= end {
            let claimed = self.propose(Command::Acquire(ask.clone())).await?;
            if let Some(Answer::Claim(claim)) = claimed
                && let ClaimState::Held { .. } = claim.state
            {
                return self
                    .propose_with_retry(Command::Cancel {
                        request: ask.request,
                        caller: ask.caller,
                        work_stopped: false,
                        connection: Default::default(),
                        is_abandoned: false,
                    })
                    .await;
            }
            self.run_until(true_time() + Duration::from_millis(50)).await?;
        }
        let roles: Vec<_> = self.nodes().iter().map(Node::status).collect();
        Err(new_violation("L1 a free resource is granted", format!("{roles:?}")))
    }

    /// Proposes several claims at once, and abandons them. They make a log write that a power cut
    /// can tear, and they expire at the same moment.
    pub(super) fn propose_large_batch(&mut self) {
        let Some(leader) = self.leader() else { return };
        for _ in 0..5 {
            let id = self.rng.u128(..);
            let resource = format!("{}{id:0>240}", security::CONTESTED);
            let ask = claim(0, &resource, Duration::from_secs(1), Duration::ZERO);
            let ask = Acquire { request: RequestId::from_bytes(id.to_le_bytes()), ..ask };
            // A full queue only makes the batch smaller.
            if let Ok(proposal) = leader.propose(Source::NODE, Command::Acquire(ask)) {
                process::spawn_in(process::WORLD, async move { drop(proposal.await) });
            }
        }
    }

    /// Retries a command until it is answered.
    async fn propose_with_retry(&mut self, command: Command) -> Result<(), Violation> {
        let end = true_time() + self.leader_timeout();
        while self.propose(command.clone()).await?.is_none() {
            if true_time() > end {
                return Err(new_violation(
                    "L1 a free resource is granted",
                    format!("to {command:?}"),
                ));
            }
            self.run_until(true_time() + Duration::from_millis(10)).await?;
        }
        Ok(())
    }

    /// Sends a command to the leader. Returns `None` if there is no leader or no definite response.
    async fn propose(&mut self, command: Command) -> Result<Option<Answer>, Violation> {
        let Some(Ok(proposal)) = self.leader().map(|leader| leader.propose(Source::NODE, command))
        else {
            return Ok(None);
        };
        let answer = self.run_until_ready(proposal, true_time() + REQUEST_TIMEOUT).await?;
        Ok(answer.and_then(Result::ok).map(|outcome| outcome.answer))
    }

    /// Runs the simulation until the future completes or `end` is reached.
    pub(super) async fn run_until_ready<T: Send + 'static>(
        &mut self,
        answer: impl Future<Output = T> + Send + 'static,
        end: Duration,
    ) -> Result<Option<T>, Violation> {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        process::spawn_in(process::WORLD, async move {
            // Fails only if the response comes after `end`.
            let _ = sender.send(answer.await);
        });
        while true_time() < end {
            if let Ok(answer) = receiver.try_recv() {
                return Ok(Some(answer));
            }
            self.run_until(true_time() + Duration::from_millis(10)).await?;
        }
        Ok(None)
    }

    async fn query_summary(&mut self, node: Node) -> Result<Option<StateSummary>, Violation> {
        let asked = async move { node.query(machine::summarize).await };
        let end = true_time() + REQUEST_TIMEOUT;
        Ok(self.run_until_ready(asked, end).await?.and_then(Result::ok))
    }
}
