//! The state of one run: the machines, the scheduled actions, and the oracles.
//!
//! Only the [`World`] starts and kills processes, and injects and heals faults. It receives all
//! events in order, and passes each to the oracles. After the fault phase, it heals everything, and
//! the cluster must recover (see `recovery`).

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

use super::client::RunPhase;
use super::clocks::MachineClocks;
use super::event::{EventSender, SimEvent, StoreSummary};
use super::members::disk_id;
use super::mutations::InjectorState;
use super::network::{Host, Network, NetworkStats};
use super::operator::Operator;
use super::oracles::{Oracles, Violation};
use super::plan::{FaultClass, Mutation, Plan};
use super::process::{self, Pid, true_time};
use super::random;
use super::report::Stats;
use super::security::SecurityHarness;
use super::store::StoreFile;
use super::trace_log::TraceLog;
use leasehold_history::record::Record;

/// Number of log entries between two checks of all disks. Checks after every entry would take most
/// of the time of a run.
const DISK_CHECK_INTERVAL: u64 = 64;

/// The largest difference between two wall clocks. One node's clock may be an hour ahead instead.
pub(crate) const WALL_ERROR_MAX: Duration = Duration::from_millis(100);

/// What happens to unsynced writes in a power failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PowerCut {
    /// Each write survives, is lost, or survives partly.
    Random,
    /// Each write survives partly.
    Tearing,
}

/// A node's machine, with or without a running process.
pub(crate) struct Machine {
    pub(crate) disk: FakeDisk,
    pub(crate) disk_id: DiskId,
    /// Number of times that the machine's disk was replaced.
    pub(crate) disks: u64,
    pub(crate) clocks: MachineClocks,
    pub(crate) pid: Option<Pid>,
    pub(crate) node: Option<Node>,
    pub(crate) boots: u64,
    /// A stale copy of the disk. While the node runs on a copy or a wiped disk, this holds the
    /// original instead.
    pub(crate) saved_disk: Option<(FakeDisk, DiskId)>,
    /// Whether the node ever ran on a stale copy of its disk.
    pub(crate) ran_on_a_copy: bool,
    /// Whether the checks exclude this node, because it is not a member or may have lost data. In
    /// the latter case it may refuse to start.
    pub(crate) is_excluded: bool,
    /// The machine is not a member, and has lost no data.
    pub(crate) spare: bool,
    /// The former node of this machine, while the operator replaces it by the node on the new disk.
    pub(crate) replaces: Option<NodeId>,
    /// The planned power failure during a disk operation, if any.
    pub(crate) power_fails: Option<PowerCut>,
    /// How far the log was synced before a bit flip. If the next start recovers up to there, the
    /// flip was harmless, and the node counts as a member again.
    pub(crate) flipped: Option<u64>,
}

/// A client's machine.
pub(crate) struct ClientMachine {
    pub(crate) clocks: MachineClocks,
    pub(crate) pid: Option<Pid>,
    pub(crate) incarnations: u64,
}

/// The store's machine.
pub(crate) struct StoreMachine {
    pub(crate) file: StoreFile,
    pub(crate) pid: Option<Pid>,
    pub(crate) memory: Arc<Mutex<InjectorState>>,
    /// The cluster that the store is bound to. Set when the first leader serves requests.
    pub(crate) cluster_id: Arc<OnceLock<ClusterId>>,
    /// The last status. `None` until the store was bound.
    pub(crate) status: Option<StoreSummary>,
    /// The first status since the disk went back.
    pub(crate) first_status: Option<StoreSummary>,
    /// The process of the clone, and its last status.
    pub(crate) clone: Option<Pid>,
    pub(crate) clone_status: Option<StoreSummary>,
}

/// A scheduled action.
#[derive(Clone, Debug)]
pub(crate) enum Action {
    /// Injects a fault, and schedules the next one.
    InjectFault,
    StartNode(u64),
    KillNode(u64, bool),
    StartStore,
    KillStore,
    StartClient(u64),
    Resume(Pid),
    WakeUp(Host),
    HealLinks(Vec<(Host, Host)>),
    Cut(Vec<(Host, Host)>),
    EndFirewall(Vec<(Host, Host)>),
    EndSlowness,
    EndReplyLoss(Host),
    EndSlew(Host),
    FreeDiskSpace(u64),
    RestoreOriginalDisk(u64),
    /// The operator requests the next step of a membership change.
    Operate,
    /// The operator replaces a node that has lost data.
    Replace(u64),
    /// A removed machine gets an empty disk.
    NewDisk(u64),
}

pub(crate) struct World {
    pub(crate) plan: Plan,
    pub(crate) rng: fastrand::Rng,
    pub(crate) network: Network,
    pub(crate) machines: BTreeMap<u64, Machine>,
    pub(crate) clients: BTreeMap<u64, ClientMachine>,
    pub(crate) store: StoreMachine,
    pub(crate) reporter: EventSender,
    pub(crate) stats: Stats,
    pub(crate) trace_log: TraceLog,
    pub(crate) progress: Arc<RunPhase>,
    pub(crate) operator: Operator,
    pub(crate) security: Option<SecurityHarness>,
    events: mpsc::UnboundedReceiver<(Duration, SimEvent)>,
    oracles: Oracles,
    pub(crate) schedule: BTreeMap<(Duration, u64), Action>,
    next_action_id: u64,
    /// The history records of the clients, keyed by journal (one per client incarnation).
    pub(crate) records: BTreeMap<u64, Vec<Record>>,
    /// The time at which each term's leader began to serve requests.
    pub(crate) terms_led: BTreeMap<u64, Duration>,
    /// The smallest log index for the next check of all disks.
    next_disk_check: u64,
}

impl World {
    pub(crate) fn new(plan: Plan, trace_log: TraceLog) -> Self {
        let (reporter, events) = EventSender::new();
        let rng = random::stream(plan.seed, "faults");
        Self {
            network: Network::new(plan.seed, plan.conditions.clone()),
            machines: BTreeMap::new(),
            clients: BTreeMap::new(),
            store: StoreMachine {
                file: StoreFile::new(plan.mutation == Some(Mutation::StoreAnswersBeforeSync)),
                pid: None,
                memory: Arc::default(),
                cluster_id: Arc::default(),
                status: None,
                first_status: None,
                clone: None,
                clone_status: None,
            },
            oracles: Oracles::new(&plan),
            stats: Stats::of_one_seed(),
            schedule: BTreeMap::new(),
            next_action_id: 0,
            records: BTreeMap::new(),
            terms_led: BTreeMap::new(),
            next_disk_check: 1,
            progress: Arc::default(),
            operator: Operator::new(&plan),
            security: plan.is_protected().then(|| SecurityHarness::new(&plan, reporter.clone())),
            plan,
            rng,
            reporter,
            events,
            trace_log,
        }
    }

    /// Starts everything, injects faults for the planned time, repairs everything, and checks that
    /// the cluster recovers.
    pub(crate) async fn run(&mut self) -> Result<(), Violation> {
        self.enable_security();
        self.create_machines();
        if let Some(world) = self.plan.slow {
            let held = self.run_slow_scenario(world).await;
            self.count_continuous_faults();
            return held;
        }
        let faults_end = self.plan.fault_phase;
        self.schedule_in(self.plan.first_fault_delay, Action::InjectFault);
        self.schedule_in(Duration::from_secs(1), Action::Operate);
        self.start_forger();
        if let Some(rollback) = self.plan.rollback {
            let held = self.run_rollbacks(rollback).await;
            self.count_continuous_faults();
            return held;
        }
        let held = self.run_until(faults_end).await;
        self.count_continuous_faults();
        held?;
        let healed = self.check_recovery().await;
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
            self.stats.count_many("log files removed", removed);
        }
    }

    /// Counts the faults that act during the whole run. `inject_fault` counts the others.
    fn count_continuous_faults(&mut self) {
        let stats @ NetworkStats { lost, slowed, duplicated, .. } = self.network.stats();
        self.stats.count_many("slow fsyncs", process::slow_syncs());
        self.stats.count_many("messages on slow links", stats.on_slow_links);
        self.stats.count_many("slow connections", stats.slow_connects);
        self.stats.count_many("slow DNS lookups", stats.slow_lookups);
        self.stats.count_many("drops by firewalls", stats.blocked);
        self.stats.fault(FaultClass::Loss, lost);
        self.stats.fault(FaultClass::Delay, slowed);
        self.stats.fault(FaultClass::Repeat, duplicated);
        for class in [FaultClass::ClockRates, FaultClass::ClockRatesBeyond, FaultClass::SlowDisk] {
            self.stats.fault(class, u64::from(self.plan.has(class)));
        }
    }

    /// Creates all machines, with the clock drift of the plan, and starts a process on each.
    fn create_machines(&mut self) {
        for id in 1..=self.plan.nodes {
            let machine = Machine {
                disk: FakeDisk::new(self.plan.seed ^ (id << 32)),
                disk_id: disk_id(id, 0),
                disks: 0,
                clocks: self.clocks(Host::Node(id)),
                pid: None,
                node: None,
                boots: 0,
                saved_disk: None,
                ran_on_a_copy: false,
                is_excluded: id > self.plan.initial_members,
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
            let clocks = self.clocks(Host::Client(id));
            self.clients.insert(id, ClientMachine { clocks, pid: None, incarnations: 0 });
            self.start_client(id);
        }
    }

    fn clocks(&mut self, place: Host) -> MachineClocks {
        let most = match (
            self.plan.has(FaultClass::ClockRatesBeyond),
            self.plan.has(FaultClass::ClockRates),
        ) {
            (true, _) => 50_000,
            (false, true) => 1_000,
            (false, false) => 0,
        };
        let start = Duration::from_millis(self.rng.u64(0..100_000_000));
        let mut rates = [self.rng.i64(-most..=most), self.rng.i64(-most..=most)];
        match (self.plan.mutation, place) {
            (Some(Mutation::LeaderClockRunsFast), Host::Node(_)) => rates = [500_000; 2],
            (Some(Mutation::LeaderClockRunsSlow), Host::Node(_)) => rates = [-500_000; 2],
            _ => {}
        }
        let counts_sleep = self.plan.mutation != Some(Mutation::HolderForgetsSuspension);
        let wall_ahead = match place {
            _ if self.plan.mutation == Some(Mutation::WallClocksStandStill) => None,
            Host::Node(2) if self.rng.bool() => Some(Duration::from_secs(3_600)),
            _ => Some(WALL_ERROR_MAX.mul_f64(self.rng.f64())),
        };
        MachineClocks::new(start, rates[0], rates[1], counts_sleep).with_wall_ahead(wall_ahead)
    }

    /// Schedules an action after this delay.
    pub(crate) fn schedule_in(&mut self, after: Duration, due: Action) {
        self.next_action_id += 1;
        self.schedule.insert((true_time() + after, self.next_action_id), due);
    }

    /// Checks all events and performs all due actions until this time.
    pub(crate) async fn run_until(&mut self, end: Duration) -> Result<(), Violation> {
        while true_time() < end {
            self.step(end).await?;
        }
        Ok(())
    }

    /// Waits for the next event, the next due action or `end`. Then checks all new events, and
    /// performs all due actions.
    pub(crate) async fn step(&mut self, end: Duration) -> Result<(), Violation> {
        let next = self.schedule.first_key_value().map_or(end, |((at, _), _)| (*at).min(end));
        let wait = next.saturating_sub(true_time());
        if let Ok(Some((at, sim_event))) = SimRuntime::timeout(wait, self.events.recv()).await {
            self.observe(at, sim_event)?;
        }
        while let Ok((at, sim_event)) = self.events.try_recv() {
            self.observe(at, sim_event)?;
        }
        while let Some(entry) = self.schedule.first_entry()
            && entry.key().0 <= true_time()
        {
            let due = entry.remove();
            self.perform(due);
        }
        self.security.as_ref().map_or(Ok(()), SecurityHarness::verdict)
    }

    pub(crate) fn observe(&mut self, at: Duration, sim_event: SimEvent) -> Result<(), Violation> {
        self.trace_log.record(at, &sim_event);
        self.stats.observe(&sim_event);
        self.oracles.observe(at, &sim_event)?;
        self.notify_monitor(&sim_event);
        match sim_event {
            SimEvent::Applied { change, .. } => self.check_disks(at, &change)?,
            SimEvent::Booted { node, outcome: Ok(handle) } => {
                if let Some(machine) = self.machines.get_mut(&node) {
                    if let Some(reached) = machine.flipped.take() {
                        machine.is_excluded = handle.peer_handler().peer_info().recovered < reached;
                    }
                    let lost = machine.is_excluded && machine.saved_disk.is_none();
                    machine.node = Some(handle);
                    if lost {
                        self.schedule_replacement(node);
                    }
                }
            }
            SimEvent::Booted { node, outcome: Err(_) } => self.on_start_failure(node),
            SimEvent::Failed { node, .. } => {
                self.schedule_in(Duration::from_millis(50), Action::KillNode(node, false))
            }
            SimEvent::ShutDown { node } => {
                self.kill_node(node, false);
                self.schedule_in(Duration::from_millis(500), Action::StartNode(node));
            }
            SimEvent::RoleChanged { node, term, role: Role::Leader, serves: true, .. } => {
                if let Some(id) = self.machines[&node].node.as_ref().and_then(|it| it.cluster_id())
                {
                    self.store.cluster_id.get_or_init(|| id);
                }
                self.terms_led.entry(term).or_insert(at);
            }
            SimEvent::Recorded { journal, record } => {
                self.records.entry(journal).or_default().push(record);
            }
            SimEvent::ChangeAnswered { change, done: true, .. } => self.members_changed(change),
            SimEvent::StoreState { host: Host::StoreClone, state } => {
                self.store.clone_status = Some(state);
            }
            SimEvent::StoreState { state, .. } => {
                self.store.status = Some(state);
                self.store.first_status.get_or_insert(state);
            }
            SimEvent::StoreFailed { .. } => {
                self.schedule_in(Duration::from_millis(50), Action::KillStore)
            }
            _ => {}
        }
        Ok(())
    }

    /// Checks on all disks whether a batch is durable, as soon as the first node has applied it.
    fn check_disks(&mut self, at: Duration, change: &Change) -> Result<(), Violation> {
        let Change::Batch(batch) = change else { return Ok(()) };
        let index = batch.log_index;
        if index < self.next_disk_check {
            return Ok(());
        }
        self.next_disk_check = index + DISK_CHECK_INTERVAL;
        let logs = self.logs_of_voters(index);
        self.stats.count("durability checks");
        self.observe(at, SimEvent::LogsOnDisk { index, logs })
    }

    pub(crate) fn faults_are_over(&self) -> bool {
        self.progress.faults_are_over.load(Ordering::Relaxed)
    }

    /// Number of terms in which a leader has served requests.
    pub(crate) fn leaderships(&self) -> u32 {
        u32::try_from(self.terms_led.len()).unwrap_or(u32::MAX)
    }

    /// Schedules a restart, because a full disk is only temporary. A node that has lost data stays
    /// stopped until it is replaced.
    fn on_start_failure(&mut self, node: u64) {
        self.kill_node(node, false);
        let Some(machine) = self.machines.get(&node) else { return };
        match machine.is_excluded && !machine.spare && machine.replaces.is_none() {
            true => self.schedule_replacement(node),
            false => self.schedule_in(Duration::from_secs(1), Action::StartNode(node)),
        }
    }

    /// Schedules the replacement of a node that has lost data, if the plan enables replacements.
    pub(crate) fn schedule_replacement(&mut self, node: u64) {
        let Some(machine) = self.machines.get(&node) else { return };
        if self.plan.replaces && !machine.spare && machine.replaces.is_none() {
            self.schedule_in(Duration::from_secs(1), Action::Replace(node));
        }
    }
}
