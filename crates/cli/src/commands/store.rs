//! `leasehold store`: runs the store, or checks its database.

use leasehold_store::{Config, DRAIN_TIMEOUT, verify};

use super::daemon::{self, DaemonArgs};
use crate::exit::{Exit, Failure};
use crate::output::print_line;
use leasehold_types::with_causes;

/// Run the store
///
/// SIGTERM or SIGINT stop the store. Before it exits, it completes the requests that it has
/// accepted. SIGHUP stops it only in the foreground of a terminal. The file config/store.toml
/// explains every key of the config.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold store --config /etc/leasehold/store.toml
  LEASEHOLD__DATA_DIR=/var/lib/leasehold-store leasehold store
  leasehold store --config store.toml --check
  leasehold store --config store.toml --verify")]
pub(crate) struct StoreArgs {
    #[command(flatten)]
    daemon: DaemonArgs,
    /// Check every page of the database while the store is stopped, and exit: 0 if it is good, else
    /// 1
    #[arg(long, conflicts_with = "check")]
    verify: bool,
}

pub(crate) fn run(args: &StoreArgs, log: Option<&str>) -> Result<Exit, Failure> {
    let Some(config) = args.daemon.prepare(log, Config::load, Config::to_toml, |it| &it.log)?
    else {
        return Ok(Exit::Done);
    };
    if args.verify {
        return run_verify(&config);
    }
    daemon::run(
        config.runtime_threads,
        DRAIN_TIMEOUT,
        args.daemon.stop_with_stdin,
        |stop| async move {
            let served = leasehold_store::serve(config, stop).await;
            served.map_err(|error| match error.is_bad_config() {
                true => Failure::config(with_causes(&error)),
                false => Failure::from_error(error),
            })
        },
    )
}

fn run_verify(config: &Config) -> Result<Exit, Failure> {
    let counters = verify(config).map_err(Failure::from_error)?;
    print_line(&format!(
        "the store is consistent: {} resources, {} keys, revision {}",
        counters.resources, counters.keys, counters.revision
    ))?;
    Ok(Exit::Done)
}
