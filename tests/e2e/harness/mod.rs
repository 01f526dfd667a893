//! A cluster of real processes on loopback, for black-box tests.
//!
//! Tests reach the cluster as users do, by gRPC or with the CLI. Dropping a cluster kills its
//! processes and checks its events: see [`watcher`].
#![allow(unreachable_pub, reason = "one test program of several files")]

mod store;
pub mod timing;
mod watcher;
pub mod wire;

use std::ffi::OsStr;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use leasehold_api::pb::lease::v1::{AcquireRequest, Lease};
use leasehold_api::pb::store::v1::store_service_client::StoreServiceClient;
use leasehold_testkit::os::process_state;
use leasehold_testkit::{self as testkit, Daemon, Setup, free_address};
use rustix::process::{Pid, Signal};
use tonic::Status;
use tonic::transport::Channel;

use watcher::Watcher;
use wire::LeaseClient;

/// The timeout for a state that must be reached. It is long because it only ends failed tests.
pub const TIMEOUT: Duration = Duration::from_secs(60);

/// Whether `lock` sees processes outside its command's process group. It does not on macOS.
pub const TRACKS_DETACHED_PROCESSES: bool =
    cfg!(all(target_os = "linux", not(feature = "portable")));

/// Lease nodes and a store.
pub struct Cluster {
    processes: testkit::Cluster,
    client_addresses: Vec<String>,
    store_address: String,
    directory: tempfile::TempDir,
    pub watcher: Watcher,
}

impl std::ops::Deref for Cluster {
    type Target = testkit::Cluster;

    fn deref(&self) -> &testkit::Cluster {
        &self.processes
    }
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
    /// The variables with the store's credentials for the cluster.
    pub store_credentials: Vec<(&'static str, PathBuf)>,
    /// Creates the stderr of each daemon. Without it, stderr goes to a file.
    pub stderr: Option<fn() -> Stdio>,
}

impl Cluster {
    /// Starts the daemons and waits until a leader and the store answer.
    pub async fn start(nodes: usize) -> Self {
        Self::start_with(nodes, Options::default()).await
    }

    pub async fn start_with(nodes: usize, options: Options) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let setup = Setup {
            node_config: format!("{}\n{}", options.node_keys, options.node_config),
            store_config: options.store_config,
            store_credentials: options.store_credentials,
            stderr: options
                .stderr
                .map(|open| Arc::new(move |_: &testkit::Process| Ok(open())) as _),
            ..Setup::new(binary(), directory.path())
        };
        let processes = testkit::Cluster::on_loopback(setup, nodes).unwrap();
        processes.start().await.unwrap_or_else(|error| panic!("{error}"));
        let client_addresses = processes.endpoints();
        Self {
            store_address: processes.stores[0].address.to_string(),
            watcher: Watcher::start(client_addresses.clone()),
            processes,
            client_addresses,
            directory,
        }
    }

    pub fn lease_client(&self, node: usize) -> LeaseClient {
        LeaseClient::new(wire::channel(self.address(node)))
    }

    pub fn store_client(&self) -> StoreServiceClient<Channel> {
        StoreServiceClient::new(wire::channel(&self.store_address))
    }

    /// Sends an acquire to one node after another until a response is definite. Each retry has the
    /// same request id.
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
        wire::acquire_with_failover(clients, request).await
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
        let leader = self.processes.wait_for_leader(TIMEOUT).await;
        leader.expect("a leader is elected").node
    }

    pub async fn wait_for_store(&self) {
        self.wait_for_stores().await.unwrap_or_else(|error| panic!("{error}"));
    }

    pub fn kill(&mut self, node: usize) {
        assert!(self.nodes[node].is_up(), "node {node} does not run");
        self.nodes[node].kill().unwrap();
    }

    pub fn start_node(&mut self, node: usize) {
        self.nodes[node].start().unwrap();
    }

    /// Changes the config of a node, for its next start.
    pub fn configure(&self, node: usize, change: impl FnOnce(String) -> String) {
        let config = &self.nodes[node].config;
        std::fs::write(config, change(std::fs::read_to_string(config).unwrap())).unwrap();
    }

    /// Starts one more node, which belongs to no cluster yet. Returns its index.
    pub fn start_new_node(&mut self) -> usize {
        self.processes.add_node(free_address(), free_address()).unwrap();
        self.client_addresses = self.processes.endpoints();
        self.start_node(self.nodes.len() - 1);
        self.nodes.len() - 1
    }

    /// Kills a node and restarts it with an empty disk.
    pub fn start_wiped(&mut self, node: usize) {
        self.kill(node);
        self.nodes[node].wipe().unwrap();
        self.start_node(node);
    }

    /// The exit status of a node that has exited by itself.
    pub fn ended(&mut self, node: usize) -> Option<ExitStatus> {
        self.nodes[node].ended().unwrap()
    }

    pub fn terminate(&mut self, node: usize) -> ExitStatus {
        self.stop_with_signal(node, Signal::TERM)
    }

    /// Stops a node with a signal. Returns the exit status.
    pub fn stop_with_signal(&mut self, node: usize, signal: Signal) -> ExitStatus {
        self.nodes[node].signal(signal);
        wait_for(&format!("node {node} to stop after {signal:?}"), || self.ended(node))
    }

    /// The whole log of a node.
    pub fn log(&self, node: usize) -> String {
        self.nodes[node].log()
    }

    pub fn pause(&self, node: usize) {
        assert!(self.nodes[node].pause());
    }

    pub fn resume(&self, node: usize) {
        self.nodes[node].resume();
    }

    pub fn store(&self) -> &Daemon {
        &self.stores[0]
    }

    pub fn pause_store(&self) {
        assert!(self.store().pause());
    }

    pub fn resume_store(&self) {
        self.store().resume();
    }

    pub fn kill_store(&mut self) {
        assert!(self.store().kill().unwrap());
    }

    pub fn start_store(&mut self) {
        self.store().start().unwrap();
    }

    /// Runs `leasehold` with these arguments against this cluster, and waits until it exits.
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

    /// As [`Self::command`], for a test that sends signals. The test program may have inherited
    /// ignored signals, and `leasehold` would keep ignoring them.
    pub fn command_with_default_signals(&self, arguments: &[&str]) -> Command {
        let mut command = self.program(launch());
        command.args(["default-signals", "leasehold"]).args(arguments);
        command
    }

    /// Prepares a program that may run `leasehold` and `launch`. Its PATH begins with the
    /// directory `bin` of [`Self::directory`], where a test can put its own programs.
    pub fn program(&self, program: impl AsRef<OsStr>) -> Command {
        let own = self.directory().join("bin");
        let [built, tools] = [binary(), launch()].map(|it| it.parent().unwrap().display());
        let path = std::env::var("PATH").unwrap();
        let mut command = Command::new(program);
        command
            .env("PATH", format!("{}:{built}:{tools}:{path}", own.display()))
            .env("LEASEHOLD_ENDPOINTS", self.endpoints())
            .env("LEASEHOLD_STORE", &self.store_address)
            .stdin(Stdio::null());
        command
    }
}

impl Drop for Cluster {
    /// Checks the events. If the test has already failed, prints the report and the logs instead.
    fn drop(&mut self) {
        let report = self.watcher.check();
        if std::thread::panicking() {
            eprintln!("{}\n{report}", self.logs());
        } else {
            assert!(report.is_clean(), "{report}");
        }
    }
}

pub fn binary() -> &'static Path {
    Path::new(env!("CARGO_BIN_EXE_leasehold"))
}

/// The path of the program built from `launch.c`. It replaces `setsid`, `script` and GNU `env`,
/// which differ between systems.
pub fn launch() -> &'static Path {
    static PROGRAM: LazyLock<PathBuf> = LazyLock::new(|| {
        let directory = Path::new(env!("CARGO_TARGET_TMPDIR"));
        let build = tempfile::tempdir_in(directory).unwrap();
        std::fs::write(build.path().join("launch.c"), include_str!("launch.c")).unwrap();
        let output = Command::new("cc").arg("launch.c").current_dir(&build).output().unwrap();
        assert!(output.status.success(), "{output:?}");
        // Install by renaming, because another run of the tests may be using the program.
        std::fs::rename(build.path().join("a.out"), directory.join("launch")).unwrap();
        directory.join("launch")
    });
    &PROGRAM
}

/// An output on which each write fails as on a full disk. `None` on macOS.
pub fn full_disk() -> Option<Stdio> {
    Some(std::fs::File::options().write(true).open(testkit::os::FULL_DEVICE?).unwrap().into())
}

pub fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

/// A full pipe whose reader never reads.
pub fn blocked_pipe() -> Stdio {
    let (reader, writer) = std::io::pipe().unwrap();
    rustix::io::ioctl_fionbio(&writer, true).unwrap();
    testkit::fill(&writer);
    rustix::io::ioctl_fionbio(&writer, false).unwrap();
    std::mem::forget(reader);
    writer.into()
}

/// Each kind of unwritable output: a closed pipe, a blocked pipe and a full disk.
pub fn broken_outputs() -> impl Iterator<Item = Stdio> {
    [closed_pipe(), blocked_pipe()].into_iter().chain(full_disk())
}

/// Sends SIGSTOP and waits until the process has stopped.
pub fn pause(pid: Pid) {
    assert!(testkit::pause(pid), "{pid:?} has ended");
}

/// Whether a process with this id is running. A zombie does not count.
pub fn is_running(pid: u32) -> bool {
    let state = Pid::from_raw(pid.cast_signed()).and_then(process_state);
    !matches!(state, None | Some('Z' | 'X'))
}

/// Polls until `poll` returns a value. Panics after [`TIMEOUT`].
pub fn wait_for<T>(what: &str, mut poll: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + TIMEOUT;
    loop {
        if let Some(value) = poll() {
            return value;
        }
        assert!(Instant::now() < deadline, "waited too long for {what}");
        std::thread::sleep(Duration::from_millis(10));
    }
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

/// Distinct free ports.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_address().port()).collect()
}
