//! Faults of processes and clocks, and leader changes.

use std::time::Duration;

use super::super::machine;
use super::super::network::Host;
use super::super::process;
use super::super::world::{Action, World};

impl World {
    pub(super) fn schedule_restart(&mut self, id: u64) {
        let down = match self.rng.u8(0..4) {
            0 => self.ms(2_000..8_000),
            _ => self.ms(10..1_500),
        };
        self.schedule_in(down, Action::StartNode(id));
    }

    pub(super) fn inject_kill(&mut self, id: u64, power: bool) -> Option<String> {
        self.machines[&id].pid?;
        self.perform(Action::KillNode(id, power));
        Some(format!("node {id}"))
    }

    pub(super) fn orderly_stop(&mut self, id: u64) -> Option<String> {
        let machine = &self.machines[&id];
        let (pid, node) = (machine.pid?, machine.node.clone()?);
        process::spawn_in(pid, machine::shut_down(node, id, self.reporter.clone()));
        Some(format!("node {id}"))
    }

    pub(super) fn pause(&mut self, place: Host, ms: std::ops::Range<u64>) -> Option<String> {
        let pid = self.pid_of(place)?;
        let long = self.ms(ms);
        process::stop(pid);
        self.schedule_in(long, Action::Resume(pid));
        Some(format!("{place:?} for {long:?}"))
    }

    /// Suspends a machine, or freezes it from outside. Only nodes are frozen, because a frozen
    /// client cannot notice that its lease has expired.
    pub(super) fn sleep_machine(&mut self, frozen: bool) -> Option<String> {
        let node = Host::Node(self.pick_node());
        let client = Host::Client(self.rng.u64(1..=self.plan.clients));
        let place = if frozen || self.rng.bool() { node } else { client };
        let pid = self.pid_of(place)?;
        let long = self.ms(100..10_000);
        process::stop(pid);
        let clocks = match place {
            Host::Client(id) => &self.clients[&id].clocks,
            Host::Node(id) => &self.machines[&id].clocks,
            Host::Store | Host::StoreClone => return None,
        };
        match frozen {
            true => clocks.freeze(true),
            false => clocks.suspend(true),
        }
        self.schedule_in(long, Action::WakeUp(place));
        Some(format!("{place:?} for {long:?}"))
    }

    pub(crate) fn wake_up(&mut self, place: Host) {
        let clocks = match place {
            Host::Client(id) => &self.clients[&id].clocks,
            Host::Node(id) => &self.machines[&id].clocks,
            Host::Store | Host::StoreClone => return,
        };
        clocks.freeze(false);
        clocks.suspend(false);
        self.pid_of(place).into_iter().for_each(process::resume);
    }

    pub(super) fn blackout(&mut self) -> Option<String> {
        for id in 1..=self.plan.nodes {
            self.inject_kill(id, true);
        }
        Some("all nodes".to_owned())
    }

    pub(super) fn transfer(&mut self, id: u64) -> Option<String> {
        let machine = &self.machines[&id];
        let (pid, node) = (machine.pid?, machine.node.clone()?);
        process::spawn_in(pid, async move {
            node.transfer_leadership().await;
        });
        Some(format!("away from node {id}"))
    }

    pub(super) fn inject_client_kill(&mut self) -> Option<String> {
        let client = self.rng.u64(1..=self.plan.clients);
        self.clients[&client].pid?;
        self.kill_client(client);
        let after = self.ms(100..3_000);
        self.schedule_in(after, Action::StartClient(client));
        Some(format!("client {client}"))
    }

    pub(super) fn inject_slew(&mut self) -> Option<String> {
        let place = match self.rng.bool() {
            true => Host::Node(self.pick_node()),
            false => Host::Client(self.rng.u64(1..=self.plan.clients)),
        };
        let rate = self.rng.i64(-80_000..=80_000);
        self.slew(place, rate);
        let long = self.ms(1_000..20_000);
        self.schedule_in(long, Action::EndSlew(place));
        Some(format!("{place:?} by {rate} ppm for {long:?}"))
    }

    pub(super) fn slew(&mut self, place: Host, rate: i64) {
        match place {
            Host::Node(id) => self.machines[&id].clocks.slew(rate),
            Host::Client(id) => self.clients[&id].clocks.slew(rate),
            Host::Store | Host::StoreClone => {}
        }
    }

    /// Makes a node take a snapshot. In half of the cases, the node is killed shortly afterwards.
    pub(super) fn snapshot(&mut self, id: u64) -> Option<String> {
        let machine = &self.machines[&id];
        let (pid, node) = (machine.pid?, machine.node.clone()?);
        process::spawn_in(pid, async move {
            node.take_snapshot().await;
        });
        let (dies, power) = (self.rng.bool(), self.rng.bool());
        let after = Duration::from_micros(self.rng.u64(0..60_000));
        if dies {
            self.schedule_in(after, Action::KillNode(id, power));
        }
        Some(format!("of node {id}{}", if dies { ", which dies" } else { "" }))
    }
}
