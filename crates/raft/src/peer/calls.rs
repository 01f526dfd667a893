//! Sends calls to the other nodes, on one link for each node and lane.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use leasehold_api::pb::peer::v1 as pb;
use leasehold_types::{Address, NodeId};
use openraft_rt::{AsyncRuntime, Instant};
use parking_lot::Mutex;

use super::auth::PeerAuth;
use super::transport::{Lane, PeerFault, PeerLink, Rpc, Transport, rpc};
use crate::config::Member;
use crate::config::execution::Execution;
use crate::library::wire;

/// The size of a link test message, large enough to fill packets at any common MTU.
const PADDING_BYTES: usize = 64 << 10;
/// The minimum interval between two tests of a link, because any client can request one.
const TEST_INTERVAL: Duration = Duration::from_millis(100);

/// The result of a test of the link to a member.
#[derive(Clone, Debug)]
pub struct LinkTest {
    /// The response to a small message on the open connection.
    pub small: Result<pb::IntroduceReply, PeerFault>,
    /// The response to a large message on a new connection.
    pub large: Result<pb::IntroduceReply, PeerFault>,
}

/// When the last test of a link began, and its result. Locked during a test.
type LastTest<I> = Arc<tokio::sync::Mutex<Option<(I, Option<LinkTest>)>>>;

/// Sends calls to peers, and verifies the sender of every response.
pub(crate) struct Peers<RT: AsyncRuntime> {
    transport: Arc<dyn Transport>,
    pub(crate) auth: Arc<PeerAuth>,
    links: Mutex<BTreeMap<(NodeId, Lane), Link>>,
    pub(crate) execution: Execution,
    /// Held while the rollback detector writes, so that a hung disk blocks only one thread.
    writing: Arc<tokio::sync::Mutex<()>>,
    tests: Mutex<BTreeMap<NodeId, LastTest<RT::Instant>>>,
}

/// A link, and the address that it leads to.
type Link = (Address, Arc<dyn PeerLink>);

impl<RT: AsyncRuntime> Peers<RT> {
    pub(crate) fn new(transport: Arc<dyn Transport>, auth: PeerAuth, execution: Execution) -> Self {
        let (links, writing, tests) = Default::default();
        Self { transport, auth: Arc::new(auth), links, execution, writing, tests }
    }

    /// Runs `work`. If `writes` says that it will write to the disk, `work` runs on another thread.
    pub(crate) async fn with_auth(
        &self,
        writes: impl Fn(&PeerAuth) -> bool,
        work: impl FnOnce(&PeerAuth) -> Result<(), PeerFault> + Send + 'static,
    ) -> Result<(), PeerFault> {
        if writes(&self.auth) {
            let writing = self.writing.clone().lock_owned().await;
            // Check again, because the previous holder of the lock may have done this write.
            if writes(&self.auth) {
                let held = (self.auth.clone(), writing);
                let done = self.execution.run::<RT, _, _>(move || work(&{ held }.0)).await;
                return done.map_err(|error| PeerFault::Stopping { why: error.to_string() })?;
            }
        }
        work(&self.auth)
    }

    /// Runs `check` for a peer with the identity `peer_info`, and persists the peers' synced log
    /// positions if that is due.
    pub(crate) async fn verify(
        &self,
        peer_info: &pb::PeerInfo,
        check: impl FnOnce(&PeerAuth) -> Result<(), PeerFault> + Send + 'static,
    ) -> Result<(), PeerFault> {
        self.with_auth(|auth| !auth.rollback.recognises(peer_info), check).await?;
        self.save_if_due().await
    }

    pub(crate) async fn save_if_due(&self) -> Result<(), PeerFault> {
        match self.auth.rollback.is_save_due() && self.writing.try_lock().is_ok() {
            true => self.with_auth(|_| true, |auth| auth.rollback.save()).await,
            false => Ok(()),
        }
    }

    /// Returns the link to `member` for this lane. Creates a new one if the member's address has
    /// changed.
    pub(crate) fn link(&self, member: &Member, lane: Lane) -> Arc<dyn PeerLink> {
        let (mut links, key) = (self.links.lock(), (member.node_id(), lane));
        if let Some((_, link)) = links.get(&key).filter(|(to, _)| *to == member.peer_address) {
            return link.clone();
        }
        let link = self.transport.link(member, lane, &self.auth.identity);
        links.insert(key, (member.peer_address.clone(), link.clone()));
        link
    }

    /// Drops the links to this peer, so that the next call does a DNS lookup and reconnects. Calls
    /// in flight continue.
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
        self.call_on(self.link(member, lane), member, rpc, within).await
    }

    /// Tests the link to a member. Concurrent callers share a test, provided it started after they
    /// called.
    ///
    /// The large message has its own connection, because a lost packet would block the heartbeats
    /// behind it. This also tests that a new connection can be opened, as a restarted node must do.
    pub(crate) async fn test_link(&self, member: &Member, within: Duration) -> LinkTest {
        let asked = RT::Instant::now();
        let last = self.tests.lock().entry(member.node_id()).or_default().clone();
        let mut last = last.lock().await;
        match &*last {
            Some((began, Some(test))) if *began >= asked => return test.clone(),
            Some((began, _)) => RT::sleep_until(*began + TEST_INTERVAL).await,
            None => {}
        }
        let (_, result) = last.insert((RT::Instant::now(), None));
        let message = |len| rpc::Introduce(pb::IntroduceRequest { padding: vec![0; len].into() });
        let new = self.transport.link(member, Lane::LinkTest, &self.auth.identity);
        let (small, large) = tokio::join!(
            self.call(member, Lane::Urgent, message(0), within),
            self.call_on(new, member, message(PADDING_BYTES), within),
        );
        result.insert(LinkTest { small, large }).clone()
    }

    async fn call_on<R: Rpc>(
        &self,
        link: Arc<dyn PeerLink>,
        member: &Member,
        rpc: R,
        within: Duration,
    ) -> Result<R::Reply, PeerFault> {
        let call = self.auth.call_to(member);
        let answered = link.call(call, rpc, within).await?;
        let (expected, by) = (member.clone(), answered.by.clone());
        let check = move |auth: &PeerAuth| auth.verify_answer(&expected, &by);
        let verified = self.verify(&answered.by, check).await;
        verified.map_err(|fault| PeerFault::AnswerRejected { why: fault.to_string() })?;
        Ok(answered.reply)
    }

    /// Asks which node answers at a member's address. Only a node that belongs to no cluster
    /// identifies itself.
    pub(crate) async fn identify_node_at(
        &self,
        member: &Member,
        within: Duration,
    ) -> Option<Member> {
        let (link, question) = (self.link(member, Lane::Urgent), pb::Call::default());
        let answered =
            link.call(question, rpc::Introduce(pb::IntroduceRequest::default()), within).await;
        wire::member_from_wire(answered.ok()?.reply.node?).ok()
    }
}
