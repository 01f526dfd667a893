//! `leasehold dev`: a local cluster for development.

use std::ffi::OsString;
use std::io::{self, IsTerminal};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;

use rustix::process::Signal;
use serde::Serialize;
use tokio::process::{Child, Command};

use crate::common::Common;
use crate::dev::cluster::{Cluster, Death};
use crate::exit::{self, Exit, Failure};
use crate::output::{Show, say};
use crate::signals::{self, Signals};

/// Run a development cluster on this machine, and a program that uses it
///
/// Starts lease nodes and a store on free ports of 127.0.0.1. With CMD, runs CMD with
/// LEASEHOLD_ENDPOINTS and LEASEHOLD_STORE set, then stops the cluster and exits with CMD's status.
/// Without CMD, prints commands to try and runs until Ctrl-C.
///
/// LEASEHOLD_DATA_DIR names the folder with configs, logs and data. The file "pids" in it has a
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
    /// Folder for configs, logs and data, kept for the next run [default: a temporary folder]
    #[arg(long, value_name = "DIR")]
    data_dir: Option<PathBuf>,
    /// Encrypt all connections, with certificates made for this cluster
    #[arg(long)]
    tls: bool,
    /// Command to run, with its arguments
    #[arg(trailing_var_arg = true, value_name = "CMD")]
    command: Vec<OsString>,
}

#[derive(Debug, Serialize)]
struct Ready {
    endpoints: String,
    store: String,
    data_dir: PathBuf,
    ca: Option<PathBuf>,
    cert: Option<PathBuf>,
    key: Option<PathBuf>,
}

impl Ready {
    /// The environment of the cluster's clients. `None`: the variable must not be set.
    fn environment(&self) -> [(&'static str, Option<OsString>); 8] {
        let path = |path: &Option<PathBuf>| path.clone().map(OsString::from);
        [
            ("LEASEHOLD_ENDPOINTS", Some(self.endpoints.clone().into())),
            ("LEASEHOLD_STORE", Some(self.store.clone().into())),
            ("LEASEHOLD_DATA_DIR", Some(self.data_dir.clone().into())),
            ("LEASEHOLD_CA", path(&self.ca)),
            ("LEASEHOLD_CERT", path(&self.cert)),
            ("LEASEHOLD_KEY", path(&self.key)),
            ("LEASEHOLD_BEARER_FILE", None),
            ("LEASEHOLD_CLUSTER_ID", None),
        ]
    }
}

impl Show for Ready {
    fn text(&self) -> String {
        let set = self.environment().into_iter().filter_map(|(name, value)| Some((name, value?)));
        let lines = set.map(|(name, value)| format!("export {name}={}", value.display()));
        lines.collect::<Vec<_>>().join("\n")
    }
}

pub(crate) async fn run(common: &Common, args: &DevArgs) -> Result<Exit, Failure> {
    // Without a command, `dev` is a daemon. With one, the command decides what a signal means.
    let signals = if args.command.is_empty() { signals::stopping() } else { signals::ending() };
    let mut signals = signals.map_err(Failure::because)?;
    let starting = Cluster::start(args.data_dir.as_deref(), args.nodes, args.tls);
    let cluster = tokio::select! {
        started = starting => started?,
        signal = signals.next() => return Ok(Exit::signalled(signal.as_raw())),
    };
    let ready = Ready {
        endpoints: cluster.endpoints().join(","),
        store: cluster.store_address().to_owned(),
        data_dir: cluster.folder().to_owned(),
        ca: cluster.tls().ca.clone(),
        cert: cluster.tls().cert.clone(),
        key: cluster.tls().key.clone(),
    };
    match args.command.split_first() {
        None => {
            common.output.show(&ready)?;
            serve(cluster, &mut signals).await;
            Ok(Exit::Done)
        }
        Some((program, arguments)) => {
            let spawned = command(program, arguments, &ready).spawn();
            let outcome = match spawned {
                Ok(child) => wait_for(child, cluster, &mut signals).await,
                Err(error) => {
                    cluster.stop().await;
                    say(&format!("leasehold: cannot run {}: {error}", program.display()));
                    return Ok(Exit::Command(match error.kind() {
                        io::ErrorKind::NotFound => exit::COMMAND_NOT_FOUND,
                        _ => exit::COMMAND_NOT_RUNNABLE,
                    }));
                }
            };
            outcome.map(exit_of)
        }
    }
}

/// Keeps the cluster running until a signal arrives.
async fn serve(mut cluster: Cluster, signals: &mut Signals) {
    say(
        "\nThe cluster is running. `leasehold dev -- bash` opens a shell with these variables set.",
    );
    say("Or paste the lines above in another terminal. Then try:\n");
    say("  leasehold status");
    say("  token=$(leasehold acquire jobs/nightly --ttl 60s)");
    say("  leasehold data put jobs/nightly greeting hello --token $token");
    say("  leasehold lock deploy -- sh -c 'echo I hold $LEASEHOLD_RESOURCE; sleep 5'\n");
    say("Ctrl-C stops the cluster.");
    let mut reported = Vec::new();
    loop {
        tokio::select! {
            death = cluster.next_death(&reported) => report(&mut reported, death),
            _ = signals.next() => break,
        }
    }
    say("stopping");
    cluster.stop().await;
}

/// Keeps the cluster running until the command has ended.
async fn wait_for(
    mut child: Child,
    mut cluster: Cluster,
    signals: &mut Signals,
) -> Result<ExitStatus, Failure> {
    let mut reported = Vec::new();
    let status = loop {
        tokio::select! {
            status = child.wait() => break status,
            death = cluster.next_death(&reported) => report(&mut reported, death),
            signal = signals.next() => pass_on(signal, &child),
        }
    };
    cluster.stop().await;
    status.map_err(Failure::because)
}

fn command(program: &OsString, arguments: &[OsString], ready: &Ready) -> Command {
    let mut command = Command::new(program);
    command.args(arguments);
    for (name, value) in ready.environment() {
        match value {
            Some(value) => command.env(name, value),
            None => command.env_remove(name),
        };
    }
    command
}

/// Forwards a signal to the command. Skips Ctrl-C, because the terminal sends it to the command as
/// well.
fn pass_on(signal: Signal, child: &Child) {
    let from_keyboard = matches!(signal, Signal::INT | Signal::QUIT) && io::stdin().is_terminal();
    let id =
        child.id().and_then(|id| i32::try_from(id).ok()).and_then(rustix::process::Pid::from_raw);
    if let (false, Some(id)) = (from_keyboard, id) {
        // The child is not reaped yet, so no other process has its id.
        let _ = rustix::process::kill_process(id, signal);
    }
}

fn report(reported: &mut Vec<i32>, Death { name, pid, status }: Death) {
    say(&format!("leasehold: {name} (pid {pid}) has ended: {status}"));
    reported.push(pid);
}

fn exit_of(status: ExitStatus) -> Exit {
    match (status.code(), status.signal()) {
        (Some(code), _) => Exit::Command(u8::try_from(code & 0xff).unwrap_or(u8::MAX)),
        (None, signal) => Exit::signalled(signal.unwrap_or(0)),
    }
}
