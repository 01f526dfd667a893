//! `leasehold dev`: a local cluster for development.

use std::ffi::{OsStr, OsString};
use std::io::{self, IsTerminal};
use std::path::PathBuf;

use leasehold_admin::InitOptions;
use leasehold_host::directory_to_create;
use leasehold_types::Address;
use rustix::process::{Signal, kill_process};
use serde::Serialize;
use tokio::process::Command;

use crate::common::{Common, Tls};
use crate::dev::child::pid_of;
use crate::dev::cluster::Cluster;
use crate::dev::control;
use crate::exit::{Exit, Failure};
use crate::output::{Show, say, say_if_interactive};
use crate::process::{report_spawn_error, shell_status};
use crate::signals::{self, Signals};

const HINTS: &str = "
The cluster is running. `leasehold dev -- bash` opens a shell with these variables set.
Or paste the lines above in another terminal. Open LEASEHOLD_UI in a browser, and try:

  leasehold status
  token=$(leasehold acquire jobs/nightly --ttl 60s)
  leasehold data put jobs/nightly greeting hello --token $token
  leasehold lock deploy -- sh -c 'echo I hold $LEASEHOLD_RESOURCE; sleep 5'

Ctrl-C stops the cluster.";

/// Run a development cluster on this machine, and a program that uses it
///
/// Starts lease nodes and a store on free ports of 127.0.0.1. With CMD, runs CMD with
/// LEASEHOLD_ENDPOINTS and LEASEHOLD_STORE set, then stops the cluster and exits with CMD's status.
/// If stderr is a terminal, it first prints the addresses there. Without CMD, prints commands to
/// try and runs until Ctrl-C. LEASEHOLD_UI is the URL of the cluster's web UI.
///
/// Tokens have 16 digits, as in production. A new cluster's tokens are larger than those of earlier
/// runs.
///
/// LEASEHOLD_DATA_DIR is the directory with configs, logs and data. The file "pids" in it has a
/// line "node-1 PID" for each process, so that scripts can kill one. `dev` reports a process that
/// dies, but does not restart it.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold dev -- bash        # a shell with everything set; `exit` ends the cluster
  leasehold dev
  leasehold dev --data-dir ~/leasehold-dev
  leasehold dev -- sh -c 'leasehold acquire jobs/nightly && leasehold status'
  leasehold dev --tls -- leasehold status
  leasehold dev --nodes 5 -- ./integration-tests.sh")]
pub(crate) struct DevArgs {
    /// Number of lease nodes [default: 3, or as many as the cluster in --data-dir has]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..=9))]
    nodes: Option<u16>,
    /// Directory for configs, logs and data, kept for the next run [default: a temporary directory]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Encrypt all connections, with certificates generated for this cluster
    #[arg(long)]
    tls: bool,
    /// Address that the node advertises to clients, for tests that put a proxy in front of it;
    /// needs --nodes 1
    #[arg(long, value_name = "HOST:PORT", value_parser = |text: &str| Address::new("address", text))]
    advertise: Option<Address>,
    /// Run one node and a store for the test kit of a client library, which sends commands on stdin
    #[arg(long, conflicts_with_all = ["nodes", "data_dir", "tls", "advertise", "command"])]
    control: bool,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

/// What a client needs to connect to the cluster.
#[derive(Debug, Serialize)]
struct ConnectionInfo {
    endpoints: String,
    store: String,
    ui: String,
    data_dir: PathBuf,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl ConnectionInfo {
    /// The environment of the cluster's clients. `None`: the variable must not be set.
    fn environment(&self) -> [(&'static str, Option<OsString>); 9] {
        let path = |path: &Option<PathBuf>| path.clone().map(OsString::from);
        [
            ("LEASEHOLD_ENDPOINTS", Some(self.endpoints.clone().into())),
            ("LEASEHOLD_STORE", Some(self.store.clone().into())),
            ("LEASEHOLD_UI", Some(self.ui.clone().into())),
            ("LEASEHOLD_DATA_DIR", Some(self.data_dir.clone().into())),
            ("LEASEHOLD_CA", path(&self.ca)),
            ("LEASEHOLD_CERT", path(&self.cert)),
            ("LEASEHOLD_KEY", path(&self.key)),
            ("LEASEHOLD_BEARER_FILE", None),
            ("LEASEHOLD_CLUSTER_ID", None),
        ]
    }

    /// Tells a person what has started, because the prompt of a new shell looks like the old one.
    fn greeting(&self, program: &OsStr) -> String {
        let Self { endpoints, store, ui, .. } = self;
        format!(
            "A Leasehold cluster runs until {program} exits. Its addresses are set in the \
             environment:\n  Nodes   {endpoints}\n  Store   {store}\n  Web UI  {ui}",
            program = program.display()
        )
    }
}

impl Show for ConnectionInfo {
    fn text(&self) -> String {
        let set = self.environment().into_iter().filter_map(|(name, value)| Some((name, value?)));
        let lines = set.map(|(name, value)| format!("export {name}={}", value.display()));
        lines.collect::<Vec<_>>().join("\n")
    }
}

pub(crate) async fn run(common: &Common, args: &DevArgs) -> Result<Exit, Failure> {
    if args.control {
        return control::run().await;
    }
    if args.advertise.is_some() && args.nodes != Some(1) {
        return Err(Failure::usage("--advertise is the address of one node; add --nodes 1"));
    }
    args.data_dir.clone().map(|path| directory_to_create("--data-dir", path)).transpose()?;
    // Without a command, `dev` is a daemon. With one, the command decides what a signal means.
    let mut signals = if args.command.is_empty() {
        signals::catch_shutdown()
    } else {
        signals::catch_termination()
    }?;
    let init = InitOptions::default();
    let start = Cluster::start(
        args.data_dir.as_deref(),
        args.nodes,
        args.tls,
        args.advertise.as_ref(),
        &init,
    );
    let mut cluster = tokio::select! {
        started = start => started?,
        signal = signals.next() => return Ok(Exit::signalled(signal.as_raw())),
    };
    let Tls { ca, cert, key, .. } = cluster.tls.clone();
    let (endpoints, store) = (cluster.endpoints().join(","), cluster.store_address().to_owned());
    let web_ui = cluster.web_ui().await?;
    let (ui, data_dir) = (web_ui.url.clone(), cluster.directory.clone());
    let addresses = ConnectionInfo { endpoints, store, ui, data_dir, ca, cert, key };
    let work = async {
        if let Some((program, arguments)) = args.command.split_first() {
            say_if_interactive(&addresses.greeting(program));
            leasehold_host::flush_stderr();
            return run_command(program, arguments, &addresses, &mut signals).await;
        }
        common.output.show(&addresses)?;
        say(HINTS);
        signals.next().await;
        say("stopping");
        Ok(Exit::Done)
    };
    let outcome = cluster.report_exits_during(work).await;
    cluster.stop().await;
    outcome
}

/// Runs the command to completion, and forwards signals to it.
async fn run_command(
    program: &OsString,
    arguments: &[OsString],
    addresses: &ConnectionInfo,
    signals: &mut Signals,
) -> Result<Exit, Failure> {
    let mut command = Command::new(program);
    for (name, value) in addresses.environment() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    let mut child = match command.args(arguments).spawn() {
        Ok(child) => child,
        Err(error) => return Ok(report_spawn_error(program, &error)),
    };
    loop {
        let signal = tokio::select! {
            status = child.wait() => return Ok(Exit::Command(shell_status(status?))),
            signal = signals.next() => signal,
        };
        // The terminal sends Ctrl-C to the command as well.
        let is_key = matches!(signal, Signal::INT | Signal::QUIT) && io::stdin().is_terminal();
        if let Some(pid) = pid_of(&child).filter(|_| !is_key) {
            let _ = kill_process(pid, signal);
        }
    }
}
