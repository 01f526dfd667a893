//! Starts, monitors and stops lease nodes and a store together.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::process::ExitStatus;
use std::time::Duration;

use leasehold_client::{Client, ClientConfig, StoreClient, StoreConfig};
use tokio::time::sleep;

use super::daemon::Daemon;
use super::layout::{Layout, certificates, log_file};
use super::node::{NodeReport, ask, ask_all};
use crate::common::Tls;
use crate::connect::{connector, use_tls};
use crate::exit::Failure;
use crate::members::{self, Beginning, Progress};

const START_TIMEOUT: Duration = Duration::from_secs(30);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// For a status, which a node on this machine answers from its memory. The callers ask again.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// A resource that is never claimed. Reading it changes nothing, and succeeds only if there is a
/// leader with a majority.
const PROBE: &str = "leasehold/dev";

/// A running cluster. Dropping it kills all its processes.
#[derive(Debug)]
pub(crate) struct Cluster {
    folder: PathBuf,
    layout: Layout,
    /// What a client needs to connect.
    tls: Tls,
    nodes: Vec<Daemon>,
    store: Daemon,
    /// A locked file, so that no second cluster runs in this folder.
    _lock: File,
    /// Deletes the folder when dropped. It is the last field, so that the processes are killed
    /// first.
    temporary: Option<tempfile::TempDir>,
}

#[derive(Debug)]
pub(crate) struct Death {
    /// The name of the daemon: `store`, or for example `node-1`.
    pub(crate) name: String,
    pub(crate) pid: i32,
    pub(crate) status: ExitStatus,
}

impl Cluster {
    /// Starts the cluster in `folder`, or a new one in a temporary folder, and waits until a leader
    /// serves and the store answers. With `tls`, all connections are encrypted, also those of this
    /// process.
    ///
    /// # Errors
    /// [`Failure`], with the last log lines of the daemon that did not start.
    pub(crate) async fn start(
        folder: Option<&Path>,
        nodes: Option<u16>,
        tls: bool,
    ) -> Result<Self, Failure> {
        let temporary = match folder {
            Some(_) => None,
            None => Some(
                tempfile::Builder::new()
                    .prefix("leasehold-")
                    .tempdir()
                    .map_err(Failure::because)?,
            ),
        };
        let folder = folder.or(temporary.as_ref().map(tempfile::TempDir::path));
        let folder = folder.expect("one of the two is there");
        let lock = lock(folder)?;
        let layout = Layout::open_or_create(folder, nodes, tls)?;
        let folder = fs::canonicalize(folder).map_err(Failure::because)?;
        let tls = if tls { client_files(&folder) } else { Tls::default() };
        use_tls(&tls)?;
        let nodes: io::Result<Vec<_>> = layout
            .members
            .iter()
            .map(|member| Daemon::start(&folder, "server", &member.name))
            .collect();
        let nodes = nodes.map_err(Failure::because)?;
        let store = Daemon::start(&folder, "store", "store").map_err(Failure::because)?;
        let mut cluster = Self { folder, layout, tls, nodes, store, _lock: lock, temporary };
        cluster.wait_until_ready().await?;
        cluster.write_pids()?;
        Ok(cluster)
    }

    /// The folder with configs, data, logs and `pids`.
    pub(crate) fn folder(&self) -> &Path {
        &self.folder
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.layout.endpoints()
    }

    /// The files that a client needs to connect. None without TLS.
    pub(crate) fn tls(&self) -> &Tls {
        &self.tls
    }

    pub(crate) fn store_address(&self) -> &str {
        &self.layout.store_address
    }

    /// The daemons: the nodes in order, then the store.
    pub(crate) fn daemons(&mut self) -> impl Iterator<Item = &mut Daemon> {
        self.nodes.iter_mut().chain([&mut self.store])
    }

    /// The status of the leader. If several nodes say that they lead, the one with the latest term
    /// is the leader.
    pub(crate) async fn leader(&self) -> Option<NodeReport> {
        let reports = ask_all(&self.endpoints(), NODE_TIMEOUT).await;
        let leads = |node: &NodeReport| node.leader_id == Some(node.node_id);
        reports.into_iter().flatten().filter(leads).max_by_key(|node| node.term)
    }

    pub(crate) async fn node(&self, name: &str) -> Option<NodeReport> {
        let member = self.layout.members.iter().find(|member| member.name == name)?;
        ask(&member.client_address, NODE_TIMEOUT).await.ok()
    }

    /// Kills a node with SIGKILL, and waits until the process has ended.
    pub(crate) async fn kill_node(&mut self, name: &str) -> Result<(), Failure> {
        match self.nodes.iter_mut().find(|node| node.name() == name) {
            Some(node) => node.kill().await.map_err(Failure::because),
            None => Err(Failure::other(format!("there is no {name}"))),
        }
    }

    /// Restarts a node that has ended.
    pub(crate) fn start_node(&mut self, name: &str) -> Result<(), Failure> {
        let started = Daemon::start(&self.folder, "server", name).map_err(Failure::because)?;
        match self.nodes.iter_mut().find(|node| node.name() == name) {
            Some(node) => *node = started,
            None => return Err(Failure::other(format!("there is no {name}"))),
        }
        self.write_pids()
    }

    /// Waits until a daemon ends. Skips those whose process id is in `reported`. Cancel safe.
    pub(crate) async fn next_death(&mut self, reported: &[i32]) -> Death {
        let living = self
            .daemons()
            .filter(|daemon| !reported.contains(&daemon.pid().as_raw_nonzero().get()));
        let deaths = living.map(|daemon| {
            Box::pin(async {
                let (name, pid) = (daemon.name().to_owned(), daemon.pid().as_raw_nonzero().get());
                match daemon.ended().await {
                    Ok(status) => Death { name, pid, status },
                    // Unreachable, because nothing else reaps the child.
                    Err(_) => std::future::pending().await,
                }
            })
        });
        let deaths: Vec<_> = deaths.collect();
        match deaths.is_empty() {
            true => std::future::pending().await,
            false => futures_util::future::select_all(deaths).await.0,
        }
    }

    /// Stops all daemons at the same time: with SIGTERM if the data is kept, and with SIGKILL if it
    /// is deleted anyway.
    pub(crate) async fn stop(mut self) {
        let in_order = self.temporary.is_none();
        let stopping = self.daemons().map(|daemon| async move {
            let stopped = if in_order { daemon.stop().await } else { daemon.kill().await };
            if let Err(error) = stopped {
                tracing::warn!(%error, daemon = daemon.name(), "could not stop a daemon");
            }
        });
        futures_util::future::join_all(stopping).await;
        if let Err(error) = fs::remove_file(self.folder.join("pids")) {
            tracing::debug!(%error, "the file `pids` could not be removed");
        }
    }

    /// Writes the file `pids`, with a line such as `node-1 PID` per daemon, so that scripts can
    /// kill one.
    fn write_pids(&mut self) -> Result<(), Failure> {
        let folder = self.folder.clone();
        let line =
            |daemon: &mut Daemon| format!("{} {}\n", daemon.name(), daemon.pid().as_raw_nonzero());
        let text: String = self.daemons().map(line).collect();
        fs::write(folder.join("pids"), text).map_err(Failure::because)
    }

    /// Initialises the cluster, unless an earlier run did. Then waits until it and the store
    /// answer.
    async fn wait_until_ready(&mut self) -> Result<(), Failure> {
        let endpoints = self.endpoints();
        let client = Client::new(ClientConfig {
            endpoints: endpoints.clone(),
            cluster_id: String::new(),
            request_timeout: START_TIMEOUT,
            connector: connector(),
            ..ClientConfig::default()
        })?;
        let store = StoreClient::with(StoreConfig {
            endpoints: vec![self.store_address().to_owned()],
            request_timeout: START_TIMEOUT,
            connector: connector(),
            ..StoreConfig::default()
        })?;
        let mut ready = pin!(async {
            let mut progress = Progress::new(|text| tracing::debug!("{text}"));
            let beginning = Beginning { ignores_clock: true, ..Beginning::default() };
            members::init(&endpoints, &[], &beginning, START_TIMEOUT, &mut progress).await?;
            client.get(PROBE).await?;
            store.status().await.map(drop).map_err(Failure::from)
        });
        loop {
            tokio::select! {
                ready = &mut ready => {
                    return ready.map_err(|failure| Failure { message: format!("{failure}\n{}", self.logs()), ..failure });
                }
                () = sleep(LOOK_EVERY) => self.fail_if_anybody_died()?,
            }
        }
    }

    fn fail_if_anybody_died(&mut self) -> Result<(), Failure> {
        let folder = self.folder.clone();
        for daemon in self.daemons() {
            if let Some(status) = daemon.has_ended().map_err(Failure::because)? {
                let log = log_tail(&folder, daemon.name());
                let name = daemon.name();
                return Err(Failure::other(format!("{name} did not start: {status}\n{log}")));
            }
        }
        Ok(())
    }

    /// The last lines of every daemon's log.
    pub(crate) fn logs(&mut self) -> String {
        let folder = self.folder.clone();
        self.daemons().map(|daemon| log_tail(&folder, daemon.name())).collect()
    }
}

fn client_files(folder: &Path) -> Tls {
    let file = |name| Some(certificates(folder).join(name));
    Tls { ca: file("ca.pem"), cert: file("client.pem"), key: file("client.key"), bearer_file: None }
}

/// Creates the folder if it does not exist, and locks it.
fn lock(folder: &Path) -> Result<File, Failure> {
    let at = |error: io::Error| Failure::other(format!("{}: {error}", folder.display()));
    fs::create_dir_all(folder).map_err(at)?;
    let file = File::create(folder.join("lock")).map_err(at)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => {
            let message = format!(
                "{}: another `leasehold dev` uses this folder; stop it, or choose another --data-dir",
                folder.display()
            );
            Err(Failure::other(message))
        }
        Err(TryLockError::Error(error)) => Err(at(error)),
    }
}

fn log_tail(folder: &Path, name: &str) -> String {
    let file = log_file(folder, name);
    let text = fs::read_to_string(&file).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    let last = lines[lines.len().saturating_sub(10)..].join("\n  ");
    format!("{}:\n  {last}\n", file.display())
}
