//! The state of one run: the machines, the agenda of planned actions, and the oracles.
//!
//! Only the [`World`] starts and kills processes, and causes and repairs faults. It receives all
//! events in order, and the oracles check each event at once. After the time of faults, it repairs
//! everything, and the cluster must recover (see `healing`).

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use leasehold_disk::DiskId;
use leasehold_fake_disk::FakeDisk;
use leasehold_raft::{AsyncRuntime, Change, Node, Role};
use leasehold_sim_runtime::SimRuntime;
use leasehold_types::{ClusterId, NodeId};
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::client::Progress;
use super::clocks::MachineClocks;
use super::members::disk_id;
use super::mutations::Memory;
use super::network::{Did, Network, Place};
use super::operator::Operator;
use super::oracles::{Court, Violation};
use super::plan::{FaultClass, Mutation, Plan};
use super::process::{self, Pid, true_time};
use super::random;
use super::report::Figures;
use super::security::Security;
use super::seen::{Reporter, Seen};
use super::store::StoreFile;
use super::story::Story;
use leasehold_history::record::Record;

/// Number of log entries between two checks of all disks. Checks after every entry would take most
/// of the time of a run.
const LOOK_AT_DISKS_EVERY: u64 = 64;

/// What a power failure leaves of the unsynced writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PowerCut {
    /// Each write survives, is lost, or survives partly.
    AnyHow,
    /// Each write survives partly.
    Tearing,
}

/// A node's machine, with or without a running process.
pub(crate) struct Machine {
    pub(crate) disk: FakeDisk,
    pub(crate) disk_id: DiskId,
    /// Number of disks that the machine had before.
    pub(crate) disks: u64,
    pub(crate) clocks: MachineClocks,
    pub(crate) pid: Option<Pid>,
    pub(crate) node: Option<Node>,
    pub(crate) boots: u64,
    /// An old copy of the disk. While the node runs on an old copy or an empty disk, its original
    /// disk.
    pub(crate) put_aside: Option<(FakeDisk, DiskId)>,
    /// Whether the node ever ran on an old copy of its disk.
    pub(crate) ran_on_a_copy: bool,
    /// The node does not count as a member, because it is none, or because it has lost data, or may
    /// have. In the second case it may refuse to start.
    pub(crate) out: bool,
    /// The machine is not a member, and has lost nothing.
    pub(crate) spare: bool,
    /// The former node of this machine, while the operator replaces it by the node on the new disk.
    pub(crate) replaces: Option<NodeId>,
    /// The planned power failure during a disk operation, if any.
    pub(crate) power_fails: Option<PowerCut>,
    /// Set after a bit of the disk was flipped: how far the log was synced before. If the next
    /// start recovers all of that, the flipped bit did no harm, and the node counts as a member
    /// again.
    pub(crate) flipped: Option<u64>,
}

/// A client's machine.
pub(crate) struct ClientMachine {
    pub(crate) clocks: MachineClocks,
    pub(crate) pid: Option<Pid>,
    pub(crate) lives: u64,
}

/// The store's machine.
pub(crate) struct StoreMachine {
    pub(crate) file: StoreFile,
    pub(crate) pid: Option<Pid>,
    pub(crate) memory: Arc<Mutex<Memory>>,
    /// The cluster that the store is bound to, from the first leader on.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
}

/// A planned action.
#[derive(Clone, Debug)]
pub(crate) enum Due {
    /// Causes a fault, and plans the next one.
    Strike,
    StartNode(u64),
    KillNode(u64, bool),
    StartStore,
    KillStore,
    StartClient(u64),
    GoOn(Pid),
    WakeUp(Place),
    Mend(Vec<(Place, Place)>),
    Cut(Vec<(Place, Place)>),
    EndFirewall(Vec<(Place, Place)>),
    EndSlowness,
    HearReplies(Place),
    EndSlew(Place),
    RoomAgain(u64),
    TrueDiskAgain(u64),
    /// The operator requests the next step of a change of members.
    Operate,
    /// The operator replaces a node that has lost data.
    Replace(u64),
    /// A removed machine gets an empty disk.
    NewDisk(u64),
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) chance: fastrand::Rng,
    pub(crate) network: Network,
    pub(crate) machines: BTreeMap<u64, Machine>,
    pub(crate) clients: BTreeMap<u64, ClientMachine>,
    pub(crate) store: StoreMachine,
    pub(crate) reporter: Reporter,
    pub(crate) figures: Figures,
    pub(crate) story: Story,
    pub(crate) progress: Arc<Progress>,
    pub(crate) operator: Operator,
    pub(crate) security: Option<Security>,
    seen: mpsc::UnboundedReceiver<(Duration, Seen)>,
    court: Court,
    pub(crate) agenda: BTreeMap<(Duration, u64), Due>,
    agenda_count: u64,
    /// The records of the clients, by journal.
    pub(crate) records: BTreeMap<u64, Vec<Record>>,
    /// The terms in which a leader has served requests, and when it began to.
    pub(crate) terms_led: BTreeMap<u64, Duration>,
    /// The smallest log index for the next check of all disks.
    look_at_disks_from: u64,
}

impl World {
    pub(crate) fn new(plan: Plan, story: Story) -> Self {
        let (reporter, seen) = Reporter::new();
        let chance = random::stream(plan.seed, "faults");
        Self {
            network: Network::new(plan.seed, plan.weather.clone()),
            machines: BTreeMap::new(),
            clients: BTreeMap::new(),
            store: StoreMachine {
                file: StoreFile::new(plan.mutation == Some(Mutation::StoreAnswersBeforeSync)),
                pid: None,
                memory: Arc::default(),
                cluster_id: Arc::default(),
            },
            court: Court::new(&plan),
            figures: Figures::of_one_seed(),
            agenda: BTreeMap::new(),
            agenda_count: 0,
            records: BTreeMap::new(),
            terms_led: BTreeMap::new(),
            look_at_disks_from: 1,
            progress: Arc::default(),
            operator: Operator::new(&plan),
            security: plan.is_protected().then(|| Security::new(&plan, reporter.clone())),
            plan,
            chance,
            reporter,
            seen,
            story,
        }
    }

    /// Starts everything, causes faults for the planned time, repairs everything, and checks that
    /// the cluster recovers.
    pub(crate) async fn run(&mut self) -> Result<(), Violation> {
        self.protect();
        self.people();
        if let Some(world) = self.plan.slow {
            let held = self.be_slow(world).await;
            self.count_weather();
            return held;
        }
        let faults_end = self.plan.faults_last;
        self.later(self.plan.calm_before, Due::Strike);
        self.later(Duration::from_secs(1), Due::Operate);
        let held = self.live_until(faults_end).await;
        self.count_weather();
        held?;
        let healed = self.heal().await;
        self.count_log_files();
        self.count_security();
        healed
    }

    /// Counts the removed log files. The files are numbered from 1 and the oldest are removed
    /// first, so the smallest remaining number shows how many were removed.
    fn count_log_files(&mut self) {
        for machine in self.machines.values() {
            let names = machine.disk.names();
            let numbers = names.iter().filter_map(|name| name.strip_prefix("segment-"));
            let first = numbers.filter_map(|number| number.parse::<u64>().ok()).min();
            let removed = first.map_or(0, |first| first.saturating_sub(1));
            self.figures.count_many("log files removed", removed);
        }
    }

    /// Counts the faults that act during the whole run. `strike` counts the others.
    fn count_weather(&mut self) {
        let did @ Did { lost, slowed, doubled, .. } = self.network.did();
        self.figures.count_many("slow syncs", process::slow_syncs());
        self.figures.count_many("messages on slow links", did.on_slow_links);
        self.figures.count_many("slow connections", did.slow_openings);
        self.figures.count_many("slow look-ups", did.slow_look_ups);
        self.figures.count_many("drops by firewalls", did.barred);
        self.figures.fault(FaultClass::Loss, lost);
        self.figures.fault(FaultClass::Delay, slowed);
        self.figures.fault(FaultClass::Repeat, doubled);
        for class in [FaultClass::ClockRates, FaultClass::ClockRatesBeyond, FaultClass::SlowDisk] {
            self.figures.fault(class, u64::from(self.plan.has(class)));
        }
    }

    /// Creates all machines, with the clock errors of the plan, and starts a process on each.
    fn people(&mut self) {
        for id in 1..=self.plan.nodes {
            let machine = Machine {
                disk: FakeDisk::new(self.plan.seed ^ (id << 32)),
                disk_id: disk_id(id, 0),
                disks: 0,
                clocks: self.clocks(Place::Node(id)),
                pid: None,
                node: None,
                boots: 0,
                put_aside: None,
                ran_on_a_copy: false,
                out: id > self.plan.initial_members,
                spare: id > self.plan.initial_members,
                replaces: None,
                flipped: None,
                power_fails: None,
            };
            self.machines.insert(id, machine);
            self.start_node(id);
        }
        self.start_store();
        for id in 1..=self.plan.clients {
            let clocks = self.clocks(Place::Client(id));
            self.clients.insert(id, ClientMachine { clocks, pid: None, lives: 0 });
            self.start_client(id);
        }
    }

    fn clocks(&mut self, place: Place) -> MachineClocks {
        let most = match (
            self.plan.has(FaultClass::ClockRatesBeyond),
            self.plan.has(FaultClass::ClockRates),
        ) {
            (true, _) => 50_000,
            (false, true) => 1_000,
            (false, false) => 0,
        };
        let start = Duration::from_millis(self.chance.u64(0..100_000_000));
        let mut rates = [self.chance.i64(-most..=most), self.chance.i64(-most..=most)];
        match (self.plan.mutation, place) {
            (Some(Mutation::LeaderClockRunsFast), Place::Node(_)) => rates = [500_000; 2],
            (Some(Mutation::LeaderClockRunsSlow), Place::Node(_)) => rates = [-500_000; 2],
            _ => {}
        }
        let counts_sleep = self.plan.mutation != Some(Mutation::HolderForgetsSuspension);
        MachineClocks::new(start, rates[0], rates[1], counts_sleep)
    }

    /// Adds an action to the agenda, due after this delay.
    pub(crate) fn later(&mut self, after: Duration, due: Due) {
        self.agenda_count += 1;
        self.agenda.insert((true_time() + after, self.agenda_count), due);
    }

    /// Checks all events and performs all due actions until this time.
    pub(crate) async fn live_until(&mut self, end: Duration) -> Result<(), Violation> {
        while true_time() < end {
            self.live_once(end).await?;
        }
        Ok(())
    }

    /// Waits for the next event, the next due action or `end`. Then checks all new events, and
    /// performs all due actions.
    pub(crate) async fn live_once(&mut self, end: Duration) -> Result<(), Violation> {
        let next = self.agenda.first_key_value().map_or(end, |((at, _), _)| (*at).min(end));
        let wait = next.saturating_sub(true_time());
        if let Ok(Some((at, seen))) = SimRuntime::timeout(wait, self.seen.recv()).await {
            self.see(at, seen)?;
        }
        while let Ok((at, seen)) = self.seen.try_recv() {
            self.see(at, seen)?;
        }
        while let Some(entry) = self.agenda.first_entry()
            && entry.key().0 <= true_time()
        {
            let due = entry.remove();
            self.perform(due);
        }
        self.security.as_ref().map_or(Ok(()), Security::verdict)
    }

    pub(crate) fn see(&mut self, at: Duration, seen: Seen) -> Result<(), Violation> {
        self.story.tell(at, &seen);
        self.figures.see(&seen);
        self.court.see(at, &seen)?;
        self.show_security(&seen);
        match seen {
            Seen::Applied { change, .. } => self.look_at_disks(at, &change)?,
            Seen::Booted { node, outcome: Ok(handle) } => {
                if let Some(machine) = self.machines.get_mut(&node) {
                    if let Some(reached) = machine.flipped.take() {
                        machine.out = handle.peer_handler().facts().recovered < reached;
                    }
                    let lost = machine.out && machine.put_aside.is_none();
                    machine.node = Some(handle);
                    if lost {
                        self.replace_later(node);
                    }
                }
            }
            Seen::Booted { node, outcome: Err(_) } => self.refused_to_start(node),
            Seen::Failed { node, .. } => {
                self.later(Duration::from_millis(50), Due::KillNode(node, false))
            }
            Seen::LeftInOrder { node } => {
                self.kill_node(node, false);
                self.later(Duration::from_millis(500), Due::StartNode(node));
            }
            Seen::Stands { node, term, role: Role::Leader, serves: true, .. } => {
                if let Some(id) = self.machines[&node].node.as_ref().and_then(|it| it.cluster_id())
                {
                    self.store.cluster_id.get_or_init(|| id);
                }
                self.terms_led.entry(term).or_insert(at);
            }
            Seen::Recorded { journal, record } => {
                self.records.entry(journal).or_default().push(record);
            }
            Seen::ChangeAnswered { change, done: true, .. } => self.members_changed(change),
            Seen::StoreFailed { .. } => self.later(Duration::from_millis(50), Due::KillStore),
            _ => {}
        }
        Ok(())
    }

    /// Reads from all disks what they durably have of a batch, as soon as the first node has
    /// applied it.
    fn look_at_disks(&mut self, at: Duration, change: &Change) -> Result<(), Violation> {
        let Change::Batch(batch) = change else { return Ok(()) };
        let index = batch.log_index;
        if index < self.look_at_disks_from {
            return Ok(());
        }
        self.look_at_disks_from = index + LOOK_AT_DISKS_EVERY;
        let logs = self.logs_of_voters(index);
        self.figures.count("looks at all disks");
        self.see(at, Seen::LogsOnDisk { index, logs })
    }

    pub(crate) fn faults_are_over(&self) -> bool {
        self.progress.faults_are_over.load(Ordering::Relaxed)
    }

    /// Number of terms in which a leader has served requests.
    pub(crate) fn leaderships(&self) -> u32 {
        u32::try_from(self.terms_led.len()).unwrap_or(u32::MAX)
    }

    /// Starts the node again later, because a full disk gets free space again. A node that has lost
    /// data stays stopped until it is replaced.
    fn refused_to_start(&mut self, node: u64) {
        self.kill_node(node, false);
        let Some(machine) = self.machines.get(&node) else { return };
        match machine.out && !machine.spare && machine.replaces.is_none() {
            true => self.replace_later(node),
            false => self.later(Duration::from_secs(1), Due::StartNode(node)),
        }
    }

    /// Lets the operator replace a node that has lost data, in the runs in which it does so.
    pub(crate) fn replace_later(&mut self, node: u64) {
        let Some(machine) = self.machines.get(&node) else { return };
        if self.plan.replaces && !machine.spare && machine.replaces.is_none() {
            self.later(Duration::from_secs(1), Due::Replace(node));
        }
    }
}
