//! An in-memory network between numbered hosts. Each direction between two hosts can be cut
//! separately.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::marker::PhantomData;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use leasehold_raft::transport::{
    IdentifiedFuture, IdentifiedResponse, Lane, Messages, PeerFault, PeerHandler, PeerLink,
    PeerReply, PeerRequest, Transport,
};
use leasehold_raft::{AsyncRuntime, ClusterIdentity, Member, TokioRuntime, pb};
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::host_of;

/// The reachable nodes, and the paths that are cut. On a cut path, messages wait until the path is
/// healed or the sender's timeout has passed.
#[derive(Clone, Default)]
pub struct Net {
    handlers: Arc<Mutex<BTreeMap<u64, Arc<dyn PeerHandler>>>>,
    paths: Arc<Mutex<Paths>>,
    /// Not a watch channel, because that wakes its receivers in random order.
    changes: Arc<Notify>,
    answers: Arc<Mutex<BTreeMap<u64, u64>>>,
    /// The hosts to which a snapshot was sent.
    pub snapshot_targets: Arc<Mutex<BTreeSet<u64>>>,
}

/// The state of the paths, by their source and destination.
#[derive(Default)]
struct Paths {
    cut: BTreeSet<(u64, u64)>,
    refused: BTreeSet<(u64, u64)>,
    /// How often the connections were closed.
    closes: BTreeMap<(u64, u64), u64>,
    delay: Duration,
}

impl fmt::Debug for Net {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Net")
    }
}

impl Net {
    pub fn new() -> Self {
        Self::default()
    }

    /// The transport of the node on host `from`.
    pub fn transport(&self, from: u64) -> Arc<dyn Transport> {
        self.transport_on::<TokioRuntime>(from, Duration::ZERO)
    }

    /// The transport of the node on host `from` on another runtime. Each message takes `delay`.
    pub fn transport_on<RT: AsyncRuntime>(&self, from: u64, delay: Duration) -> Arc<dyn Transport> {
        Arc::new(Port::<RT> { net: self.clone(), from, delay, runtime: PhantomData })
    }

    pub fn attach(&self, node: u64, handler: Arc<dyn PeerHandler>) {
        self.handlers.lock().insert(node, handler);
    }

    pub fn detach(&self, node: u64) {
        self.handlers.lock().remove(&node);
    }

    pub fn cut(&self, from: u64, to: u64) {
        self.change(|paths| paths.cut.insert((from, to)));
    }

    /// Blocks calls from `from` to `to`, like a firewall. Calls in the other direction still work.
    pub fn block_calls(&self, from: u64, to: u64) {
        self.cut(CALLER + from, to);
    }

    /// Like [`Net::block_calls`], but the connections close, and new calls fail immediately.
    pub fn refuse_calls(&self, from: u64, to: u64) {
        self.change(|paths| paths.refused.insert((from, to)));
        self.block_calls(from, to);
        self.close(from, to);
    }

    /// Tells `from` that its connections to `to` have closed.
    pub fn close(&self, from: u64, to: u64) {
        self.change(|paths| *paths.closes.entry((from, to)).or_default() += 1);
    }

    /// Makes every message take longer by `delay`.
    pub fn set_delay(&self, delay: Duration) {
        self.change(|paths| paths.delay = delay);
    }

    /// Undoes [`Net::cut`] for this path.
    pub fn heal_path(&self, from: u64, to: u64) {
        self.change(|paths| paths.cut.remove(&(from, to)));
    }

    /// Holds back all log entries for this node until [`Net::heal`]. Other messages still arrive.
    pub fn hold_entries(&self, to: u64) {
        self.cut(ENTRIES, to);
    }

    /// Like [`Net::hold_entries`], for the entries that this node sends. Empty appends still pass.
    pub fn hold_entries_from(&self, from: u64) {
        self.cut(from, ENTRIES);
    }

    /// Undoes [`Net::hold_entries`] for this node.
    pub fn pass_entries(&self, to: u64) {
        self.change(|paths| paths.cut.remove(&(ENTRIES, to)));
    }

    pub fn heal(&self) {
        self.change(|paths| (paths.cut, paths.refused) = Default::default());
    }

    /// The number of calls that a node has answered.
    pub fn answers(&self, node: u64) -> u64 {
        self.answers.lock().get(&node).copied().unwrap_or(0)
    }

    fn handler(&self, node: u64) -> Result<Arc<dyn PeerHandler>, PeerFault> {
        let handler = self.handlers.lock().get(&node).cloned();
        handler.ok_or_else(|| PeerFault::NotDelivered { why: format!("node {node} is down") })
    }

    async fn open(&self, from: u64, to: u64) {
        self.wait_until(|paths| !paths.cut.contains(&(from, to))).await;
    }

    fn change<T>(&self, change: impl FnOnce(&mut Paths) -> T) {
        change(&mut self.paths.lock());
        self.changes.notify_waiters();
    }

    async fn wait_until(&self, wanted: impl Fn(&Paths) -> bool) {
        loop {
            let change = self.changes.notified();
            if wanted(&self.paths.lock()) {
                return;
            }
            change.await;
        }
    }
}

/// A pseudo host that sends all log entries, so that they can be blocked separately.
const ENTRIES: u64 = 0;
/// `CALLER + host` is a pseudo host for the outgoing calls of `host`.
const CALLER: u64 = 1 << 32;

struct Port<RT> {
    net: Net,
    from: u64,
    delay: Duration,
    runtime: PhantomData<fn() -> RT>,
}

impl<RT> fmt::Debug for Port<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "port of node {}", self.from)
    }
}

impl<RT: AsyncRuntime> Transport for Port<RT> {
    fn link(&self, member: &Member, _: Lane, _: &ClusterIdentity) -> Arc<dyn PeerLink> {
        let Self { net, from, delay, runtime } = self;
        let (net, from, delay, runtime) = (net.clone(), *from, *delay, *runtime);
        Arc::new(Link::<RT> { net, from, to: host_of(member), delay, runtime })
    }
}

struct Link<RT> {
    net: Net,
    from: u64,
    to: u64,
    delay: Duration,
    runtime: PhantomData<fn() -> RT>,
}

impl<RT> Clone for Link<RT> {
    fn clone(&self) -> Self {
        let Self { net, from, to, delay, runtime } = self;
        Self { net: net.clone(), from: *from, to: *to, delay: *delay, runtime: *runtime }
    }
}

impl<RT> fmt::Debug for Link<RT> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "link from node {} to node {}", self.from, self.to)
    }
}

impl<RT: AsyncRuntime> Link<RT> {
    /// Waits until a message has arrived. If the sender stops waiting earlier, the message is lost.
    async fn travel(&self, from: u64, to: u64) {
        let mut delay = self.delay;
        if from != ENTRIES {
            delay += self.net.paths.lock().delay;
        }
        if !delay.is_zero() {
            RT::sleep(delay).await;
        }
        self.net.open(CALLER + self.from, self.to).await;
        self.net.open(from, to).await;
    }

    async fn ask(
        &self,
        call: pb::Call,
        request: PeerRequest,
    ) -> Result<IdentifiedResponse<PeerReply>, PeerFault> {
        let (net, from, to) = (&self.net, self.from, self.to);
        if net.paths.lock().refused.contains(&(from, to)) {
            return Err(PeerFault::NotDelivered { why: "connection refused".to_owned() });
        }
        self.travel(from, to).await;
        let handler = net.handler(to)?;
        let reply = handler.handle(call, request).await;
        let by = handler.peer_info();
        self.travel(to, from).await;
        net.handler(to)?;
        *net.answers.lock().entry(to).or_default() += 1;
        reply.map(|reply| IdentifiedResponse { by, reply })
    }

    /// Delivers the items of a stream, each when the path is open.
    fn carry<T: Send + 'static>(&self, items: Messages<T>, from: u64, to: u64) -> Messages<T> {
        let link = self.clone();
        let carried = items.then(move |item| {
            let link = link.clone();
            async move {
                link.travel(from, to).await;
                item
            }
        });
        carried.boxed()
    }
}

impl<RT: AsyncRuntime> PeerLink for Link<RT> {
    fn closed(&self) -> BoxFuture<'static, ()> {
        let (net, path) = (self.net.clone(), (self.from, self.to));
        let closes = move |paths: &Paths| paths.closes.get(&path).copied();
        let before = closes(&net.paths.lock());
        async move { net.wait_until(|paths| closes(paths) > before).await }.boxed()
    }

    fn send(
        &self,
        call: pb::Call,
        request: PeerRequest,
        within: Duration,
    ) -> IdentifiedFuture<PeerReply> {
        let link = self.clone();
        let (here, there) = (self.from, self.to);
        let request = match request {
            PeerRequest::StreamAppend(requests) => {
                let net = self.net.clone();
                let requests = requests.then(move |request| {
                    let net = net.clone();
                    async move {
                        if !request.entries.is_empty() {
                            net.open(here, ENTRIES).await;
                        }
                        request
                    }
                });
                let requests = self.carry(requests.boxed(), ENTRIES, there);
                PeerRequest::StreamAppend(self.carry(requests, here, there))
            }
            PeerRequest::InstallSnapshot(chunks) => {
                self.net.snapshot_targets.lock().insert(there);
                PeerRequest::InstallSnapshot(self.carry(chunks, here, there))
            }
            single => single,
        };
        async move {
            let answer = RT::timeout(within, link.ask(call, request)).await;
            let lost = |_| Err(PeerFault::NoAnswer { why: "lost".to_owned() });
            let IdentifiedResponse { by, reply } = answer.unwrap_or_else(lost)?;
            let reply = match reply {
                PeerReply::StreamAppend(replies) => {
                    PeerReply::StreamAppend(link.carry(replies, there, here))
                }
                PeerReply::Forward(replies) => PeerReply::Forward(link.carry(replies, there, here)),
                single => single,
            };
            Ok(IdentifiedResponse { by, reply })
        }
        .boxed()
    }
}
