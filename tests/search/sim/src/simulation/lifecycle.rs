//! Starts and kills the simulated processes: nodes, store and clients.

use std::sync::Arc;
use std::time::Duration;

use leasehold_client::internal::Random;
use leasehold_core::{LeaseState, Settings};
use leasehold_disk::{BootId, Disk, DiskId, RecordStream, StreamOptions};
use leasehold_raft::{ClusterInit, Execution, Limits, NodeConfig};

use super::calls::SimConnector;
use super::event::SimEvent;
use super::fault_free::clocks;
use super::lying_disk::LyingDisk;
use super::members::{cluster_name, initial_members, member};
use super::network::Host;
use super::plan::{FaultClass, Mutation, Plan, Rollback};
use super::process::{self, Pid};
use super::random::{self, RepeatingRandom, SeededRandom};
use super::store::StoreFile;
use super::world::{Machine, PowerCut, World};
use super::{client, machine, store};
use leasehold_testkit::clients::WorkloadConfig;

impl World {
    pub(crate) fn start_node(&mut self, id: u64) {
        // Machine 1 tries to initialise the cluster at each start, until the cluster has had a
        // leader.
        let initialises = (id == 1 && self.leaderships() == 0).then(|| cluster_init(&self.plan));
        let (plan, reporter, network) = (&self.plan, self.reporter.clone(), self.network.clone());
        let Some(machine) = self.machines.get_mut(&id).filter(|machine| machine.pid.is_none())
        else {
            return;
        };
        machine.boots += 1;
        let pid = process::new_process();
        machine.pid = Some(pid);
        if machine.boots > 1 && has_torn_tail(machine, &plan.limits) {
            self.stats.count("torn tails truncated");
        }
        let lies = plan.mutation == Some(Mutation::SyncLies);
        let mount = machine.disk.mount();
        let disk: Arc<dyn Disk> = if lies { Arc::new(LyingDisk(mount)) } else { mount };
        let boot = machine::ProcessConfig {
            pid,
            machine: id,
            initialises,
            config: node_config(plan, id, machine.disk_id),
            limits: plan.services.clone(),
            service_lag_max: plan.service_lag_max,
            boot: BootId((u128::from(id) << 64 | u128::from(machine.boots)).to_le_bytes()),
            fresh_disk: machine.disk_id,
            disk,
            clocks: machine.clocks.clone(),
            network,
            reporter,
            mutation: plan.mutation,
            started_before: machine.boots > 1,
            is_new: id > plan.initial_members || machine.disks > 0,
            report_every: plan.report_every,
        };
        process::spawn_in(pid, machine::run(boot));
        self.set_sync(Host::Node(id));
        self.network.clear_dns_cache(Host::Node(id));
    }

    /// Simulates SIGKILL, or a power failure if `power` is true or one is planned for the disk.
    pub(crate) fn kill_node(&mut self, id: u64, power: bool) {
        let Some(machine) = self.machines.get_mut(&id) else { return };
        let Some(pid) = machine.pid.take() else { return };
        machine.node = None;
        self.network.detach(id);
        process::kill(pid);
        // A machine that loses power does not close its connections.
        self.network.close(|(_, called)| called == Host::Node(id) && !power);
        match (std::mem::take(&mut machine.power_fails), power) {
            (Some(PowerCut::Tearing), _) => machine.disk.tear(),
            (Some(PowerCut::Random), _) | (None, true) => machine.disk.crash(),
            (None, false) => machine.disk.kill_process(),
        }
    }

    pub(crate) fn start_store(&mut self) {
        if self.store.pid.is_none() {
            self.store.pid = Some(self.spawn_store(Host::Store, self.store.file.clone()));
            self.set_sync(Host::Store);
        }
    }

    pub(crate) fn spawn_store(&mut self, host: Host, file: StoreFile) -> Pid {
        let pid = process::new_process();
        let connector = SimConnector { network: self.network.clone(), from: host };
        let random = SeededRandom::new(random::stream(self.plan.seed, &format!("store {pid:?}")));
        let (nodes, random) = (self.plan.nodes, Arc::new(random) as _);
        let boot = store::ProcessConfig {
            pid,
            host,
            file,
            cluster: client::lease_config("store", nodes, &connector, &clocks(), &random),
            network: self.network.clone(),
            reporter: self.reporter.clone(),
            commit: process::SYNC,
            queue_max: self.plan.store_queue_max,
            mutation: self.plan.mutation,
            memory: self.store.memory.clone(),
            first_binding: self
                .store
                .status
                .is_none()
                .then(|| (self.store.cluster_id.clone(), self.plan.first_token())),
        };
        self.reporter.emit(SimEvent::StoreStarted { host });
        process::spawn_in(pid, store::run(boot));
        self.network.clear_dns_cache(host);
        pid
    }

    pub(crate) fn kill_store(&mut self) {
        if let Some(pid) = self.store.pid.take() {
            process::kill(pid);
            self.store.file.crash(self.rng.bool());
        }
    }

    pub(crate) fn start_client(&mut self, id: u64) {
        let plan = &self.plan;
        let Some(machine) = self.clients.get_mut(&id).filter(|machine| machine.pid.is_none())
        else {
            return;
        };
        machine.incarnations += 1;
        let incarnation = machine.incarnations;
        let pid = process::new_process();
        machine.pid = Some(pid);
        let stream = |what: &str| random::stream(plan.seed, &format!("{what} {id} {incarnation}"));
        let poor = plan.mutation == Some(Mutation::RequestIdsRepeat);
        let ids: Arc<dyn Random> = match poor {
            true => Arc::new(RepeatingRandom::default()),
            false => Arc::new(SeededRandom::new(stream("ids"))),
        };
        let boot = client::ProcessConfig {
            pid,
            client: id,
            incarnation,
            nodes: plan.nodes,
            clocks: machine.clocks.clone(),
            network: self.network.clone(),
            reporter: self.reporter.clone(),
            ids,
            rng: stream("applications"),
            workload: workload(plan),
            workers: plan.jobs,
            has_interventions: plan.slow.is_none() && plan.mutation.is_none(),
            // The raw call leaves the old counter unretired, so an older copy would stay bound.
            raises_floors: plan.rollback != Some(Rollback::Store),
            progress: self.progress.clone(),
        };
        process::spawn_in(pid, client::run(boot));
        self.network.clear_dns_cache(Host::Client(id));
        if plan.mutation == Some(Mutation::ClientNeverEnds) {
            process::spawn_in(pid, std::future::pending());
        }
    }

    pub(crate) fn kill_client(&mut self, id: u64) {
        if let Some(pid) = self.clients.get_mut(&id).and_then(|machine| machine.pid.take()) {
            process::kill(pid);
        }
    }
}

/// Whether the next start will find a torn write at the end of the log. Reads a copy of the disk.
fn has_torn_tail(machine: &Machine, limits: &Limits) -> bool {
    let copy = machine.disk.image().mount();
    let options = StreamOptions {
        segment_bytes: limits.segment_bytes,
        step_bytes: limits.segment_step_bytes,
        ..StreamOptions::new(machine.disk_id)
    };
    let opened = RecordStream::open(copy, options);
    opened.is_ok_and(|(_, _, report)| report.torn.is_some())
}

/// How the applications behave in this run.
fn workload(plan: &Plan) -> WorkloadConfig {
    WorkloadConfig {
        counters: plan.resources,
        suffix: plan.suffix(),
        unprotected_one_in: 0,
        ttl: (Duration::from_millis(plan.ttl_ms.0), Duration::from_millis(plan.ttl_ms.1)),
        waits: [0, 700, 30_000].map(Duration::from_millis).to_vec(),
        drops_one_in: 5,
        increments_per_lease: 5,
        stops_one_in: if plan.has(FaultClass::ClientPause) { 8 } else { 0 },
        pause: Duration::from_millis(800),
        never_checks: plan.mutation == Some(Mutation::ApplicationNeverChecks),
    }
}

fn cluster_init(plan: &Plan) -> ClusterInit {
    let state = LeaseState::after_lost_cluster(settings(plan), plan.first_token(), 0);
    ClusterInit { state: Some(state), ..initial_members(plan.initial_members).into() }
}

fn settings(plan: &Plan) -> Settings {
    match plan.mutation {
        Some(Mutation::EndedIdsStay) => {
            Settings { request_id_retention_ms: 3_600_000, ..plan.settings.clone() }
        }
        _ => plan.settings.clone(),
    }
}

fn node_config(plan: &Plan, id: u64, disk_id: DiskId) -> NodeConfig {
    let own = member(id, disk_id);
    NodeConfig {
        cluster_name: cluster_name(),
        name: own.name,
        client_address: own.client_address,
        peer_address: own.peer_address,
        timing: plan.timing.clone(),
        limits: plan.limits.clone(),
        snapshots: plan.snapshots.clone(),
        execution: Execution::Tasks { sync: process::SYNC },
        settings: settings(plan),
    }
}
