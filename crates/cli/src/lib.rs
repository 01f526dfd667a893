//! The `leasehold` CLI: the daemons, a development cluster, a demonstration, a benchmark, and a
//! command for each request to the lease cluster and the store.
//!
//! Reading order: `common`, `exit`, `output`, and `commands`. Then `lock`, which runs a
//! program under a lease, and `dev`, which runs a whole cluster.

mod addresses;
mod backup;
mod commands;
mod common;
mod connect;
mod dev;
mod exit;
#[cfg(feature = "fuzz")]
#[doc(hidden)]
pub mod fuzz;
mod lock;
mod os;
mod outage;
mod output;
mod process;
mod signals;
mod token;
mod web_ui;

use std::process::ExitCode;

use leasehold_host::FlushOnDrop;

/// Parses the process's arguments and runs the selected command.
pub fn main() -> ExitCode {
    let _flush = FlushOnDrop;
    if let Err(error) = os::restore_name() {
        output::say(&format!("leasehold: cannot set the name of this process: {error}"));
    }
    let mut cli = commands::Cli::from_arguments();
    cli.common.split_addresses();
    match commands::run(&cli) {
        Ok(exit) => exit.into(),
        Err(failure) => {
            if !failure.is_silent {
                cli.common.output.print_error(&failure);
            }
            ExitCode::from(failure.code)
        }
    }
}
