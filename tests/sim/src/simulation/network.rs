//! The simulated network, which delays and loses messages and can be cut.
//!
//! Each directed pair of places and each pipe has its own random generator, because tokio wakes the
//! receivers of a watch in random order. There are two ways to send:
//!
//! * A single message is delayed. It can be lost, or arrive twice.
//! * A [`pipe`] is one direction of a connection. It delivers its items in order, each of them
//!   once. It stalls while its path is cut, and breaks after a long stall. It ends when one of its
//!   two ends is dropped.
//!
//! Both need an open [`Connection`]. A cut stops all messages in one direction. A firewall stops
//! only those of the side that has opened the connection, so calls in the other direction still
//! work.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use leasehold_raft::transport::PeerHandler;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::delays::{Delays, Slowness};
use super::process::{self, Pid, WORLD, true_time};
use super::security::Security;

/// A sender or receiver of messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Place {
    /// A node of the cluster.
    Node(u64),
    /// A client's machine.
    Client(u64),
    /// The store.
    Store,
}

/// Delays and losses on paths that are not cut.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Weather {
    /// Shortest and longest delay of a message.
    pub(crate) delay: (Duration, Duration),
    /// How many of a thousand messages are delayed far longer, as by a retransmission.
    pub(crate) slow_per_mille: u32,
    /// How many of a thousand single messages are lost.
    pub(crate) lost_per_mille: u32,
    /// How many of a thousand single messages arrive twice.
    pub(crate) twice_per_mille: u32,
}

impl Weather {
    /// A fast local network without losses.
    pub(crate) fn calm() -> Self {
        let delay = (Duration::from_micros(50), Duration::from_micros(500));
        Self { delay, slow_per_mille: 0, lost_per_mille: 0, twice_per_mille: 0 }
    }
}

/// Counts of messages.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Did {
    /// Messages that were lost although their path was not cut.
    pub(crate) lost: u64,
    /// Messages that were delayed far longer than usual.
    pub(crate) slowed: u64,
    /// Messages that arrived twice.
    pub(crate) doubled: u64,
    /// Messages between nodes, including lost ones.
    pub(crate) between_nodes: u64,
    /// Connections and calls that clients began.
    pub(crate) dials_of_clients: u64,
    /// Messages on slow links.
    pub(crate) on_slow_links: u64,
    /// Connections that were slow to open.
    pub(crate) slow_openings: u64,
    /// Waits for a slow look-up.
    pub(crate) slow_look_ups: u64,
    /// Messages and connections that a firewall stopped, counted at each try.
    pub(crate) barred: u64,
}

/// The sender of a lost message notices the loss after this time, because keepalives detect a dead
/// connection. The timeout of the call itself may be longer.
const LOSS_NOTICED: Duration = Duration::from_secs(2);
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
    weather: Weather,
    slowness: Slowness,
    /// When the first look-up of each path began. `None` after it has ended.
    look_ups: BTreeMap<(Place, Place), Option<Duration>>,
    cuts: BTreeSet<(Place, Place)>,
    /// The callers and the called places between which a firewall stands.
    firewalls: BTreeSet<(Place, Place)>,
    /// The callers and the called places between which a firewall refuses connections.
    refusals: BTreeSet<(Place, Place)>,
    /// For each caller and called place, the tasks that wait until their connection is closed.
    close_waiters: BTreeMap<(Place, Place), Vec<oneshot::Sender<()>>>,
    /// Places whose replies to single messages are lost.
    unheard: BTreeSet<Place>,
    /// How often the connections of each path were broken.
    breaks: BTreeMap<(Place, Place), u64>,
    paths: BTreeMap<(Place, Place), fastrand::Rng>,
    did: Did,
    peers: BTreeMap<u64, (Pid, Arc<dyn PeerHandler>)>,
    doors: BTreeMap<Place, (Pid, mpsc::UnboundedSender<Knock>)>,
    /// The two ends of each open session.
    sessions: BTreeMap<u64, (Place, Place)>,
    sessions_begun: u64,
    security: Option<Security>,
}

/// What a listener receives when a client connects. Each listener knows the types that it accepts.
pub(crate) type Knock = Box<dyn std::any::Any + Send>;

impl fmt::Debug for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Network")
    }
}

impl Network {
    pub(crate) fn new(seed: u64, weather: Weather) -> Self {
        let state = State {
            seed,
            weather,
            slowness: Slowness::new(),
            look_ups: BTreeMap::new(),
            cuts: BTreeSet::new(),
            firewalls: BTreeSet::new(),
            refusals: BTreeSet::new(),
            close_waiters: BTreeMap::new(),
            unheard: BTreeSet::new(),
            breaks: BTreeMap::new(),
            paths: BTreeMap::new(),
            did: Did::default(),
            peers: BTreeMap::new(),
            doors: BTreeMap::new(),
            sessions: BTreeMap::new(),
            sessions_begun: 0,
            security: None,
        };
        Self { state: Arc::new(Mutex::new(state)) }
    }

    /// The counts so far.
    pub(crate) fn did(&self) -> Did {
        self.state.lock().did
    }

    /// Gives rules and keys to the servers that start from now on, and checks all calls to them.
    pub(crate) fn set_security(&self, security: Option<Security>) {
        self.state.lock().security = security;
    }

    pub(crate) fn security(&self) -> Option<Security> {
        self.state.lock().security.clone()
    }

    pub(crate) fn set_weather(&self, weather: Weather) {
        self.state.lock().weather = weather;
    }

    pub(crate) fn set_slowness(&self, slowness: Slowness) {
        self.state.lock().slowness = slowness;
    }

    pub(crate) fn delays(&self, place: Place) -> Delays {
        self.state.lock().delays(place)
    }

    /// Starts or stops dropping the calls on these paths.
    pub(crate) fn bar(&self, paths: &[(Place, Place)], bars: bool) {
        match bars {
            true => self.state.lock().firewalls.extend(paths),
            false => self.state.lock().firewalls.retain(|path| !paths.contains(path)),
        }
    }

    fn bars(&self, caller: Place, called: Place) -> bool {
        let mut state = self.state.lock();
        let bars = state.firewalls.contains(&(caller, called));
        state.did.barred += u64::from(bars);
        bars
    }

    /// Closes the connections on this path, and refuses new ones.
    pub(crate) fn refuse(&self, caller: Place, called: Place) {
        self.state.lock().refusals.insert((caller, called));
        self.close(|path| path == (caller, called));
    }

    pub(crate) fn refuses(&self, caller: Place, called: Place) -> bool {
        let mut state = self.state.lock();
        let refuses = state.refusals.contains(&(caller, called));
        state.did.barred += u64::from(refuses);
        refuses
    }

    /// Closes the connections on the chosen paths. Each caller notices it after one message delay.
    pub(crate) fn close(&self, is_chosen: impl Fn((Place, Place)) -> bool) {
        let all = std::mem::take(&mut self.state.lock().close_waiters);
        let (chosen, others) = all.into_iter().partition(|(path, _)| is_chosen(*path));
        self.state.lock().close_waiters = others;
        for ((caller, called), waiters) in chosen {
            waiters.into_iter().for_each(|waiter| self.reply(called, caller, waiter, ()));
        }
    }

    /// A connection that is not open yet.
    pub(crate) fn connection(&self, from: Place, to: Place) -> Connection {
        Connection { network: self.clone(), from, to, opening: Arc::default() }
    }

    /// Waits for the first look-up of a name. As in the shipped code, it goes on if its caller
    /// stops waiting, and later connections use the known address.
    pub(crate) async fn look_up(&self, from: Place, to: Place) {
        let began = *self.state.lock().look_ups.entry((from, to)).or_insert(Some(true_time()));
        let Some(began) = began else { return };
        let waited = wait_from(began, || self.delays(from).look_up).await;
        let mut state = self.state.lock();
        state.did.slow_look_ups += u64::from(waited);
        state.look_ups.insert((from, to), None);
    }

    /// A new process at this place knows no addresses.
    pub(crate) fn forget_addresses(&self, place: Place) {
        self.state.lock().look_ups.retain(|(from, _), _| *from != place);
    }

    /// Waits for the look-up, and for the round trips of TCP and TLS. Returns the process that
    /// listens at `to`.
    async fn open(self, from: Place, to: Place) -> Option<Pid> {
        self.look_up(from, to).await;
        let waited = wait_from(true_time(), || self.state.lock().handshakes(from, to)).await;
        let mut state = self.state.lock();
        state.did.slow_openings += u64::from(waited);
        state.doors.get(&to).map(|(pid, _)| *pid)
    }

    pub(crate) fn cut(&self, from: Place, to: Place) {
        self.state.lock().cuts.insert((from, to));
    }

    pub(crate) fn mend(&self, from: Place, to: Place) {
        self.state.lock().cuts.remove(&(from, to));
    }

    pub(crate) fn mend_all(&self) {
        self.state.lock().cuts.clear();
        self.state.lock().firewalls.clear();
        self.state.lock().refusals.clear();
        self.state.lock().unheard.clear();
    }

    /// Starts or stops losing the replies of `from` to single messages.
    pub(crate) fn lose_replies(&self, from: Place, lose: bool) {
        let mut state = self.state.lock();
        match lose {
            true => state.unheard.insert(from),
            false => state.unheard.remove(&from),
        };
    }

    /// Breaks all connections in this direction. Items on their way are lost.
    pub(crate) fn break_pipes(&self, from: Place, to: Place) {
        *self.state.lock().breaks.entry((from, to)).or_default() += 1;
        self.close(|path| path == (from, to));
    }

    fn breaks(&self, from: Place, to: Place) -> u64 {
        self.state.lock().breaks.get(&(from, to)).copied().unwrap_or(0)
    }

    fn is_cut(&self, from: Place, to: Place) -> bool {
        self.state.lock().cuts.contains(&(from, to))
    }

    /// Registers the process and the handler that answer the peers of a node.
    pub(crate) fn attach(&self, node: u64, pid: Pid, handler: Arc<dyn PeerHandler>) {
        self.state.lock().peers.insert(node, (pid, handler));
    }

    /// The process and the handler of a node. `None` if no process runs there.
    pub(crate) fn peer(&self, node: u64) -> Option<(Pid, Arc<dyn PeerHandler>)> {
        self.state.lock().peers.get(&node).filter(|(pid, _)| process::lives(*pid)).cloned()
    }

    pub(crate) fn detach(&self, node: u64) {
        self.state.lock().peers.remove(&node);
        self.state.lock().doors.remove(&Place::Node(node));
    }

    /// Drops all handlers and listeners. They contain this network, so without this call neither
    /// would ever be dropped.
    pub(crate) fn forget_everybody(&self) {
        let mut state = self.state.lock();
        let forgotten = (std::mem::take(&mut state.peers), std::mem::take(&mut state.doors));
        drop(state);
        drop(forgotten);
    }

    /// Registers the session of a client with a node, until the result is dropped.
    pub(crate) fn begin_session(&self, client: Place, node: Place) -> Session {
        let mut state = self.state.lock();
        state.sessions_begun += 1;
        let number = state.sessions_begun;
        state.sessions.insert(number, (client, node));
        Session { network: self.clone(), number }
    }

    /// The client and the node of each open session.
    pub(crate) fn sessions(&self) -> Vec<(Place, Place)> {
        self.state.lock().sessions.values().copied().collect()
    }

    /// Registers a process that listens for connections, and returns the queue in which they
    /// arrive.
    pub(crate) fn listen(&self, at: Place, pid: Pid) -> mpsc::UnboundedReceiver<Knock> {
        let (door, knocks) = mpsc::unbounded_channel();
        self.state.lock().doors.insert(at, (pid, door));
        knocks
    }

    /// Opens a connection: delivers `knock` to the process that listens at `to`. Returns false if
    /// no process listens there, or if the message is lost. Behind a firewall, the caller gets no
    /// refusal and tries again, as TCP does.
    pub(crate) async fn dial(&self, from: Place, to: Place, knock: Knock) -> bool {
        self.state.lock().did.dials_of_clients += u64::from(matches!(from, Place::Client(_)));
        let began = true_time();
        while self.bars(from, to) {
            if true_time() - began >= STALL_MAX {
                return false;
            }
            process::sleep(Duration::from_secs(1)).await;
        }
        let Some(delay) = self.single(from, to).first().copied() else { return false };
        process::sleep(delay).await;
        let door = self.state.lock().doors.get(&to).cloned();
        let Some((pid, door)) = door.filter(|_| !self.is_cut(from, to)) else { return false };
        process::lives(pid) && door.send(knock).is_ok()
    }

    /// Draws the delay of each copy of a single message. The list is empty if the message is lost.
    fn single(&self, from: Place, to: Place) -> Vec<Duration> {
        let mut state = self.state.lock();
        let State { weather, cuts, .. } = &*state;
        let (weather, cut) = (weather.clone(), cuts.contains(&(from, to)));
        let link = state.cross_link(from, to);
        let mut did = state.did;
        let path = state.path(from, to);
        let chance = |path: &mut fastrand::Rng, per_mille| path.u32(0..1_000) < per_mille;
        let lost = chance(path, weather.lost_per_mille);
        let doubled = chance(path, weather.twice_per_mille);
        let copies = if doubled { 2 } else { 1 };
        let delays = (0..copies).map(|_| link + weather.draw_delay(path, &mut did)).collect();
        did.lost += u64::from(lost && !cut);
        did.doubled += u64::from(doubled && !lost && !cut);
        did.between_nodes += are_nodes(from, to);
        state.did = did;
        if lost || cut { Vec::new() } else { delays }
    }

    /// Draws the delay of the next item of a connection.
    fn delay(&self, from: Place, to: Place, chance: &mut fastrand::Rng) -> Duration {
        let mut state = self.state.lock();
        let link = state.cross_link(from, to);
        let (weather, mut did) = (state.weather.clone(), state.did);
        let delay = link + weather.draw_delay(chance, &mut did);
        did.between_nodes += are_nodes(from, to);
        state.did = did;
        delay
    }

    /// Sends a single message: runs `arrive` when it arrives, which can happen twice or never.
    pub(crate) fn send(&self, from: Place, to: Place, arrive: impl Fn() + Send + Sync + 'static) {
        let arrive = Arc::new(arrive);
        let copies = self.single(from, to);
        if copies.is_empty() {
            notice_later(arrive.clone());
        }
        for delay in copies {
            let (arrive, network) = (Arc::clone(&arrive), self.clone());
            process::spawn_in(WORLD, async move {
                process::sleep(delay).await;
                match network.is_cut(from, to) || network.bars(from, to) {
                    false => arrive(),
                    true => notice_later(arrive),
                }
            });
        }
    }

    /// Sends the reply to a single message. It arrives at most once.
    pub(crate) fn reply<T: Send + 'static>(
        &self,
        from: Place,
        to: Place,
        asker: oneshot::Sender<T>,
        answer: T,
    ) {
        let unheard = self.state.lock().unheard.contains(&from);
        let arrives = self.single(from, to).first().copied().filter(|_| !unheard);
        let Some(delay) = arrives else {
            return notice_later(asker);
        };
        let network = self.clone();
        process::spawn_in(WORLD, async move {
            process::sleep(delay).await;
            if network.is_cut(from, to) {
                return notice_later(asker);
            }
            // Fails only if the caller has stopped waiting.
            let _ = asker.send(answer);
        });
    }
}

/// A connection that is opened at its first use, and again after the process at its other end has
/// died. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct Connection {
    network: Network,
    from: Place,
    to: Place,
    opening: Arc<Mutex<Option<Opening>>>,
}

type Opening = Shared<BoxFuture<'static, Option<Pid>>>;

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

    /// Waits until the connection is open or refused. The opening goes on if the caller stops
    /// waiting.
    pub(crate) fn opened(&self) -> Opening {
        let mut opening = self.opening.lock();
        opening
            .take_if(|opening| opening.peek().is_some_and(|pid| !pid.is_some_and(process::lives)));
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

fn are_nodes(from: Place, to: Place) -> u64 {
    u64::from(matches!((from, to), (Place::Node(_), Place::Node(_))))
}

/// Drops the content of a lost message after [`LOSS_NOTICED`]. The drop closes the reply channel,
/// and so its sender notices the loss.
fn notice_later(lost: impl Send + 'static) {
    process::spawn_in(WORLD, async move {
        process::sleep(LOSS_NOTICED).await;
        drop(lost);
    });
}

impl Weather {
    fn draw_delay(&self, path: &mut fastrand::Rng, did: &mut Did) -> Duration {
        let nanos = |duration: Duration| u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let (least, most) = self.delay;
        let delay = Duration::from_nanos(path.u64(nanos(least)..=nanos(most)));
        let slow = path.u32(0..1_000) < self.slow_per_mille;
        let extra = Duration::from_millis(path.u64(SLOW.0..SLOW.1));
        did.slowed += u64::from(slow);
        if slow { delay + extra } else { delay }
    }
}

impl State {
    fn delays(&self, place: Place) -> Delays {
        self.slowness.get(&place).copied().unwrap_or_default()
    }

    fn link(&self, from: Place, to: Place) -> Duration {
        self.delays(from).outbound.max(self.delays(to).inbound)
    }

    /// The delay of the link for one message, which is counted.
    fn cross_link(&mut self, from: Place, to: Place) -> Duration {
        let link = self.link(from, to);
        self.did.on_slow_links += u64::from(!link.is_zero());
        link
    }

    fn handshakes(&self, from: Place, to: Place) -> Duration {
        let round_trip = self.link(from, to) + self.link(to, from);
        // Between nodes, the listener proves itself in a third round trip.
        round_trip * (2 + are_nodes(from, to) as u32) + self.delays(to).accept
    }

    fn path(&mut self, from: Place, to: Place) -> &mut fastrand::Rng {
        let seed = self.seed;
        let number = |place| match place {
            Place::Node(id) => id,
            Place::Client(id) => 1_000 + id,
            Place::Store => 2_000,
        };
        let own = seed ^ (number(from) * 10_007 + number(to)).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        self.paths.entry((from, to)).or_insert_with(|| fastrand::Rng::with_seed(own))
    }
}

/// Creates one direction of a connection that `caller` has opened, and returns its two ends.
pub(crate) fn pipe<T: Send + 'static>(
    network: &Network,
    caller: Place,
    from: Place,
    to: Place,
) -> (PipeEnd<T>, mpsc::UnboundedReceiver<T>) {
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
            while cable.is_cut(from, to) || (from == caller && cable.bars(from, to)) {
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
    let chance = network.state.lock().path(from, to).fork();
    (PipeEnd { network: network.clone(), from, to, inlet, chance, last: Duration::ZERO }, arrived)
}

/// The sending end of a [`pipe`].
#[derive(Debug)]
pub(crate) struct PipeEnd<T> {
    network: Network,
    from: Place,
    to: Place,
    inlet: mpsc::UnboundedSender<(Duration, T)>,
    chance: fastrand::Rng,
    last: Duration,
}

impl<T> PipeEnd<T> {
    /// Sends an item. Returns false if the connection is broken.
    pub(crate) fn send(&mut self, item: T) -> bool {
        let at = true_time() + self.network.delay(self.from, self.to, &mut self.chance);
        self.last = self.last.max(at);
        self.inlet.send((self.last, item)).is_ok()
    }
}
