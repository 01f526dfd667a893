//! The nodes and stores of a run, each on its own host.

use std::path::{Path, PathBuf};
use std::process::Command;

use super::daemon::Daemon;
use super::network::{Host, Network};
use crate::Outcome;

pub(crate) const CLIENT_PORT: u16 = 7100;
pub(crate) const PEER_PORT: u16 = 7200;
pub(crate) const STORE_PORT: u16 = 7300;

/// The number of machines of each kind.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Size {
    pub(crate) nodes: u8,
    pub(crate) stores: u8,
    pub(crate) clients: u8,
    /// The number of log entries between two snapshots.
    pub(crate) snapshot_entries: u32,
}

impl Size {
    /// The hosts: first nodes, then stores, then clients.
    pub(crate) fn hosts(self) -> Vec<Host> {
        let of = |kind: &str, count: u8, first: u8| {
            let host = |at| Host { name: format!("{kind}-{at}"), octet: first + at };
            (1..=count).map(host).collect::<Vec<_>>()
        };
        let mut hosts = of("node", self.nodes, 10);
        hosts.extend(of("store", self.stores, 30));
        hosts.extend(of("client", self.clients, 50));
        hosts
    }
}

/// A node or a store.
#[derive(Debug)]
pub(crate) struct Machine {
    pub(crate) host: Host,
    pub(crate) daemon: Daemon,
    pub(crate) data: PathBuf,
    program: PathBuf,
    arguments: Vec<String>,
}

impl Machine {
    pub(crate) fn start(&mut self, network: &Network) -> Outcome<()> {
        let command = self.command(network);
        self.daemon.start(command)
    }

    /// The command that [`Self::start`] runs.
    pub(crate) fn command(&self, network: &Network) -> Command {
        let mut command = network.command(&self.host, &self.program);
        command.args(&self.arguments);
        command
    }

    /// The program and its arguments, to run it under strace.
    pub(crate) fn program(&self) -> (&Path, &[String]) {
        (&self.program, &self.arguments)
    }

    /// Empties the data directory. The directory stays, because it can be a mounted file system.
    pub(crate) fn wipe(&self) -> Outcome<()> {
        for entry in std::fs::read_dir(&self.data)? {
            let path = entry?.path();
            if path.is_dir() { std::fs::remove_dir_all(path)? } else { std::fs::remove_file(path)? }
        }
        Ok(())
    }

    /// Sends SIGKILL. Returns false if the process had ended before.
    pub(crate) fn kill(&mut self) -> Outcome<bool> {
        self.daemon.kill()
    }
}

/// All nodes and stores. [`super::crew::Crew`] has the clients.
#[derive(Debug)]
pub(crate) struct Cluster {
    pub(crate) nodes: Vec<Machine>,
    pub(crate) stores: Vec<Machine>,
}

impl Cluster {
    /// Writes the config files to `directory`. Starts nothing.
    pub(crate) fn prepare(
        size: Size,
        network: &Network,
        directory: &Path,
        binary: &Path,
    ) -> Outcome<Self> {
        let hosts = network.hosts();
        let (nodes, rest) = hosts.split_at(usize::from(size.nodes));
        let stores = &rest[..usize::from(size.stores)];
        let machine = |host: &Host, verb: &str, text: String| -> Outcome<Machine> {
            let config = directory.join(format!("{}.toml", host.name));
            std::fs::write(&config, text)?;
            Ok(Machine {
                host: host.clone(),
                daemon: Daemon::new(&host.name, directory),
                data: data(directory, host),
                program: binary.to_owned(),
                arguments: vec![verb.into(), "--config".into(), config.display().to_string()],
            })
        };
        let nodes = nodes.iter().map(|host| {
            let config = node_config(host, &data(directory, host), size.snapshot_entries);
            machine(host, "server", config)
        });
        let stores = stores.iter().map(|host| {
            let listen = format!("{}:{STORE_PORT}", host.address());
            machine(
                host,
                "store",
                format!(
                    "data_dir = \"{}\"\nlisten = \"{listen}\"\n[tls]\nplain_text = true\n",
                    data(directory, host).display()
                ),
            )
        });
        Ok(Self { nodes: nodes.collect::<Outcome<_>>()?, stores: stores.collect::<Outcome<_>>()? })
    }

    /// Starts all machines that are down.
    pub(crate) fn start_all(&mut self, network: &Network) -> Outcome<()> {
        for machine in self.machines_mut().filter(|machine| !machine.daemon.is_up()) {
            machine.start(network)?;
        }
        Ok(())
    }

    /// The `leasehold` command.
    pub(crate) fn program(&self) -> &Path {
        &self.nodes.first().expect("a cluster has nodes").program
    }

    /// Founds the cluster, as an operator does. All nodes must run.
    pub(crate) fn found(&self) -> Outcome<()> {
        let mut command = Command::new(self.program());
        command.args(["cluster", "found", "--timeout", "30s"]).args(self.node_addresses());
        command.args((self.nodes.len() == 1).then_some("--single"));
        let output = command.output()?;
        match output.status.success() {
            true => Ok(()),
            false => Err(String::from_utf8_lossy(&output.stderr).into()),
        }
    }

    pub(crate) fn machines_mut(&mut self) -> impl Iterator<Item = &mut Machine> {
        self.nodes.iter_mut().chain(&mut self.stores)
    }

    pub(crate) fn machines(&self) -> impl Iterator<Item = &Machine> {
        self.nodes.iter().chain(&self.stores)
    }

    /// The addresses of the nodes without a proxy, for requests of the run itself.
    pub(crate) fn node_addresses(&self) -> Vec<String> {
        let address = |node: &Machine| format!("{}:{CLIENT_PORT}", node.host.address());
        self.nodes.iter().map(address).collect()
    }

    /// The addresses of the stores without a proxy.
    pub(crate) fn store_addresses(&self) -> Vec<String> {
        let address = |store: &Machine| format!("{}:{STORE_PORT}", store.host.address());
        self.stores.iter().map(address).collect()
    }
}

/// The data directory is two levels below, so that the daemon must create more than one directory.
fn data(directory: &Path, host: &Host) -> PathBuf {
    directory.join(&host.name).join("data")
}

/// Elections are fast and snapshots frequent, so that a run contains many of both.
fn node_config(host: &Host, data: &Path, entries: u32) -> String {
    let (address, name) = (host.address(), &host.name);
    let (keep, data) = (entries / 8, data.display());
    format!(
        "cluster_name = \"chaos\"\nname = \"{name}\"\ndata_dir = \"{data}\"\n\
         client_listen = \"{address}:{CLIENT_PORT}\"\npeer_listen = \"{address}:{PEER_PORT}\"\n\
         client_address = \"{name}:{CLIENT_PORT}\"\npeer_address = \"{name}:{PEER_PORT}\"\n\
         [timing]\nheartbeat = \"75ms\"\nelection_min = \"250ms\"\nelection_max = \"500ms\"\n\
         client_keepalive = \"2s\"\nclient_keepalive_timeout = \"2s\"\nwatch_progress = \"1s\"\n\
         [snapshots]\nentries = {entries}\nkeep = {keep}\n\
         [tls]\nplain_text = true\n[peer_tls]\nplain_text = true\n"
    )
}
