//! Runs in which disks go back to snapshots, while the usual applications and faults continue.
//!
//! A rollback loses acknowledged writes or grants, so the clients' records are no correct history.
//! These runs rely on the oracles F1, F4 to F6 and I10 instead, and on one liveness check:
//!
//! * L13: the store or its clone is unbound, an operator can adopt an unbound store, and the
//!   applications can write again in the end.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use leasehold_admin::Admin;
use leasehold_client::internal::Random;
use leasehold_history::record::Record;

use super::calls::SimConnector;
use super::client::{lease_config, store_client};
use super::event::{SimEvent, StoreSummary};
use super::fault_free::clocks;
use super::network::Host;
use super::oracles::Violation;
use super::plan::{Mutation, Rollback};
use super::process::{self, true_time};
use super::random::SeededRandom;
use super::recovery::new_violation;
use super::store::StoreFile;
use super::world::{Action, WALL_ERROR_MAX, World};

const RECOVERS: &str = "L13 the applications recover from a rollback";
/// How long a run may continue after its faults were healed. An acquire can wait for 30 s.
const RECOVERY_MAX: Duration = Duration::from_secs(90);
const OPERATOR: Host = Host::Client(0);

impl World {
    pub(super) async fn run_rollbacks(&mut self, rollback: Rollback) -> Result<(), Violation> {
        self.wait_for_published_counter().await?;
        let mut snapshots = Vec::new();
        // With these bugs, a clone never loses its race, and would block the rest of the run.
        let has_clones = !matches!(
            self.plan.mutation,
            Some(Mutation::StoreTrustsItsDisk | Mutation::CounterIsHidden)
        );
        while true_time() < self.plan.fault_phase {
            match rollback {
                Rollback::Cluster => self.revert_cluster().await?,
                Rollback::Store if has_clones && self.rng.u8(..3) == 0 => {
                    self.clone_store().await?
                }
                Rollback::Store => self.revert_store(&mut snapshots).await?,
            }
        }
        self.heal_when_due();
        let healed_ns = true_time().as_nanos() as u64;
        let is_progress = |record: &Record| match record {
            Record::Increment(it) => it.invoked_ns > healed_ns && it.outcome.ok().is_some(),
            _ => false,
        };
        self.wait_until("an increment", |it| it.records.values().flatten().any(is_progress))
            .await?;
        // A false alarm can come late, because the store needs a poll for it.
        self.run_until(true_time() + Duration::from_secs(3)).await
    }

    /// Puts the store on a new snapshot after a while, or on one of the earlier `snapshots`.
    async fn revert_store(&mut self, snapshots: &mut Vec<StoreFile>) -> Result<(), Violation> {
        snapshots.push(self.store.file.snapshot(self.rng.bool()));
        self.run_for_a_while().await?;
        self.kill_store();
        // Handles the last events of the killed process.
        self.run_until(true_time() + Duration::from_micros(1)).await?;
        self.kill_store();
        let age = if self.rng.u8(..4) == 0 { self.rng.usize(..snapshots.len()) } else { 0 };
        self.store.file = snapshots[snapshots.len() - 1 - age].snapshot(true);
        self.store.first_status = None;
        self.observe(true_time(), SimEvent::StoreWentBack)?;
        self.start_store();
        // After a step of its own is published, no step of the killed process can be.
        let has_verdict = |world: &Self| {
            let status = world.store.first_status.zip(world.store.status);
            status.is_some_and(|(first, now)| !now.is_bound || now.count >= first.count + 2)
        };
        self.wait_until("a step, or an unbound store", has_verdict).await?;
        match is_unbound(self.store.status) {
            true => self.stats.count("old copies unbound"),
            false => self.stats.count("store rollbacks within one step"),
        }
        self.settle_store().await
    }

    /// Runs a clone next to the store, until one of the two is unbound.
    async fn clone_store(&mut self) -> Result<(), Violation> {
        let file = self.store.file.snapshot(self.rng.bool());
        // The clone can win the race only if it starts at once, and the store is slow to publish.
        match self.rng.bool() {
            true => self.run_for_a_while().await?,
            false => _ = self.cut_store(),
        }
        self.observe(true_time(), SimEvent::StoreCloned)?;
        let pid = self.spawn_store(Host::StoreClone, file);
        (self.store.clone, self.store.clone_status) = (Some(pid), None);
        self.set_sync(Host::StoreClone);
        self.progress.has_clone.store(true, Ordering::Relaxed);
        let has_loser =
            |it: &Self| is_unbound(it.store.status) || is_unbound(it.store.clone_status);
        self.wait_until("an unbound store or clone", has_loser).await?;
        self.progress.has_clone.store(false, Ordering::Relaxed);
        self.store.clone.take().into_iter().for_each(process::kill);
        if is_unbound(self.store.clone_status) {
            self.stats.count("clones unbound");
            // The store has won, so F5 fails if it is unbound too.
            return self.observe(true_time(), SimEvent::StoreSettled);
        }
        self.stats.count("stores unbound by their clone");
        self.settle_store().await
    }

    /// Adopts the store if it is unbound, as `leasehold data adopt` does.
    async fn settle_store(&mut self) -> Result<(), Violation> {
        if is_unbound(self.store.status) {
            self.observe(true_time(), SimEvent::Adopting)?;
            let connector = SimConnector { network: self.network.clone(), from: OPERATOR };
            let ids: Arc<dyn Random> = Arc::new(SeededRandom::new(self.rng.fork()));
            let config = lease_config("operator", self.plan.nodes, &connector, &clocks(), &ids);
            let cluster_id = self.store.cluster_id.get().expect("the store was bound").to_string();
            let (pid, reporter) = (process::new_process(), self.reporter.clone());
            process::spawn_in(pid, async move {
                let (admin, store) = (Admin::new(config), store_client(&connector, &ids));
                while let Err(error) = admin.adopt(&store, &cluster_id, false, None).await {
                    reporter.emit(SimEvent::Fault(format!("the adoption has failed: {error}")));
                    process::sleep(Duration::from_millis(500)).await;
                }
            });
            self.wait_until("an adoption", |it| !is_unbound(it.store.status)).await?;
            process::kill(pid);
        }
        self.observe(true_time(), SimEvent::StoreSettled)?;
        self.wait_for_published_counter().await
    }

    /// Waits until the cluster knows the store's counter. Before that, it cannot retire it.
    async fn wait_for_published_counter(&mut self) -> Result<(), Violation> {
        let is_published = |world: &Self| world.store.status.is_some_and(|it| it.count > 0);
        self.wait_until("a first step", is_published).await
    }

    /// Takes a snapshot of all nodes' disks at one moment, and puts them back after a while.
    async fn revert_cluster(&mut self) -> Result<(), Violation> {
        let disks = Vec::from_iter(self.machines.values().map(|machine| machine.disk.image()));
        self.run_for_a_while().await?;
        // The skip needs a time that is later by all clocks than the last advance of the tokens.
        let pause = WALL_ERROR_MAX * 2 + self.ms(0..2_000);
        self.schedule.retain(|_, due| !matches!(due, Action::StartNode(_) | Action::KillNode(..)));
        (1..=self.plan.nodes).for_each(|id| self.kill_node(id, true));
        self.observe(true_time(), SimEvent::ClusterWentBack)?;
        for (machine, disk) in self.machines.values_mut().zip(disks) {
            disk.crash();
            disk.set_capacity(None);
            disk.cancel_pending_faults();
            machine.disk = disk;
        }
        (1..=self.plan.nodes).for_each(|id| self.schedule_in(pause, Action::StartNode(id)));
        let (next, began) = (self.ms(0..6_000), true_time());
        self.run_until(began + pause + next).await
    }

    /// Often for less than one step of the counter, and otherwise for up to eight seconds.
    async fn run_for_a_while(&mut self) -> Result<(), Violation> {
        let long = self.ms(0..8_000) / [1, 1, 8][self.rng.usize(..3)];
        self.run_until(true_time() + long).await
    }

    async fn wait_until(
        &mut self,
        what: &str,
        is_done: impl Fn(&Self) -> bool,
    ) -> Result<(), Violation> {
        while !is_done(self) {
            if true_time() > self.plan.fault_phase + RECOVERY_MAX {
                let (store, clone) = (self.store.status, self.store.clone_status);
                let what = format!("waited for {what}; store: {store:?}, clone: {clone:?}");
                return Err(new_violation(RECOVERS, what));
            }
            self.heal_when_due();
            self.run_until(true_time() + Duration::from_millis(100)).await?;
        }
        Ok(())
    }

    fn heal_when_due(&mut self) {
        if true_time() >= self.plan.fault_phase && !self.faults_are_over() {
            self.heal_all_faults();
        }
    }
}

fn is_unbound(status: Option<StoreSummary>) -> bool {
    status.is_some_and(|status| !status.is_bound)
}
