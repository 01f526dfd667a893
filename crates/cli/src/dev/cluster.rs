//! Starts, monitors and stops lease nodes and a store together.

use std::fs::{self, File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use leasehold_admin::{Admin, InitOptions, NodeReport};
use leasehold_client::{Client, ClientConfig, StoreClient};
use leasehold_types::{Address, StoreRefusal};
use rustix::process::Pid;
use tempfile::TempDir;
use tokio::time::{Instant, sleep};

use super::child::Child;
use super::layout::{Layout, config_file};
use super::ports::Ports;
use crate::common::Tls;
use crate::connect::{connector, use_tls};
use crate::exit::Failure;
use crate::output::say;
use crate::web_ui::UiHandle;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout of one status call. It is short, because a local node responds from memory and callers
/// retry.
const NODE_TIMEOUT: Duration = Duration::from_secs(1);
/// A resource that is never claimed. Reading it changes nothing, and succeeds only if there is a
/// leader with a majority.
const PROBE: &str = "leasehold/dev";

/// A running cluster. Dropping it kills all its processes.
#[derive(Debug)]
pub(crate) struct Cluster {
    /// The directory with configs, data, logs and `pids`.
    pub(crate) directory: PathBuf,
    /// The files that a client needs to connect. None without TLS.
    pub(crate) tls: Tls,
    layout: Layout,
    /// The nodes in order, then the store.
    pub(super) daemons: Vec<Child>,
    _ports: Ports,
    /// A locked file, so that no second cluster runs in this directory.
    _lock: File,
    /// Deletes the directory when dropped. It is the last field, so that the processes are killed
    /// first.
    temporary: Option<TempDir>,
}

/// Creates a directory in `TMPDIR`, which is deleted when the result is dropped.
pub(crate) fn temporary_directory() -> Result<TempDir, Failure> {
    TempDir::with_prefix("leasehold-").map_err(|error| {
        Failure::other(format!(
            "cannot create a temporary directory: {error}; set TMPDIR to a writable directory"
        ))
    })
}

impl Cluster {
    /// Starts the cluster in `directory`, or a new one in a temporary directory, and waits until a
    /// leader serves and the store responds. With `tls`, all connections are encrypted, including
    /// those of this process. The error includes the last log lines of the daemon that did not
    /// start.
    pub(crate) async fn start(
        directory: Option<&Path>,
        nodes: Option<u16>,
        tls: bool,
        advertise: Option<&Address>,
        init: &InitOptions,
    ) -> Result<Self, Failure> {
        let temporary = directory.is_none().then(temporary_directory).transpose()?;
        let directory =
            directory.or(temporary.as_ref().map(TempDir::path)).expect("one of the two");
        let _lock = lock(directory)?;
        let mut ports = Ports::default();
        let layout = Layout::open_or_create(directory, nodes, &mut ports)?;
        let directory = fs::canonicalize(directory).map_err(Failure::at(directory))?;
        layout.write(&directory, tls, advertise)?;
        let file = |name| tls.then(|| directory.join("certs").join(name));
        let [ca, cert, key] = ["ca.pem", "client.pem", "client.key"].map(file);
        let tls = Tls { ca, cert, key, bearer_file: None };
        use_tls(&tls)?;
        let daemons = Vec::new();
        let mut cluster = Self { directory, tls, layout, daemons, _ports: ports, _lock, temporary };
        let nodes = cluster.layout.members.iter().map(|member| ("server", member.name.as_str()));
        let daemons = nodes.chain([("store", "store")]);
        let daemons = daemons.map(|(command, name)| cluster.start_daemon(command, name));
        cluster.daemons = daemons.collect::<io::Result<_>>()?;
        cluster.wait_until_ready(init).await?;
        cluster.write_pids()?;
        Ok(cluster)
    }

    pub(crate) fn endpoints(&self) -> Vec<String> {
        self.layout.members.iter().map(|member| member.client_address.clone()).collect()
    }

    pub(crate) fn store_address(&self) -> &str {
        &self.layout.store_address
    }

    /// Creates clients for this cluster and its store, ignoring the environment variables.
    pub(super) fn clients(&self) -> Result<(Client, StoreClient), Failure> {
        let config = self.client_config(START_TIMEOUT);
        let endpoints = vec![self.store_address().to_owned()];
        Ok((
            Client::new(config.clone())?,
            StoreClient::with_config(ClientConfig { endpoints, ..config })?,
        ))
    }

    /// Serves the web UI for this cluster, on a free port.
    pub(crate) async fn web_ui(&self) -> Result<UiHandle, Failure> {
        let config = self.client_config(ClientConfig::default().request_timeout);
        let (listen, stores) = (([127, 0, 0, 1], 0).into(), vec![self.store_address().to_owned()]);
        UiHandle::start((listen, None), (config, stores), Default::default(), None).await
    }

    /// The status of the leader. If several nodes claim leadership, the one with the latest term is
    /// the leader.
    pub(crate) async fn leader(&self) -> Option<NodeReport> {
        let reports =
            Admin::new(self.client_config(NODE_TIMEOUT)).answering_nodes(NODE_TIMEOUT).await;
        reports.into_iter().filter(NodeReport::leads).max_by_key(|node| node.term)
    }

    pub(super) fn client_config(&self, request_timeout: Duration) -> ClientConfig {
        let (endpoints, cluster_id, connector) = (self.endpoints(), String::new(), connector());
        ClientConfig { endpoints, cluster_id, request_timeout, connector, ..Default::default() }
    }

    pub(crate) async fn node(&self, name: &str) -> Option<NodeReport> {
        let member = self.layout.members.iter().find(|member| member.name == name)?;
        Admin::new(self.client_config(NODE_TIMEOUT)).node_status(&member.client_address).await.ok()
    }

    fn daemon(&mut self, name: &str) -> Result<&mut Child, Failure> {
        let found = self.daemons.iter_mut().find(|daemon| daemon.name == name);
        found.ok_or_else(|| Failure::other(format!("there is no {name}")))
    }

    /// Kills a node with SIGKILL, and waits until the process has exited.
    pub(crate) async fn kill_node(&mut self, name: &str) -> Result<(), Failure> {
        Ok(self.daemon(name)?.process.kill().await?)
    }

    /// Restarts a node that has exited.
    pub(crate) fn start_node(&mut self, name: &str) -> Result<(), Failure> {
        *self.daemon(name)? = self.start_daemon("server", name)?;
        self.write_pids()
    }

    /// Waits until the next daemon exits, and returns its name, id and status. Cancel safe.
    pub(crate) async fn next_exit(&mut self) -> (String, Pid, ExitStatus) {
        let living = self.daemons.iter_mut().filter(|daemon| daemon.process.id().is_some());
        let mut deaths = FuturesUnordered::from_iter(living.map(|daemon| async {
            // The wait cannot fail, because nothing else reaps the child.
            let status = daemon.process.wait().await.ok()?;
            Some((daemon.name.clone(), daemon.pid, status))
        }));
        match deaths.next().await.flatten() {
            Some(death) => death,
            None => std::future::pending().await,
        }
    }

    /// Runs `work`, and reports each daemon that exits meanwhile.
    pub(crate) async fn report_exits_during<T>(&mut self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        loop {
            tokio::select! {
                outcome = &mut work => return outcome,
                (name, pid, status) = self.next_exit() => {
                    say(&format!("leasehold: {name} (pid {pid}) exited: {status}"));
                }
            }
        }
    }

    /// Stops all daemons at the same time: with SIGTERM if the data is kept, and with SIGKILL if it
    /// is deleted anyway.
    pub(crate) async fn stop(mut self) {
        let is_kept = self.temporary.is_none();
        let stopping = self.daemons.iter_mut().map(|daemon| async move {
            let stopped = if is_kept { daemon.stop().await } else { daemon.process.kill().await };
            if let Err(error) = stopped {
                tracing::warn!(%error, daemon = daemon.name, "could not stop a daemon");
            }
        });
        join_all(stopping).await;
        if let Err(error) = fs::remove_file(self.directory.join("pids")) {
            tracing::debug!(%error, "the file `pids` could not be removed");
        }
    }

    /// Writes the file `pids`, with a line such as `node-1 PID` per daemon, so that scripts can
    /// kill one.
    fn write_pids(&self) -> Result<(), Failure> {
        let lines = self.daemons.iter().map(|Child { name, pid, .. }| format!("{name} {pid}\n"));
        Ok(fs::write(self.directory.join("pids"), String::from_iter(lines))?)
    }

    /// Initialises the cluster and binds the store, unless an earlier run did. Then waits until the
    /// cluster responds.
    async fn wait_until_ready(&mut self, init: &InitOptions) -> Result<(), Failure> {
        let (endpoints, (client, store)) = (self.endpoints(), self.clients()?);
        let config = ClientConfig { endpoints: Vec::new(), ..self.client_config(START_TIMEOUT) };
        let admin = Admin::new(config);
        let ready = async {
            let status = store.status().await?;
            // Clients of an earlier run must neither delay nor prevent the start.
            let grace_period = Some(Duration::ZERO);
            let init = InitOptions { grace_period, skips_wait: true, ..init.clone() };
            let cluster = admin.init(&endpoints, &init).await?;
            if status.cluster_id.is_empty()
                && !admin.bind_new_store(&store, &status, (&endpoints, &cluster)).await?
            {
                say(&format!("leasehold: {}", StoreRefusal::Unbound));
            }
            client.get(PROBE).await.map(drop).map_err(Failure::from)
        };
        tokio::select! {
            ready = ready => ready.map_err(|failure| {
                let logs = String::from_iter(self.daemons.iter().map(|it| self.log_tail(&it.name)));
                Failure { message: format!("{failure}\n{logs}"), ..failure }
            }),
            (name, _, status) = self.next_exit() => {
                let log = self.log_tail(&name);
                Err(Failure::other(format!("{name} did not start: {status}\n{log}")))
            }
        }
    }

    /// Starts `leasehold COMMAND` with the config `NAME.toml`. Its output goes to `NAME.log`.
    fn start_daemon(&self, command: &str, name: &str) -> io::Result<Child> {
        let directory = &self.directory;
        let log = File::options()
            .create(true)
            .append(true)
            .open(directory.join(format!("{name}.log")))?;
        let (stdout, config) = (log.try_clone()?, config_file(directory, name));
        Child::start(name, |daemon| {
            daemon.args([command, "--config"]).arg(config).arg("--stop-with-stdin");
            // Remove inherited Leasehold variables, because they are meant for another server and could
            // point to its data directory.
            let names = std::env::vars_os().map(|(name, _)| name);
            for name in names.filter(|name| leasehold_host::is_leasehold_variable(name)) {
                daemon.env_remove(name);
            }
            let Tls { ca, cert, key, .. } = &self.tls;
            let files = [("LEASEHOLD_CA", ca), ("LEASEHOLD_CERT", cert), ("LEASEHOLD_KEY", key)];
            daemon.envs(files.into_iter().filter_map(|(name, file)| Some((name, file.as_ref()?))));
            daemon.env("LEASEHOLD_ENDPOINTS", self.endpoints().join(","));
            daemon.stdout(stdout).stderr(log)
        })
    }

    fn log_tail(&self, name: &str) -> String {
        let file = self.directory.join(format!("{name}.log"));
        let text = fs::read_to_string(&file).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let last = lines[lines.len().saturating_sub(10)..].join("\n  ");
        format!("{}:\n  {last}\n", file.display())
    }
}

/// Calls `probe` until it returns a value, but for at most `timeout`.
pub(crate) async fn poll<T>(timeout: Duration, probe: impl AsyncFn() -> Option<T>) -> Option<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match probe().await {
            None if Instant::now() < deadline => sleep(POLL_INTERVAL).await,
            seen => return seen,
        }
    }
}

/// Creates the directory if it does not exist, and locks it.
fn lock(directory: &Path) -> Result<File, Failure> {
    let file = fs::create_dir_all(directory).and_then(|()| File::create(directory.join("lock")));
    let file = file.map_err(Failure::at(directory))?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => Err(Failure::at(directory)(
            "another `leasehold dev` uses this directory; stop it, or choose another --data-dir",
        )),
        locked => locked.map(|()| file).map_err(Failure::at(directory)),
    }
}
