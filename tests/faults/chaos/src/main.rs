//! Tests release builds of nodes, stores and clients under faults: kills, pauses, partitions, full
//! disks.
//!
//! Each process has its own network namespace. Clients take leases and increment counters in a
//! store that compares fencing tokens. A run passes if:
//! - no acknowledged increment is missing;
//! - the recorded responses are consistent (see [`leasehold_history`]);
//! - the negative control has lost increments. It writes without fencing. If it loses nothing, the
//!   faults were too weak to show anything.
//!
//! Reading order: [`profile`] (duration and load), [`mod@run`], [`nemesis`] (the faults),
//! [`testbed`] (processes and network), [`client`] (the application), [`checker`] with
//! [`counters`].

mod checker;
mod client;
mod counters;
mod eio;
mod nemesis;
mod paths;
mod power;
mod prerequisites;
mod profile;
mod run;
mod tally;
mod testbed;
mod traced;
mod verdict;

use std::error::Error;
use std::process::ExitCode;

use clap::{Parser, Subcommand};
use tokio::signal::unix::{SignalKind, signal};

pub(crate) use leasehold_testkit::Outcome;

/// Tests real processes under faults
#[derive(Debug, Parser)]
#[command(
    name = "leasehold-chaos",
    version,
    max_term_width = 100,
    after_help = "\
Exit codes:
  0  all checks passed, and all minimum counts were reached
  1  a check failed, or a count is below its minimum
  2  no verdict: a prerequisite is missing, or the test harness failed"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Runs clusters under faults and checks what clients saw (needs root, iproute2, nftables, a C
    /// compiler)
    Run(run::RunArgs),
    /// Fails every fsync of a node and of a store once (also needs strace)
    Eio(eio::EioArgs),
    /// Cuts the power of a node and of a store at every fsync (also needs strace)
    Power(power::PowerArgs),
    /// One client of a run
    #[command(hide = true)]
    Client(client::ClientArgs),
}

fn main() -> ExitCode {
    let arguments = Arguments::parse();
    // Uses one thread, because only the thread that created the network is in its namespace.
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return no_verdict(&error),
    };
    match runtime.block_on(run(arguments.command)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => no_verdict(&*error),
    }
}

fn no_verdict(error: &dyn Error) -> ExitCode {
    eprintln!("leasehold-chaos: {error}");
    ExitCode::from(2)
}

async fn run(command: Command) -> Outcome<bool> {
    match command {
        Command::Run(args) => {
            prerequisites::check(&[NETWORK, COMPILER].concat())?;
            until_interrupted(run::run(args)).await
        }
        Command::Eio(args) => {
            prerequisites::check(&[NETWORK, STRACE].concat())?;
            until_interrupted(eio::run(args)).await
        }
        Command::Power(args) => {
            prerequisites::check(&[NETWORK, STRACE].concat())?;
            until_interrupted(power::run(args)).await
        }
        Command::Client(args) => client::run(args).await.map(|()| true),
    }
}

const NETWORK: &[(&str, &str)] =
    &[("ip", "iproute2"), ("nft", "nftables"), ("setpriv", "util-linux")];
const COMPILER: &[(&str, &str)] = &[("cc", "gcc")];
const STRACE: &[(&str, &str)] =
    &[("ip", "iproute2"), ("nft", "nftables"), ("setpriv", "util-linux"), ("strace", "strace")];

/// Runs to completion or until a signal arrives. A signal drops the future, which cleans up.
async fn until_interrupted(run: impl Future<Output = Outcome<bool>>) -> Outcome<bool> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        outcome = run => outcome,
        _ = interrupt.recv() => Err("interrupted".into()),
        _ = terminate.recv() => Err("terminated".into()),
    }
}
