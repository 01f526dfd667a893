//! The `leasehold` command: the daemons, a development cluster, a demonstration, a benchmark, and a
//! command for each request to the lease cluster and the store.
//!
//! Reading order: [`args`], [`common`], [`exit`], [`output`], and one file per verb in [`commands`].
//! Then [`lock`], which runs a command under a lease, [`dev`], which runs a whole cluster,
//! and [`demo`].

mod args;
mod backup;
mod commands;
mod common;
mod connect;
mod dev;
mod diagnosis;
mod exit;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod lock;
mod logging;
mod members;
mod output;
mod process;
mod signals;
mod store_admin;
mod unanswered;

use std::process::ExitCode;

use clap::Parser;
use leasehold_host::LastWords;

/// Parses the process's arguments and runs the verb that they name.
pub fn main() -> ExitCode {
    let _last_words = LastWords;
    process::restore_name();
    let cli = args::Cli::parse();
    let format = cli.common.output;
    match args::run(cli) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            format.complain(&failure);
            ExitCode::from(failure.code)
        }
    }
}
