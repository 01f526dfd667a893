//! Sends calls to the other nodes, on one link for each node and lane.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_disk::Reached;
use leasehold_types::{Address, NodeId};
use openraft_rt::AsyncRuntime;
use parking_lot::Mutex;

use super::auth::PeerAuth;
use super::transport::{Lane, PeerFault, PeerLink, Rpc, Transport, rpc};
use crate::config::Member;
use crate::config::execution::Execution;
use crate::library::wire;

/// Sends calls to peers, and verifies the node behind every answer.
#[derive(Debug)]
pub(crate) struct Peers<RT> {
    transport: Arc<dyn Transport>,
    auth: Arc<PeerAuth>,
    links: Mutex<BTreeMap<(NodeId, Lane), Link>>,
    execution: Execution,
    /// Held while the auth writes, so that a disk that hangs blocks only one thread.
    writing: Arc<tokio::sync::Mutex<()>>,
    runtime: PhantomData<fn() -> RT>,
}

struct Link {
    address: Address,
    link: Arc<dyn PeerLink>,
}

impl Debug for Link {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "link to {}", self.address)
    }
}

impl<RT: AsyncRuntime> Peers<RT> {
    pub(crate) fn new(
        transport: Arc<dyn Transport>,
        auth: Arc<PeerAuth>,
        execution: Execution,
    ) -> Self {
        let (links, writing, runtime) = Default::default();
        Self { transport, auth, links, execution, writing, runtime }
    }

    /// Runs a function of the auth. If it `writes` to the disk, it runs on another thread.
    pub(crate) async fn with_auth(
        &self,
        writes: impl Fn(&PeerAuth) -> bool,
        work: impl FnOnce(&PeerAuth) -> Result<(), PeerFault> + Send + 'static,
    ) -> Result<(), PeerFault> {
        if writes(&self.auth) {
            let writing = self.writing.clone().lock_owned().await;
            // The call before this one may have written the same.
            if writes(&self.auth) {
                let held = (self.auth.clone(), writing);
                let done = self.execution.run::<RT, _, _>(move || work(&{ held }.0)).await;
                return done.map_err(|error| PeerFault::Stopping { why: error.to_string() })?;
            }
        }
        work(&self.auth)
    }

    /// Runs `check` for a peer that presents `facts`, and saves how far the peers are if that is
    /// due.
    pub(crate) async fn verify(
        &self,
        facts: &pb::Facts,
        check: impl FnOnce(&PeerAuth) -> Result<(), PeerFault> + Send + 'static,
    ) -> Result<(), PeerFault> {
        self.with_auth(|auth| !auth.recognises(facts), check).await?;
        self.note_if_due().await
    }

    pub(crate) async fn note_if_due(&self) -> Result<(), PeerFault> {
        match self.auth.is_note_due() && self.writing.try_lock().is_ok() {
            true => self.with_auth(|_| true, PeerAuth::note).await,
            false => Ok(()),
        }
    }

    /// Returns the link to `member` for this lane. Makes a new one if the member's address has
    /// changed.
    fn link(&self, member: &Member, lane: Lane) -> Arc<dyn PeerLink> {
        let mut links = self.links.lock();
        match links.get(&(member.node_id(), lane)) {
            Some(known) if known.address == member.peer_address => known.link.clone(),
            _ => {
                let link = self.transport.link(member, lane);
                let entry = Link { address: member.peer_address.clone(), link: link.clone() };
                links.insert((member.node_id(), lane), entry);
                link
            }
        }
    }

    /// Makes the next calls to this peer look its address up and connect anew. The calls under way
    /// go on.
    pub(crate) fn reconnect(&self, peer: NodeId) {
        self.links.lock().retain(|(id, _), _| *id != peer);
    }

    pub(crate) async fn call<R: Rpc>(
        &self,
        member: &Member,
        lane: Lane,
        rpc: R,
        within: Duration,
    ) -> Result<R::Reply, PeerFault> {
        let call = self.auth.call_to(member);
        let answered = self.link(member, lane).call(call, rpc, within).await?;
        let (expected, by) = (member.clone(), answered.by.clone());
        let check = move |auth: &PeerAuth| auth.verify_answer(&expected, &by);
        let believed = self.verify(&answered.by, check).await;
        believed.map_err(|fault| PeerFault::AnswerRejected { why: fault.to_string() })?;
        Ok(answered.reply)
    }

    /// Asks which node answers at a member's address. Only a node that belongs to no cluster says
    /// who it is.
    pub(crate) async fn who_answers_for(
        &self,
        member: &Member,
        within: Duration,
    ) -> Option<Member> {
        let (link, question) = (self.link(member, Lane::Urgent), pb::Call::default());
        let answered = link.call(question, rpc::Introduce(pb::IntroduceRequest {}), within).await;
        wire::member_from_wire(answered.ok()?.reply.node?).ok()
    }

    /// See [`PeerAuth::news`].
    pub(crate) fn news(&self, to: NodeId, told: u64) -> Option<(u64, Vec<pb::Facts>)> {
        self.auth.news(to, told)
    }

    /// See [`PeerAuth::reach`].
    pub(crate) fn reach(&self, to: NodeId) -> Vec<pb::PeerReach> {
        self.auth.reach(to)
    }

    /// See [`PeerAuth::reached_by`].
    pub(crate) fn reached_by(&self, peer: NodeId) -> Reached {
        self.auth.reached_by(peer)
    }

    /// See [`PeerAuth::own_reached`].
    pub(crate) fn own_reached(&self) -> u64 {
        self.auth.own_reached()
    }
}
