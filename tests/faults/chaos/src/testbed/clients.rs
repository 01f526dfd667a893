//! The client processes of a run. A killed client is replaced by one with a new name.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use super::cluster::{CLIENT_PORT, ClusterSize, STORE_PORT};
use super::network::{Host, Network};
use crate::Outcome;
use crate::client::TTL;
use leasehold_testkit::Process;

/// A host for clients, with its current client.
#[derive(Debug)]
pub(crate) struct ClientSlot {
    pub(crate) host: Host,
    pub(crate) daemon: Process,
    role: &'static str,
    /// How many clients have been started here.
    starts: u32,
    /// When to wake the client, if it stopped itself between check and write.
    pub(crate) wake_at: Option<Instant>,
}

/// All clients of a run.
#[derive(Debug)]
pub(crate) struct ClientPool {
    pub(crate) slots: Vec<ClientSlot>,
    journals: Vec<PathBuf>,
    directory: PathBuf,
    endpoints: String,
    stores: String,
    seed: u64,
}

impl ClientPool {
    /// Creates the slots without starting any client. The last slot is for a watcher, and the two
    /// before it are for probers.
    pub(crate) fn new(size: ClusterSize, network: &Network, directory: &Path, seed: u64) -> Self {
        let hosts = network.hosts();
        let named = |kind: &str, port: u16| {
            let of_kind = hosts.iter().filter(|host| host.name.starts_with(kind));
            of_kind.map(|host| format!("{}:{port}", host.name)).collect::<Vec<_>>().join(",")
        };
        let first = usize::from(size.nodes) + usize::from(size.stores);
        let clients = &hosts[first..];
        let slot = |(at, host): (usize, &Host)| ClientSlot {
            host: host.clone(),
            daemon: Process::new(&host.name, directory),
            role: match clients.len() - at {
                1 => "watcher",
                2 | 3 => "prober",
                _ => "worker",
            },
            starts: 0,
            wake_at: None,
        };
        Self {
            slots: clients.iter().enumerate().map(slot).collect(),
            journals: Vec::new(),
            directory: directory.to_owned(),
            endpoints: named("node", CLIENT_PORT),
            stores: named("store", STORE_PORT),
            seed,
        }
    }

    /// Starts a new client on a slot.
    pub(crate) fn start(&mut self, at: usize, network: &Network) -> Outcome<()> {
        let role = self.slots[at].role;
        self.start_as(at, role, network)
    }

    /// Starts a new client on a slot, overriding the slot's role.
    pub(crate) fn start_as(&mut self, at: usize, role: &str, network: &Network) -> Outcome<()> {
        let slot = &mut self.slots[at];
        slot.starts += 1;
        slot.wake_at = None;
        let name = format!("c{}x{}", at + 1, slot.starts);
        let journal = self.directory.join(format!("{name}.journal"));
        // Creates the journal, because the client may be killed before it does so itself.
        std::fs::write(&journal, "")?;
        self.journals.push(journal.clone());
        let mut command = network.commands()(&slot.host.name, &std::env::current_exe()?);
        command.args(["client", "--role", role, "--name", &name]).arg("--journal").arg(journal);
        let seed = self.seed ^ (u64::from(slot.starts) << 32) ^ (at as u64);
        command.args(["--seed", &seed.to_string()]);
        command.args(["--endpoints", &self.endpoints, "--stores", &self.stores]);
        Ok(slot.daemon.spawn(&mut command, None)?)
    }

    /// Wakes clients that stopped themselves, but only after their leases have expired. Returns how
    /// many clients were newly found stopped.
    pub(crate) fn wake(&mut self, random: &mut fastrand::Rng) -> u64 {
        let mut found = 0;
        for slot in self.slots.iter_mut().filter(|slot| !slot.daemon.is_paused()) {
            match slot.wake_at {
                Some(at) if at <= Instant::now() => {
                    slot.daemon.resume();
                    slot.wake_at = None;
                }
                None if slot.daemon.is_stopped() => {
                    let late = 1.1 + random.f64();
                    slot.wake_at = Some(Instant::now() + TTL.mul_f64(late));
                    found += 1;
                }
                Some(_) | None => {}
            }
        }
        found
    }

    /// All journals, including those of killed clients.
    pub(crate) fn journals(&self) -> &[PathBuf] {
        &self.journals
    }

    /// Sends SIGTERM to all clients and waits until they exit. After `timeout`, kills the remaining
    /// ones and returns their names.
    pub(crate) async fn end(&self, timeout: Duration) -> Outcome<Vec<String>> {
        for slot in &self.slots {
            slot.daemon.resume();
            slot.daemon.signal(rustix::process::Signal::TERM);
        }
        let deadline = Instant::now() + timeout;
        loop {
            let mut still = Vec::new();
            for slot in &self.slots {
                // A client may pause itself during its last increment, and must be resumed to exit.
                if slot.daemon.is_stopped() {
                    slot.daemon.resume();
                }
                match slot.daemon.ended()? {
                    Some(status) if !status.success() => {
                        let logs = slot.daemon.log_tail();
                        return Err(format!("{}: {status}\n{logs}", slot.host.name).into());
                    }
                    Some(_) => {}
                    None if slot.daemon.is_up() => still.push(slot.host.name.clone()),
                    None => {}
                }
            }
            if still.is_empty() {
                return Ok(still);
            }
            if Instant::now() > deadline {
                for slot in &self.slots {
                    slot.daemon.kill()?;
                }
                return Ok(still);
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}
