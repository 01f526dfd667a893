//! `leasehold server`: runs a lease node.

use leasehold_server::{Config, DRAIN_TIMEOUT};

use super::daemon::{self, DaemonArgs};
use crate::exit::{Exit, Failure};

/// Run one node of the lease cluster
///
/// SIGTERM or SIGINT stop the node. Before it exits, it transfers leadership and completes the
/// requests that it has accepted. SIGHUP stops it only in the foreground of a terminal. The file
/// config/leasehold.toml explains every key of the config.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold server --config /etc/leasehold/leasehold.toml
  leasehold server --config node-1.toml --check
  LEASEHOLD__TIMING__HEARTBEAT=20ms leasehold server --config node-1.toml")]
pub(crate) struct ServerArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
}

pub(crate) fn run(args: &ServerArgs, log: Option<&str>) -> Result<Exit, Failure> {
    let Some(config) =
        args.daemon.prepare(args.daemon.load(Config::load)?, log, Config::to_toml, |it| &it.log)?
    else {
        return Ok(Exit::Done);
    };
    leasehold_host::exit_on_panic(leasehold_server::CLIENT_THREADS);
    daemon::run(1, DRAIN_TIMEOUT, args.daemon.stop_with_stdin, |stop| async move {
        leasehold_server::serve(config, stop).await.map_err(Failure::from_error)
    })
}
