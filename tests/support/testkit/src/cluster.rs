//! Lease nodes and stores as real processes, started and initialised as an operator does.

use std::ffi::OsStr;
use std::net::SocketAddr;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};
use std::{fmt, fs, io};

use futures_util::future::join_all;
use leasehold_api::pb::lease::v1::cluster_service_client::ClusterServiceClient;
use leasehold_api::pb::lease::v1::{StatusRequest, StatusResponse};
use leasehold_api::pb::store::v1 as store;
use leasehold_api::pb::store::v1::store_admin_service_client::StoreAdminServiceClient;
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use parking_lot::Mutex;
use tonic::transport::{Channel, Endpoint};

use crate::{Outcome, Process, free_address};

/// The startup timeout of a daemon. It is generous, because only failing tests reach it.
const START_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

type StderrFactory = Arc<dyn Fn(&Process) -> io::Result<Stdio> + Send + Sync>;
type CommandFactory = Box<dyn Fn(&str, &Path) -> Command + Send + Sync>;

/// The configuration that all daemons of a cluster share.
pub struct Setup {
    /// The `leasehold` binary.
    pub binary: PathBuf,
    /// The root directory. It contains the config files and a subdirectory for each daemon.
    pub directory: PathBuf,
    /// The directory for logs.
    pub logs: PathBuf,
    /// The data directory, relative to the daemon's subdirectory. May be empty.
    pub data: &'static str,
    /// TOML to append to each node's config. `{name}` stands for the node's name.
    pub node_config: String,
    /// TOML to append to each store's config.
    pub store_config: String,
    /// The variables with each store's credentials for the cluster, such as `LEASEHOLD_CERT`.
    pub store_credentials: Vec<(&'static str, PathBuf)>,
    /// Builds the command that starts the named daemon, for example inside a network namespace.
    pub command: CommandFactory,
    /// Opens the stderr for each start of a daemon. Without it, stderr goes to the log.
    pub stderr: Option<StderrFactory>,
}

impl Setup {
    /// Creates the default setup, which runs the binary without a wrapper.
    pub fn new(binary: &Path, directory: &Path) -> Self {
        Self {
            binary: binary.to_owned(),
            directory: directory.to_owned(),
            logs: directory.to_owned(),
            data: "",
            node_config: String::new(),
            store_config: String::new(),
            store_credentials: Vec::new(),
            command: Box::new(|_, binary| Command::new(binary)),
            stderr: None,
        }
    }
}

/// A node or a store.
pub struct Daemon {
    process: Process,
    /// The client address.
    pub address: SocketAddr,
    /// The peer address. A store has none.
    pub peer_address: Option<SocketAddr>,
    /// The config file.
    pub config: PathBuf,
    /// The data directory.
    pub data: PathBuf,
    /// The arguments of the `leasehold` binary.
    pub arguments: [String; 3],
    command: Mutex<Command>,
    stderr: Option<StderrFactory>,
    /// A persistent connection, so that status calls work while an attack exhausts the connection
    /// limit.
    channel: OnceLock<Channel>,
}

impl Deref for Daemon {
    type Target = Process;

    fn deref(&self) -> &Process {
        &self.process
    }
}

impl Daemon {
    /// Starts the process, and does not wait until it serves.
    pub fn start(&self) -> io::Result<()> {
        let stderr = self.stderr.as_ref().map(|open| open(self)).transpose()?;
        self.spawn(&mut self.command.lock(), stderr)
    }

    /// Sets an environment variable for the next starts.
    pub fn set_variable(&self, name: &str, value: impl AsRef<OsStr>) {
        self.command.lock().env(name, value);
    }

    /// Empties the data directory. The directory stays, because it can be a mounted file system.
    pub fn wipe(&self) -> io::Result<()> {
        for entry in fs::read_dir(&self.data)? {
            let path = entry?.path();
            if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
        }
        Ok(())
    }

    /// The status of a node. `None` if it does not answer in time.
    pub async fn status(&self) -> Option<StatusResponse> {
        status(self.channel(), STATUS_TIMEOUT).await
    }

    async fn serves_as_store(&self) -> bool {
        let mut client = StoreServiceClient::new(self.channel());
        let call = client.status(store::StatusRequest::default());
        matches!(tokio::time::timeout(STATUS_TIMEOUT, call).await, Ok(Ok(_)))
    }

    fn channel(&self) -> Channel {
        self.channel.get_or_init(|| channel(self.address)).clone()
    }
}

/// A leader that a majority follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Leader {
    /// The leader's term.
    pub term: u64,
    /// The leader's index among the nodes.
    pub node: usize,
}

impl Leader {
    /// Finds the leader from the status of each node.
    pub fn among(statuses: &[Option<StatusResponse>]) -> Option<Self> {
        statuses.iter().enumerate().find_map(|(node, status)| {
            let StatusResponse { node_id, term, members, .. } =
                status.as_ref().filter(|status| status.leader_id == status.node_id)?;
            let follows = |one: &&StatusResponse| (one.leader_id, one.term) == (*node_id, *term);
            let followers = statuses.iter().flatten().filter(follows).count();
            let voters = members.iter().filter(|member| member.is_voter).count();
            (followers > voters / 2).then_some(Self { term: *term, node })
        })
    }
}

/// A cluster of node and store processes. Dropping it kills them.
pub struct Cluster {
    /// The lease nodes, named `node-1` and so on.
    pub nodes: Vec<Daemon>,
    /// The stores.
    pub stores: Vec<Daemon>,
    /// The configuration that the daemons share.
    pub setup: Setup,
}

impl Cluster {
    /// A cluster without daemons.
    pub fn new(setup: Setup) -> Self {
        Self { nodes: Vec::new(), stores: Vec::new(), setup }
    }

    /// Writes the configs of nodes and of one store on loopback. Starts nothing.
    pub fn on_loopback(setup: Setup, nodes: usize) -> io::Result<Self> {
        let mut cluster = Self::new(setup);
        for _ in 0..nodes {
            cluster.add_node(free_address(), free_address())?;
        }
        cluster.add_store("store", free_address())?;
        Ok(cluster)
    }

    /// Writes the config of one more node, but does not start it.
    pub fn add_node(&mut self, client: SocketAddr, peer: SocketAddr) -> io::Result<()> {
        let name = format!("node-{}", self.nodes.len() + 1);
        let config = format!(
            "cluster_name = \"test\"\nname = \"{name}\"\n\
             client_listen = \"{client}\"\npeer_listen = \"{peer}\"\n{}\n",
            self.setup.node_config.replace("{name}", &name)
        );
        self.nodes.push(self.daemon(&name, client, Some(peer), &config)?);
        Ok(())
    }

    /// Writes the config of one more store, but does not start it. The store is a client of the
    /// nodes that were added before it.
    pub fn add_store(&mut self, name: &str, address: SocketAddr) -> io::Result<()> {
        let config = format!("listen = \"{address}\"\n{}\n", self.setup.store_config);
        let store = self.daemon(name, address, None, &config)?;
        store.set_variable("LEASEHOLD_ENDPOINTS", self.endpoints().join(","));
        for (variable, file) in &self.setup.store_credentials {
            store.set_variable(variable, file);
        }
        self.stores.push(store);
        Ok(())
    }

    fn daemon(
        &self,
        name: &str,
        address: SocketAddr,
        peer_address: Option<SocketAddr>,
        settings: &str,
    ) -> io::Result<Daemon> {
        let Setup { directory, logs, binary, .. } = &self.setup;
        let config = directory.join(format!("{name}.toml"));
        let data: PathBuf = directory.join(name).join(self.setup.data).components().collect();
        fs::write(&config, format!("data_dir = \"{}\"\n{settings}", data.display()))?;
        let subcommand = if peer_address.is_some() { "server" } else { "store" };
        let arguments = [subcommand.into(), "--config".into(), config.display().to_string()];
        let mut command = (self.setup.command)(name, binary);
        command.args(&arguments);
        let (process, command) = (Process::new(name, logs), Mutex::new(command));
        let (stderr, channel) = (self.setup.stderr.clone(), OnceLock::new());
        Ok(Daemon {
            process,
            address,
            peer_address,
            config,
            data,
            arguments,
            command,
            stderr,
            channel,
        })
    }

    /// Starts all daemons, initialises the cluster, waits for a leader, and binds the stores.
    pub async fn start(&self) -> Outcome<()> {
        self.start_daemons()?;
        self.init().await?;
        if self.wait_for_leader(START_TIMEOUT).await.is_none() {
            return Err(format!("no leader was elected\n{}", self.logs()).into());
        }
        self.bind_stores().await
    }

    /// Binds the stores to the cluster. Unlike `cluster init`, this sets no floor.
    pub async fn bind_stores(&self) -> Outcome<()> {
        self.wait_for_stores().await?;
        let statuses = join_all(self.nodes.iter().map(Daemon::status)).await.into_iter().flatten();
        let cluster_id = statuses.map(|status| status.cluster_id).max().unwrap_or_default();
        let adopt = store::AdoptRequest {
            cluster_id,
            first_token: 1,
            database_id: 0,
            is_new_cluster: true,
        };
        for store in &self.stores {
            StoreAdminServiceClient::new(store.channel()).adopt(adopt.clone()).await?;
        }
        Ok(())
    }

    /// Starts the daemons that are down.
    pub fn start_daemons(&self) -> io::Result<()> {
        self.daemons().filter(|daemon| !daemon.is_up()).try_for_each(Daemon::start)
    }

    /// Runs `leasehold cluster init`. All nodes must be up.
    pub async fn init(&self) -> Outcome<()> {
        let mut command = tokio::process::Command::new(&self.setup.binary);
        command
            .args(["cluster", "init", "--skip-wait", "--grace-period=0s", "--timeout=60s"])
            .args(self.endpoints());
        let output = command.args((self.nodes.len() == 1).then_some("--single")).output().await?;
        match output.status.success() {
            true => Ok(()),
            false => Err(format!("{output:?}\n{}", self.logs()).into()),
        }
    }

    /// Waits for a leader that a majority follows. `None` after the timeout.
    pub async fn wait_for_leader(&self, timeout: Duration) -> Option<Leader> {
        let deadline = Instant::now() + timeout;
        let status = async |node: &Daemon| match node.is_up() && !node.is_paused() {
            true => node.status().await,
            false => None,
        };
        loop {
            let leader = Leader::among(&join_all(self.nodes.iter().map(&status)).await);
            if leader.is_some() || Instant::now() > deadline {
                return leader;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until every store answers.
    pub async fn wait_for_stores(&self) -> Outcome<()> {
        let deadline = Instant::now() + START_TIMEOUT;
        for store in &self.stores {
            while !store.serves_as_store().await {
                if Instant::now() > deadline {
                    return Err(format!("{} does not answer\n{}", store.name, self.logs()).into());
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Ok(())
    }

    /// The nodes, and then the stores.
    pub fn daemons(&self) -> impl Iterator<Item = &Daemon> {
        self.nodes.iter().chain(&self.stores)
    }

    /// The client addresses of the nodes.
    pub fn endpoints(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.address.to_string()).collect()
    }

    /// The last lines of every daemon's log.
    pub fn logs(&self) -> String {
        self.daemons().map(|one| format!("--- {}\n{}\n", one.name, one.log_tail())).collect()
    }
}

impl fmt::Debug for Cluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.daemons().map(Daemon::deref)).finish()
    }
}

/// A plaintext channel that connects when it is first used.
///
/// # Panics
/// If `address` is not a host with a port.
pub fn channel(address: impl fmt::Display) -> Channel {
    let endpoint = Endpoint::from_shared(format!("http://{address}")).expect("an address");
    endpoint.connect_timeout(STATUS_TIMEOUT).connect_lazy()
}

/// The status of the node behind this channel. `None` if it does not answer in time.
pub async fn status(channel: Channel, timeout: Duration) -> Option<StatusResponse> {
    let mut client = ClusterServiceClient::new(channel);
    let call = client.status(StatusRequest {});
    Some(tokio::time::timeout(timeout, call).await.ok()?.ok()?.into_inner())
}
