//! The checks after the faults: the repaired cluster must make progress, and its nodes must agree.
//! Without these checks, a system that refuses every request would pass.
//!
//! * L1: a free resource is granted soon.
//! * L7: the operator can complete its changes of the members.
//! * L8: calls, grants and events reach the applications soon.
//! * L9: clients find the leader.
//! * One of three further checks, chosen by the seed. L2: the resource of a dead holder becomes
//!   free. L4: the same while leadership keeps changing. L3: leadership is stable if only one node
//!   reaches all others.
//! * L5: nothing is left of claims that have ended.
//! * L6: every application gets its last answer, and its client ends.
//! * I5: all members have the same state.
//! * S1 to S10: the records of the clients are a correct history.

mod dead_holder;
mod histories;
mod hub;
mod leftovers;

use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_core::{Answer, Command};
use leasehold_raft::{Node, Role};
use leasehold_types::{
    Acquire, Caller, Holder, LeaseTtl, RequestId, ResourceName, Source, Standing, WaitLimit,
};

use super::machine;
use super::network::Place;
use super::oracles::Violation;
use super::plan::{Mutation, Trial};
use super::process::{self, true_time};
use super::security;
use super::seen::{Seen, StateSeen};
use super::world::{Machine, World};

/// Timeout for a request to the repaired cluster.
const ANSWER_WITHIN: Duration = Duration::from_secs(5);

/// How long the applications go on without faults.
const CALM_FOR: Duration = Duration::from_secs(5);

/// Timeout for all changes of members that the operator has not completed yet.
const CHANGED_WITHIN: Duration = Duration::from_secs(30);

pub(super) fn broken(oracle: &str, what: String) -> Violation {
    Violation { oracle: oracle.to_owned(), at: true_time(), what }
}

/// A claim of the simulator itself. Each number gives another request id.
fn claim(number: u8, resource: &str, ttl: Duration, wait: Duration) -> Acquire {
    let ms = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
    Acquire {
        resource: ResourceName::new(resource).expect("a name"),
        holder: Holder::new("the world").expect("a holder"),
        request: RequestId::from_bytes([number; 16]),
        ttl: LeaseTtl::from_ms(ms(ttl)).expect("a ttl"),
        wait: WaitLimit::from_ms(ms(wait)).expect("a wait"),
        caller: Caller::NODE,
        terms: Default::default(),
        principal: Default::default(),
        connection: Default::default(),
    }
}

impl World {
    /// Repairs everything, and runs the checks.
    pub(crate) async fn heal(&mut self) -> Result<(), Violation> {
        self.mend_everything();
        self.a_free_resource_is_granted(1).await?;
        self.members_change().await?;
        self.everybody_is_answered_soon().await?;
        match self.plan.trial {
            Trial::DeadHolder => self.a_dead_holder_goes(false).await?,
            Trial::DeadHolderAndElections => self.a_dead_holder_goes(true).await?,
            Trial::Hub => self.a_hub_is_enough().await?,
        }
        // A client may need 50 s to end, and its last request can leave a lease of 35 s.
        let everything_over = Duration::from_secs(85) + Duration::from_millis(self.plan.ttl_ms.1);
        self.nothing_is_left(everything_over).await?;
        self.clients_end().await?;
        self.replicas_are_equal().await?;
        self.clients_saw_no_broken_promise().await
    }

    /// Lets the applications go on for a while without faults, and then end. The oracle L8 measures
    /// how long they wait.
    async fn everybody_is_answered_soon(&mut self) -> Result<(), Violation> {
        // Until the claims of killed processes have expired, and watches have left removed nodes.
        let ttl = Duration::from_millis(self.plan.ttl_ms.1);
        let settled = ttl.max(self.plan.timing.barrier_deadline + Duration::from_secs(2));
        self.live_until(true_time() + settled).await?;
        // A bug for a later check must not be detected here.
        let aim = self.plan.mutation.and_then(Mutation::aims_at);
        if aim.is_none_or(|oracle| ["L8", "L9"].contains(&oracle)) {
            self.see(true_time(), Seen::Calm { is_calm: true })?;
            let leader = self.leading_machine();
            self.live_until(true_time() + CALM_FOR).await?;
            self.see(true_time(), Seen::Calm { is_calm: false })?;
            if leader == self.leading_machine() {
                self.clients_have_found(leader)?;
            }
        }
        self.progress.is_ending.store(true, Ordering::Relaxed);
        Ok(())
    }

    pub(super) fn leading_machine(&self) -> Option<Place> {
        let leader = self.leader()?.status().node_id;
        let leads = |machine: &Machine| {
            machine.node.as_ref().is_some_and(|node| node.status().node_id == leader)
        };
        self.machines.iter().find(|(_, machine)| leads(machine)).map(|(id, _)| Place::Node(*id))
    }

    /// Checks that each client that has a session has one with the leader.
    fn clients_have_found(&self, leader: Option<Place>) -> Result<(), Violation> {
        let mut sessions = self.network.sessions();
        sessions.retain(|(client, _)| !security::is_hostile(*client));
        let has_found =
            |client| sessions.iter().any(|(other, node)| *other == client && Some(*node) == leader);
        match sessions.iter().find(|(client, _)| !has_found(*client)) {
            Some(lost) => {
                let what = format!("{leader:?} leads, and there is {lost:?}");
                Err(broken("L9 clients find the leader", what))
            }
            None => Ok(()),
        }
    }

    /// Checks that the operator can complete its changes of the members.
    async fn members_change(&mut self) -> Result<(), Violation> {
        let end = true_time() + CHANGED_WITHIN;
        while !self.members_are_settled() {
            if true_time() > end {
                let roles: Vec<_> = self.nodes().iter().map(Node::status).collect();
                let what = format!("{}: {roles:?}", self.change_under_way());
                return Err(broken("L7 a change of members is completed", what));
            }
            self.live_until(true_time() + Duration::from_millis(100)).await?;
        }
        Ok(())
    }

    /// The running nodes, without those that have lost data.
    fn nodes(&self) -> Vec<Node> {
        let members = self.machines.values().filter(|machine| !machine.out);
        members.filter_map(|machine| machine.node.clone()).collect()
    }

    pub(super) fn leader(&self) -> Option<Node> {
        self.nodes().into_iter().find(|node| {
            let status = node.status();
            status.role == Role::Leader && status.serving && status.has_quorum
        })
    }

    /// Time for one election, and for nodes to start and read their disks.
    fn leader_within(&self) -> Duration {
        Duration::from_secs(7) + self.plan.timing.election_max * 4
    }

    /// Checks L1. Each call needs another number.
    async fn a_free_resource_is_granted(&mut self, number: u8) -> Result<(), Violation> {
        let ask = claim(number, "world/free", Duration::from_secs(5), Duration::from_secs(5));
        let end = true_time() + self.leader_within();
        while true_time() <= end {
            let claimed = self.ask(Command::Acquire(ask.clone())).await?;
            if let Some(Answer::Claim(claim)) = claimed
                && let Standing::Held { .. } = claim.standing
            {
                return self
                    .answered(Command::Cancel {
                        request: ask.request,
                        caller: ask.caller,
                        work_stopped: false,
                        connection: Default::default(),
                    })
                    .await;
            }
            self.live_until(true_time() + Duration::from_millis(50)).await?;
        }
        let roles: Vec<_> = self.nodes().iter().map(Node::status).collect();
        Err(broken("L1 a free resource is granted", format!("{roles:?}")))
    }

    /// Repeats a command until it is answered.
    async fn answered(&mut self, command: Command) -> Result<(), Violation> {
        let end = true_time() + self.leader_within();
        while self.ask(command.clone()).await?.is_none() {
            if true_time() > end {
                return Err(broken("L1 a free resource is granted", format!("to {command:?}")));
            }
            self.live_until(true_time() + Duration::from_millis(10)).await?;
        }
        Ok(())
    }

    /// Sends a command to the leader. Returns `None` if there is no leader or no definite answer.
    async fn ask(&mut self, command: Command) -> Result<Option<Answer>, Violation> {
        let Some(Ok(proposal)) = self.leader().map(|leader| leader.propose(Source::NODE, command))
        else {
            return Ok(None);
        };
        let answer = self.while_living(proposal, true_time() + ANSWER_WITHIN).await?;
        Ok(answer.and_then(Result::ok).map(|outcome| outcome.answer))
    }

    /// Waits for an answer until `end`, while the run goes on and is checked.
    pub(super) async fn while_living<T: Send + 'static>(
        &mut self,
        answer: impl Future<Output = T> + Send + 'static,
        end: Duration,
    ) -> Result<Option<T>, Violation> {
        let (sender, mut receiver) = tokio::sync::oneshot::channel();
        process::spawn_in(process::WORLD, async move {
            // Fails only if the answer comes after `end`.
            let _ = sender.send(answer.await);
        });
        while true_time() < end {
            if let Ok(answer) = receiver.try_recv() {
                return Ok(Some(answer));
            }
            self.live_until(true_time() + Duration::from_millis(10)).await?;
        }
        Ok(None)
    }

    async fn look(&mut self, node: Node) -> Result<Option<StateSeen>, Violation> {
        let asked = async move { node.query(machine::look).await };
        let end = true_time() + ANSWER_WITHIN;
        Ok(self.while_living(asked, end).await?.and_then(Result::ok))
    }
}
