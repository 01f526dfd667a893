//! A cluster of real processes on loopback, for black-box tests.
//!
//! Tests reach the cluster as users do, by gRPC or with the command. Dropping a cluster ends its processes,
//! and no others. Only one cluster runs at a time, because on a small machine tests would slow each other
//! down. When a cluster is dropped, the requests and answers of all its clients are checked: see [`history`].
#![allow(
    dead_code,
    unused_imports,
    unreachable_pub,
    reason = "each test program uses its own part"
)]

pub mod daemon;
pub mod history;
pub mod wire;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use leasehold_api::pb::lease::v1::{AcquireRequest, Lease};
use leasehold_testkit::ports;
use rustix::process::Signal;
use tonic::Status;

pub use daemon::{Daemon, PATIENCE, binary, pause, runs, wait_for};
use history::{Checked, History, LeaseClient, StoreClient, Witness};

static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());

/// Lease nodes and a store.
pub struct Cluster {
    pub nodes: Vec<Daemon>,
    pub store: Daemon,
    client_addresses: Vec<String>,
    store_address: String,
    directory: tempfile::TempDir,
    options: Options,
    history: Arc<History>,
    witness: Option<Witness>,
    runs_commands: AtomicBool,
    _turn: MutexGuard<'static, ()>,
}

/// Settings of a cluster that differ from the defaults.
#[derive(Clone, Default)]
pub struct Options {
    /// Sections of each node's config.
    pub node_config: String,
    /// Keys of each node's config that belong to no section.
    pub node_keys: String,
    /// Keys and sections of the store's config.
    pub store_config: String,
    /// Creates the stderr of each daemon. Without it, stderr goes to a file.
    pub stderr: Option<fn() -> Stdio>,
}

impl Cluster {
    /// Starts the daemons and waits until a leader and the store answer.
    pub async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, Options::default()).await
    }

    pub async fn start_with(nodes: usize, options: Options) -> Self {
        let turn = ONE_AT_A_TIME.lock().unwrap_or_else(std::sync::PoisonError::into_inner);
        let directory = tempfile::tempdir().unwrap();
        let ports = free_ports(2 * nodes + 1);
        let (client_ports, rest) = ports.split_at(nodes);
        let (peer_ports, store_port) = rest.split_at(nodes);
        let local = |port: &u16| format!("127.0.0.1:{port}");
        let daemon = |name: String, verb, text: String| {
            let config = directory.path().join(format!("{name}.toml"));
            std::fs::write(&config, text).unwrap();
            let log = directory.path().join(format!("{name}.log"));
            Daemon { name, verb, config, log, stderr: options.stderr, child: None }
        };
        let data = |name: &str| directory.path().join(name).display().to_string();
        let daemons = (0..nodes).map(|at| {
            let name = format!("node-{}", at + 1);
            let addresses = [local(&client_ports[at]), local(&peer_ports[at])];
            let text = node_config(&name, &data(&name), &addresses, &options);
            daemon(name, "server", text)
        });
        let nodes: Vec<Daemon> = daemons.collect();
        let store_address = local(&store_port[0]);
        let text = format!(
            "data_dir = \"{}\"\nlisten = \"{store_address}\"\n{}\n",
            data("store"),
            options.store_config
        );
        let store = daemon("store".into(), "store", text);
        let client_addresses = client_ports.iter().map(local).collect();
        let mut cluster = Self {
            nodes,
            store,
            client_addresses,
            store_address,
            directory,
            options,
            history: History::begin(),
            witness: None,
            runs_commands: AtomicBool::new(false),
            _turn: turn,
        };
        for at in 0..cluster.nodes.len() {
            cluster.nodes[at].start();
        }
        cluster.store.start();
        cluster.found().await;
        cluster.wait_for_leader().await;
        cluster.wait_for_store().await;
        let addresses = cluster.client_addresses.clone();
        cluster.witness = Some(Witness::start(addresses, &cluster.history));
        cluster
    }

    /// Founds the cluster, as an operator does.
    async fn found(&self) {
        let mut command = Command::new(binary());
        command.args(["cluster", "found", "--timeout", "30s"]).args(&self.client_addresses);
        command.args((self.nodes.len() == 1).then_some("--single"));
        let output = tokio::task::spawn_blocking(move || command.output()).await.unwrap().unwrap();
        assert!(output.status.success(), "{output:?}\n{}", self.logs());
    }

    /// A client of a node. Its requests and answers are checked at the end.
    pub fn lease_client(&self, node: usize) -> LeaseClient {
        LeaseClient::new(wire::channel(self.address(node)), &self.history)
    }

    /// A client of the store. Its requests and answers are checked at the end.
    pub fn store_client(&self) -> StoreClient {
        StoreClient::new(wire::channel(&self.store_address), &self.history)
    }

    /// Sends an acquire to one node after another until an answer is definite. Each retry has the same
    /// request id.
    pub async fn acquire(&self, request: AcquireRequest) -> Result<Lease, Status> {
        let all: Vec<usize> = (0..self.nodes.len()).collect();
        self.acquire_through(&all, request).await
    }

    /// As [`Self::acquire`], but only to these nodes.
    pub async fn acquire_through(
        &self,
        nodes: &[usize],
        request: AcquireRequest,
    ) -> Result<Lease, Status> {
        let clients = nodes.iter().map(|node| self.lease_client(*node)).collect();
        wire::acquire_anywhere(clients, request).await
    }

    /// The nodes' client addresses, for `--endpoints`.
    pub fn endpoints(&self) -> String {
        self.client_addresses.join(",")
    }

    pub fn address(&self, node: usize) -> &str {
        &self.client_addresses[node]
    }

    pub fn store_address(&self) -> &str {
        &self.store_address
    }

    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Waits for a leader that a majority follows.
    pub async fn wait_for_leader(&self) -> usize {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(leader) = self.leader().await {
                return leader;
            }
            assert!(Instant::now() < deadline, "no leader came:\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn leader(&self) -> Option<usize> {
        let mut statuses = Vec::new();
        for (at, node) in self.nodes.iter().enumerate() {
            if node.child.is_some() {
                statuses.push((at, wire::status(self.address(at)).await));
            }
        }
        let known = statuses.iter().filter_map(|(at, status)| Some((at, status.as_ref()?)));
        let known: Vec<_> = known.collect();
        let (at, leader) =
            known.iter().filter(|(_, s)| s.leader_id == s.node_id).max_by_key(|(_, s)| s.term)?;
        let followers =
            known.iter().filter(|(_, s)| s.leader_id == leader.node_id && s.term == leader.term);
        let voters = leader.members.iter().filter(|member| member.is_voter).count();
        (followers.count() > voters / 2).then_some(**at)
    }

    pub async fn wait_for_store(&self) {
        let deadline = Instant::now() + PATIENCE;
        while wire::store_status(&self.store_address).await.is_none() {
            assert!(Instant::now() < deadline, "the store did not come:\n{}", self.logs());
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub fn kill(&mut self, node: usize) {
        self.nodes[node].kill();
    }

    pub fn start_node(&mut self, node: usize) {
        self.nodes[node].start();
    }

    /// Changes the config of a node, for its next start.
    pub fn configure(&self, node: usize, change: impl FnOnce(String) -> String) {
        let config = &self.nodes[node].config;
        std::fs::write(config, change(std::fs::read_to_string(config).unwrap())).unwrap();
    }

    /// Starts one more node, which belongs to no cluster yet. Returns its place.
    pub fn start_new_node(&mut self) -> usize {
        let ports = free_ports(2);
        let addresses = [0, 1].map(|at: usize| format!("127.0.0.1:{}", ports[at]));
        let name = format!("node-{}", self.nodes.len() + 1);
        let of = |extension: &str| self.directory().join(format!("{name}.{extension}"));
        let data = self.directory().join(&name).display().to_string();
        let (config, log) = (of("toml"), of("log"));
        std::fs::write(&config, node_config(&name, &data, &addresses, &self.options)).unwrap();
        let stderr = self.options.stderr;
        self.nodes.push(Daemon { name, verb: "server", config, log, stderr, child: None });
        self.client_addresses.push(addresses[0].clone());
        self.start_node(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// Kills a node and restarts it with an empty disk.
    pub fn start_wiped(&mut self, node: usize) {
        self.kill(node);
        let data = self.directory().join(format!("node-{}", node + 1));
        std::fs::remove_dir_all(data).expect("the node had a data directory");
        self.start_node(node);
    }

    /// The exit status of a node that has ended by itself.
    pub fn ended(&mut self, node: usize) -> Option<std::process::ExitStatus> {
        let ended = self.nodes[node].child.as_mut()?.try_wait().unwrap()?;
        self.nodes[node].child = None;
        Some(ended)
    }

    pub fn terminate(&mut self, node: usize) -> std::process::ExitStatus {
        self.stop_by(node, Signal::TERM)
    }

    /// Stops a node with a signal. Returns the exit status.
    pub fn stop_by(&mut self, node: usize, signal: Signal) -> std::process::ExitStatus {
        self.nodes[node].stop_by(signal)
    }

    /// The whole log of a node.
    pub fn log(&self, node: usize) -> String {
        std::fs::read_to_string(&self.nodes[node].log).unwrap_or_default()
    }

    pub fn pause(&self, node: usize) {
        pause(self.nodes[node].pid());
    }

    pub fn resume(&self, node: usize) {
        self.nodes[node].signal(Signal::CONT);
    }

    pub fn pause_store(&self) {
        pause(self.store.pid());
    }

    pub fn resume_store(&self) {
        self.store.signal(Signal::CONT);
    }

    pub fn kill_store(&mut self) {
        self.store.kill();
    }

    pub fn start_store(&mut self) {
        self.store.start();
    }

    /// Runs `leasehold` with these arguments against this cluster, and waits until it ends.
    pub async fn cli(&self, arguments: &[&str]) -> Output {
        let mut command = self.command(arguments);
        tokio::task::spawn_blocking(move || command.output().expect("the binary was built"))
            .await
            .expect("does not panic")
    }

    /// Prepares a `leasehold` command for this cluster, but does not start it.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.program(binary());
        command.args(arguments);
        command
    }

    /// Prepares a program that may run `leasehold`, but does not start it. Its PATH begins with the folder
    /// `bin` of [`Self::directory`], where a test can put its own programs.
    pub fn program(&self, program: impl AsRef<OsStr>) -> Command {
        self.runs_commands.store(true, Ordering::Relaxed);
        let (own, built) = (self.directory().join("bin"), binary().parent().unwrap());
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new(program);
        command
            .env("PATH", format!("{}:{}:{path}", own.display(), built.display()))
            .env("LEASEHOLD_ENDPOINTS", self.endpoints())
            .env("LEASEHOLD_STORE", &self.store_address)
            .stdin(Stdio::null());
        command
    }

    pub fn logs(&self) -> String {
        let daemons = self.nodes.iter().chain([&self.store]);
        daemons.map(|d| format!("--- {}\n{}\n", d.name, d.log_tail())).collect()
    }
}

impl Cluster {
    /// Ends the history and returns its counts. Panics if the history is wrong or incomplete.
    pub fn finish(mut self) -> Checked {
        // Waits for all events, because the test counts them and a busy machine delivers them late.
        self.witness.iter().for_each(|witness| witness.catch_up(Duration::from_secs(30)));
        let checked = self.check().expect("it was not finished before");
        checked.unwrap_or_else(|broken| panic!("{broken}"))
    }

    fn check(&mut self) -> Option<Result<Checked, String>> {
        drop(self.witness.take()?);
        Some(self.history.finish(!self.runs_commands.load(Ordering::Relaxed)))
    }
}

impl Drop for Cluster {
    /// Checks the history. If the test has already failed, prints the result and the logs instead of panicking.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
        match self.check() {
            None | Some(Ok(_)) => {}
            Some(Err(broken)) if std::thread::panicking() => eprintln!("{broken}"),
            Some(Err(broken)) => panic!("{broken}"),
        }
    }
}

/// The config of a node with these addresses for clients and for members.
fn node_config(name: &str, data: &str, addresses: &[String; 2], options: &Options) -> String {
    let [client, peer] = addresses;
    let Options { node_keys, node_config, .. } = options;
    format!(
        "cluster_name = \"test\"\nname = \"{name}\"\ndata_dir = \"{data}\"\n\
         client_listen = \"{client}\"\npeer_listen = \"{peer}\"\n{node_keys}\n{node_config}\n"
    )
}

/// The lines that a child process prints, as they arrive.
pub fn lines(child: &mut Child) -> impl Iterator<Item = String> + use<> {
    let stdout = child.stdout.take().expect("started with a pipe");
    BufReader::new(stdout).lines().map_while(Result::ok)
}

/// The output of a command, without the last newline.
pub fn text(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).trim_end().to_owned()
}

/// Different free ports.
pub fn free_ports(count: usize) -> Vec<u16> {
    let held: Vec<TcpListener> = (0..count).map(|_| ports::any_port()).collect();
    held.iter().map(|listener| listener.local_addr().expect("bound").port()).collect()
}
