//! The simulated network, with delays, message loss and partitions.
//!
//! Each directed link and each pipe has its own random generator. A shared one would not be
//! deterministic, because tokio wakes the receivers of a watch channel in random order. There are
//! two ways to send:
//!
//! * A single message is delayed. It can be lost, or arrive twice.
//! * A [`pipe`] is one direction of a connection. It delivers its items in order, each of them
//!   once. It stalls while its path is cut, and breaks after a long stall. It ends when one of its
//!   two ends is dropped.
//!
//! Both need an open [`Connection`]. A cut link drops all messages in one direction. A firewall
//! blocks only the side that opened the connection, so calls in the other direction still work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use leasehold_raft::transport::PeerHandler;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::delays::{DelayMap, Delays};
use super::process::{self, Pid, WORLD, true_time};
use super::security::SecurityHarness;

/// A sender or receiver of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Host {
    /// A node of the cluster.
    Node(u64),
    /// A client's machine.
    Client(u64),
    /// The store.
    Store,
    /// A second store, on a copy of the first one's disk.
    StoreClone,
}

/// Latency, loss and duplication on working links.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct NetworkConditions {
    /// Shortest and longest delay of a message.
    pub(crate) delay: (Duration, Duration),
    /// Share of messages that are delayed far longer, as by a retransmission, per mille.
    pub(crate) slow_per_mille: u32,
    /// Share of single messages that are lost, per mille.
    pub(crate) lost_per_mille: u32,
    /// Share of single messages that are duplicated, per mille.
    pub(crate) duplicate_per_mille: u32,
}

impl NetworkConditions {
    /// A fast local network without losses.
    pub(crate) fn ideal() -> Self {
        let delay = (Duration::from_micros(50), Duration::from_micros(500));
        Self { delay, slow_per_mille: 0, lost_per_mille: 0, duplicate_per_mille: 0 }
    }
}

/// Counts of messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct NetworkStats {
    /// Messages that were lost although their path was not cut.
    pub(crate) lost: u64,
    /// Messages that were delayed far longer than usual.
    pub(crate) slowed: u64,
    /// Messages that arrived twice.
    pub(crate) duplicated: u64,
    /// Connection attempts and calls by clients.
    pub(crate) client_dials: u64,
    /// Messages on slow links.
    pub(crate) on_slow_links: u64,
    /// Connections that were slow to open.
    pub(crate) slow_connects: u64,
    /// Waits for a slow DNS lookup.
    pub(crate) slow_lookups: u64,
    /// Attempts to send or connect that a firewall blocked.
    pub(crate) blocked: u64,
}

/// The sender of a lost message notices the loss after this time, because keepalives detect a dead
/// connection. The timeout of the call itself may be longer.
const LOSS_TIMEOUT: Duration = Duration::from_secs(2);
/// A connection breaks after it has stalled for this long.
const STALL_MAX: Duration = Duration::from_secs(8);
const SLOW: (u64, u64) = (20, 400);

/// The simulated network. Clones share one state.
#[derive(Clone)]
pub(crate) struct Network {
    state: Arc<Mutex<State>>,
}

struct State {
    seed: u64,
    conditions: NetworkConditions,
    slowness: DelayMap,
    /// When the first DNS lookup of each path began. `None` after it has ended.
    lookups: BTreeMap<(Host, Host), Option<Duration>>,
    cuts: BTreeSet<(Host, Host)>,
    /// The (caller, callee) pairs whose traffic a firewall drops.
    firewalls: BTreeSet<(Host, Host)>,
    /// The (caller, callee) pairs whose connections a firewall refuses.
    refusals: BTreeSet<(Host, Host)>,
    /// For each (caller, callee) pair, the tasks that wait for the connection to close.
    close_waiters: BTreeMap<(Host, Host), Vec<oneshot::Sender<()>>>,
    /// Hosts whose replies to single messages are dropped.
    drops_replies: BTreeSet<Host>,
    /// Number of times that the connections of each path were broken.
    breaks: BTreeMap<(Host, Host), u64>,
    paths: BTreeMap<(Host, Host), fastrand::Rng>,
    stats: NetworkStats,
    peers: BTreeMap<u64, (Pid, Arc<dyn PeerHandler>)>,
    listeners: BTreeMap<Host, (Pid, mpsc::UnboundedSender<IncomingConnection>)>,
    /// The two ends of each open session.
    sessions: BTreeMap<u64, (Host, Host)>,
    sessions_begun: u64,
    security: Option<SecurityHarness>,
}

/// What a listener receives when a client connects. Each listener knows the types that it accepts.
pub(crate) type IncomingConnection = Box<dyn std::any::Any + Send>;

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Network")
    }
}

impl Network {
    pub(crate) fn new(seed: u64, conditions: NetworkConditions) -> Self {
        let state = State {
            seed,
            conditions,
            slowness: DelayMap::new(),
            lookups: BTreeMap::new(),
            cuts: BTreeSet::new(),
            firewalls: BTreeSet::new(),
            refusals: BTreeSet::new(),
            close_waiters: BTreeMap::new(),
            drops_replies: BTreeSet::new(),
            breaks: BTreeMap::new(),
            paths: BTreeMap::new(),
            stats: NetworkStats::default(),
            peers: BTreeMap::new(),
            listeners: BTreeMap::new(),
            sessions: BTreeMap::new(),
            sessions_begun: 0,
            security: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// The counts so far.
    pub(crate) fn stats(&self) -> NetworkStats {
        self.state.lock().stats
    }

    /// Sets the access rules for the servers that start from now on, and checks all
    /// calls to them.
    pub(crate) fn set_security(&self, security: Option<SecurityHarness>) {
        self.state.lock().security = security;
    }

    pub(crate) fn security(&self) -> Option<SecurityHarness> {
        self.state.lock().security.clone()
    }

    pub(crate) fn set_conditions(&self, conditions: NetworkConditions) {
        self.state.lock().conditions = conditions;
    }

    pub(crate) fn set_slowness(&self, slowness: DelayMap) {
        self.state.lock().slowness = slowness;
    }

    pub(crate) fn delays(&self, place: Host) -> Delays {
        self.state.lock().delays(place)
    }

    /// Starts or stops dropping the calls on these paths.
    pub(crate) fn set_firewall(&self, paths: &[(Host, Host)], is_blocked: bool) {
        match is_blocked {
            true => self.state.lock().firewalls.extend(paths),
            false => self.state.lock().firewalls.retain(|path| !paths.contains(path)),
        }
    }

    fn is_blocked(&self, caller: Host, called: Host) -> bool {
        let mut state = self.state.lock();
        let is_blocked = state.firewalls.contains(&(caller, called));
        state.stats.blocked += u64::from(is_blocked);
        is_blocked
    }

    /// Closes the connections on this path, and refuses new ones.
    pub(crate) fn refuse(&self, caller: Host, called: Host) {
        self.state.lock().refusals.insert((caller, called));
        self.close(|path| path == (caller, called));
    }

    pub(crate) fn refuses(&self, caller: Host, called: Host) -> bool {
        let mut state = self.state.lock();
        let refuses = state.refusals.contains(&(caller, called));
        state.stats.blocked += u64::from(refuses);
        refuses
    }

    /// Closes the connections on the chosen paths. Each caller notices it after one message delay.
    pub(crate) fn close(&self, is_chosen: impl Fn((Host, Host)) -> bool) {
        let all = std::mem::take(&mut self.state.lock().close_waiters);
        let (chosen, others) = all.into_iter().partition(|(path, _)| is_chosen(*path));
        self.state.lock().close_waiters = others;
        for ((caller, called), waiters) in chosen {
            waiters.into_iter().for_each(|waiter| self.reply(called, caller, waiter, ()));
        }
    }

    /// A connection that is not open yet.
    pub(crate) fn connection(&self, from: Host, to: Host) -> Connection {
        Connection { network: self.clone(), from, to, opening: Arc::default() }
    }

    /// Waits for the first DNS lookup of a name. As in production, the lookup continues if its
    /// caller gives up, and the result is cached.
    pub(crate) async fn dns_lookup(&self, from: Host, to: Host) {
        let began = *self.state.lock().lookups.entry((from, to)).or_insert(Some(true_time()));
        let Some(began) = began else { return };
        let waited = wait_from(began, || self.delays(from).dns_lookup).await;
        let mut state = self.state.lock();
        state.stats.slow_lookups += u64::from(waited);
        state.lookups.insert((from, to), None);
    }

    /// Clears the host's DNS cache, as a process restart does.
    pub(crate) fn clear_dns_cache(&self, place: Host) {
        self.state.lock().lookups.retain(|(from, _), _| *from != place);
    }

    /// Waits for the DNS lookup, and for the round trips of TCP and TLS. Returns the process that
    /// listens at `to`.
    async fn open(self, from: Host, to: Host) -> Option<Pid> {
        self.dns_lookup(from, to).await;
        let waited = wait_from(true_time(), || self.state.lock().handshakes(from, to)).await;
        let mut state = self.state.lock();
        state.stats.slow_connects += u64::from(waited);
        state.listeners.get(&to).map(|(pid, _)| *pid)
    }

    pub(crate) fn cut(&self, from: Host, to: Host) {
        self.state.lock().cuts.insert((from, to));
    }

    pub(crate) fn heal_link(&self, from: Host, to: Host) {
        self.state.lock().cuts.remove(&(from, to));
    }

    pub(crate) fn heal_all(&self) {
        self.state.lock().cuts.clear();
        self.state.lock().firewalls.clear();
        self.state.lock().refusals.clear();
        self.state.lock().drops_replies.clear();
    }

    /// Starts or stops dropping the replies of `from` to single messages.
    pub(crate) fn lose_replies(&self, from: Host, lose: bool) {
        let mut state = self.state.lock();
        match lose {
            true => state.drops_replies.insert(from),
            false => state.drops_replies.remove(&from),
        };
    }

    /// Breaks all connections in this direction. Items in flight are lost.
    pub(crate) fn break_pipes(&self, from: Host, to: Host) {
        *self.state.lock().breaks.entry((from, to)).or_default() += 1;
        self.close(|path| path == (from, to));
    }

    fn breaks(&self, from: Host, to: Host) -> u64 {
        self.state.lock().breaks.get(&(from, to)).copied().unwrap_or(0)
    }

    fn is_cut(&self, from: Host, to: Host) -> bool {
        self.state.lock().cuts.contains(&(from, to))
    }

    /// Registers the process and the handler that answer the peers of a node.
    pub(crate) fn attach(&self, node: u64, pid: Pid, handler: Arc<dyn PeerHandler>) {
        self.state.lock().peers.insert(node, (pid, handler));
    }

    /// The process and the handler of a node. `None` if no process runs there.
    pub(crate) fn peer(&self, node: u64) -> Option<(Pid, Arc<dyn PeerHandler>)> {
        self.state.lock().peers.get(&node).filter(|(pid, _)| process::is_alive(*pid)).cloned()
    }

    pub(crate) fn detach(&self, node: u64) {
        self.state.lock().peers.remove(&node);
        self.state.lock().listeners.remove(&Host::Node(node));
    }

    /// Drops all handlers and listeners, to break their reference cycle with the network.
    pub(crate) fn shut_down(&self) {
        let mut state = self.state.lock();
        let forgotten = (std::mem::take(&mut state.peers), std::mem::take(&mut state.listeners));
        drop(state);
        drop(forgotten);
    }

    /// Registers the session of a client with a node, until the returned guard is dropped.
    pub(crate) fn begin_session(&self, client: Host, node: Host) -> Session {
        let mut state = self.state.lock();
        state.sessions_begun += 1;
        let number = state.sessions_begun;
        state.sessions.insert(number, (client, node));
        Session { network: self.clone(), number }
    }

    /// The client and the node of each open session.
    pub(crate) fn sessions(&self) -> Vec<(Host, Host)> {
        self.state.lock().sessions.values().copied().collect()
    }

    /// Registers a process that listens for connections, and returns the queue in which they
    /// arrive.
    pub(crate) fn listen(&self, at: Host, pid: Pid) -> mpsc::UnboundedReceiver<IncomingConnection> {
        let (acceptor, listener) = mpsc::unbounded_channel();
        self.state.lock().listeners.insert(at, (pid, acceptor));
        listener
    }

    /// Opens a connection: delivers `incoming` to the listener at `to`. Returns false if there is
    /// no listener, or if the message is lost. If a firewall drops it, the caller retries, as TCP
    /// does.
    pub(crate) async fn dial(&self, from: Host, to: Host, incoming: IncomingConnection) -> bool {
        self.state.lock().stats.client_dials += u64::from(matches!(from, Host::Client(_)));
        let began = true_time();
        while self.is_blocked(from, to) {
            if true_time() - began >= STALL_MAX {
                return false;
            }
            process::sleep(Duration::from_secs(1)).await;
        }
        let Some(delay) = self.delivery_delays(from, to).first().copied() else { return false };
        process::sleep(delay).await;
        let acceptor = self.state.lock().listeners.get(&to).cloned();
        let Some((pid, acceptor)) = acceptor.filter(|_| !self.is_cut(from, to)) else {
            return false;
        };
        process::is_alive(pid) && acceptor.send(incoming).is_ok()
    }

    /// Picks a random delay for each copy of a single message. The list is empty if the message is
    /// lost.
    fn delivery_delays(&self, from: Host, to: Host) -> Vec<Duration> {
        let mut state = self.state.lock();
        let State { conditions, cuts, .. } = &*state;
        let (conditions, cut) = (conditions.clone(), cuts.contains(&(from, to)));
        let link = state.cross_link(from, to);
        let mut stats = state.stats;
        let path = state.path(from, to);
        let rng = |path: &mut fastrand::Rng, per_mille| path.u32(0..1_000) < per_mille;
        let lost = rng(path, conditions.lost_per_mille);
        let duplicated = rng(path, conditions.duplicate_per_mille);
        let copies = if duplicated { 2 } else { 1 };
        let delays =
            (0..copies).map(|_| link + conditions.random_delay(path, &mut stats)).collect();
        stats.lost += u64::from(lost && !cut);
        stats.duplicated += u64::from(duplicated && !lost && !cut);
        state.stats = stats;
        if lost || cut { Vec::new() } else { delays }
    }

    /// Picks a random delay for the next item on a connection.
    fn delay(&self, from: Host, to: Host, rng: &mut fastrand::Rng) -> Duration {
        let mut state = self.state.lock();
        let link = state.cross_link(from, to);
        let (conditions, mut stats) = (state.conditions.clone(), state.stats);
        let delay = link + conditions.random_delay(rng, &mut stats);
        state.stats = stats;
        delay
    }

    /// Sends a single message: runs `arrive` when it arrives, which can happen twice or never.
    pub(crate) fn send(&self, from: Host, to: Host, arrive: impl Fn() + Send + Sync + 'static) {
        let arrive = Arc::new(arrive);
        let copies = self.delivery_delays(from, to);
        if copies.is_empty() {
            drop_after_timeout(arrive.clone());
        }
        for delay in copies {
            let (arrive, network) = (Arc::clone(&arrive), self.clone());
            process::spawn_in(WORLD, async move {
                process::sleep(delay).await;
                match network.is_cut(from, to) || network.is_blocked(from, to) {
                    false => arrive(),
                    true => drop_after_timeout(arrive),
                }
            });
        }
    }

    /// Sends the reply to a single message. It arrives at most once.
    pub(crate) fn reply<T: Send + 'static>(
        &self,
        from: Host,
        to: Host,
        requester: oneshot::Sender<T>,
        answer: T,
    ) {
        let drops_replies = self.state.lock().drops_replies.contains(&from);
        let arrives = self.delivery_delays(from, to).first().copied().filter(|_| !drops_replies);
        let Some(delay) = arrives else {
            return drop_after_timeout(requester);
        };
        let network = self.clone();
        process::spawn_in(WORLD, async move {
            process::sleep(delay).await;
            if network.is_cut(from, to) {
                return drop_after_timeout(requester);
            }
            // Fails only if the caller has stopped waiting.
            let _ = requester.send(answer);
        });
    }
}

/// A connection that is opened at its first use, and again after the process at its other end has
/// died. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    network: Network,
    from: Host,
    to: Host,
    opening: Arc<Mutex<Option<ConnectFuture>>>,
}

type ConnectFuture = Shared<BoxFuture<'static, Option<Pid>>>;

impl Connection {
    /// Waits for [`Network::close`].
    pub(crate) fn closed(&self) -> BoxFuture<'static, ()> {
        let (waiter, closed) = oneshot::channel();
        let mut state = self.network.state.lock();
        let waiters = state.close_waiters.entry((self.from, self.to)).or_default();
        waiters.retain(|waiter| !waiter.is_closed());
        waiters.push(waiter);
        closed.map(drop).boxed()
    }

    /// Waits until the connection is open or refused. The attempt continues if the caller stops
    /// waiting.
    pub(crate) fn opened(&self) -> ConnectFuture {
        let mut opening = self.opening.lock();
        opening.take_if(|opening| {
            opening.peek().is_some_and(|pid| !pid.is_some_and(process::is_alive))
        });
        let open = || {
            let opening = self.network.clone().open(self.from, self.to).boxed().shared();
            process::spawn_in(WORLD, opening.clone().map(drop));
            opening
        };
        opening.get_or_insert_with(open).clone()
    }
}

/// An open session.
pub(crate) struct Session {
    network: Network,
    number: u64,
}

impl Drop for Session {
    fn drop(&mut self) {
        self.network.state.lock().sessions.remove(&self.number);
    }
}

/// Waits until `delay` has passed since `began`, in steps, because the delay can change. Returns
/// whether it had to wait.
async fn wait_from(began: Duration, delay: impl Fn() -> Duration) -> bool {
    let left = || (began + delay()).saturating_sub(true_time());
    let waits = !left().is_zero();
    while !left().is_zero() {
        process::sleep(left().min(Duration::from_millis(100))).await;
    }
    waits
}

/// Drops a lost message after [`LOSS_TIMEOUT`]. This closes the reply channel, so the sender
/// notices the loss.
fn drop_after_timeout(lost: impl Send + 'static) {
    process::spawn_in(WORLD, async move {
        process::sleep(LOSS_TIMEOUT).await;
        drop(lost);
    });
}

impl NetworkConditions {
    fn random_delay(&self, path: &mut fastrand::Rng, stats: &mut NetworkStats) -> Duration {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let (least, most) = self.delay;
        let delay = Duration::from_nanos(path.u64(nanos(least)..=nanos(most)));
        let slow = path.u32(0..1_000) < self.slow_per_mille;
        let extra = Duration::from_millis(path.u64(SLOW.0..SLOW.1));
        stats.slowed += u64::from(slow);
        if slow { delay + extra } else { delay }
    }
}

impl State {
    fn delays(&self, place: Host) -> Delays {
        self.slowness.get(&place).copied().unwrap_or_default()
    }

    fn link(&self, from: Host, to: Host) -> Duration {
        self.delays(from).outbound.max(self.delays(to).inbound)
    }

    /// Returns the link's delay for one message, and updates the statistics.
    fn cross_link(&mut self, from: Host, to: Host) -> Duration {
        let link = self.link(from, to);
        self.stats.on_slow_links += u64::from(!link.is_zero());
        link
    }

    fn handshakes(&self, from: Host, to: Host) -> Duration {
        let round_trip = self.link(from, to) + self.link(to, from);
        // Between nodes, the listener authenticates itself in a third round trip.
        let is_peer_link = matches!((from, to), (Host::Node(_), Host::Node(_)));
        round_trip * (2 + u32::from(is_peer_link)) + self.delays(to).accept
    }

    fn path(&mut self, from: Host, to: Host) -> &mut fastrand::Rng {
        let seed = self.seed;
        let number = |place| match place {
            Host::Node(id) => id,
            Host::Client(id) => 1_000 + id,
            Host::Store => 2_000,
            Host::StoreClone => 2_001,
        };
        let own = seed ^ (number(from) * 10_007 + number(to)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.paths.entry((from, to)).or_insert_with(|| fastrand::Rng::with_seed(own))
    }
}

/// Creates one direction of a connection that `caller` has opened, and returns its two ends.
pub(crate) fn pipe<T: Send + 'static>(
    network: &Network,
    caller: Host,
    from: Host,
    to: Host,
) -> (PipeSender<T>, mpsc::UnboundedReceiver<T>) {
    let (inlet, mut carried) = mpsc::unbounded_channel::<(Duration, T)>();
    let (outlet, arrived) = mpsc::unbounded_channel();
    let cable = network.clone();
    let breaks = network.breaks(from, to);
    process::spawn_in(WORLD, async move {
        while let Some((at, item)) = carried.recv().await {
            process::sleep_until(at).await;
            if cable.breaks(from, to) != breaks {
                return;
            }
            let stalled_at = true_time();
            while cable.is_cut(from, to) || (from == caller && cable.is_blocked(from, to)) {
                if true_time() - stalled_at > STALL_MAX {
                    return;
                }
                process::sleep(Duration::from_millis(5)).await;
            }
            if outlet.send(item).is_err() {
                return;
            }
        }
    });
    let rng = network.state.lock().path(from, to).fork();
    (PipeSender { network: network.clone(), from, to, inlet, rng, last: Duration::ZERO }, arrived)
}

/// The sending end of a [`pipe`].
#[derive(Debug)]
pub(crate) struct PipeSender<T> {
    network: Network,
    from: Host,
    to: Host,
    inlet: mpsc::UnboundedSender<(Duration, T)>,
    rng: fastrand::Rng,
    last: Duration,
}

impl<T> PipeSender<T> {
    /// Sends an item. Returns false if the connection is broken.
    pub(crate) fn send(&mut self, item: T) -> bool {
        let at = true_time() + self.network.delay(self.from, self.to, &mut self.rng);
        self.last = self.last.max(at);
        self.inlet.send((self.last, item)).is_ok()
    }
}
