//! `leasehold store`: runs the store, or checks its database.

use leasehold_client::{Client, ClientConfig};
use leasehold_store::{Config, DRAIN_TIMEOUT, verify};

use super::daemon::{self, DaemonArgs};
use crate::common::Common;
use crate::connect::use_tls;
use crate::exit::{Exit, Failure};
use crate::output::print_line;
use leasehold_types::with_causes;

/// Run the store
///
/// The store is a client of its cluster, because it asks the cluster about tokens. So it needs
/// LEASEHOLD_ENDPOINTS or --endpoints. With TLS, it needs LEASEHOLD_CA, and LEASEHOLD_CERT and
/// LEASEHOLD_KEY or LEASEHOLD_BEARER_FILE, of a principal with the permission `store`.
///
/// SIGTERM or SIGINT stop the store. Before it exits, it completes the requests that it has
/// accepted. SIGHUP stops it only in the foreground of a terminal. The file config/store.toml
/// explains every key of the config.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  export LEASEHOLD_ENDPOINTS=10.0.0.1:7100,10.0.0.2:7100,10.0.0.3:7100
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

pub(crate) fn run(common: &Common, args: &StoreArgs, log: Option<&str>) -> Result<Exit, Failure> {
    let config = args.daemon.load(Config::load)?;
    let cluster = (!args.verify).then(|| cluster_config(common)).transpose()?;
    let Some(config) = args.daemon.prepare(config, log, Config::to_toml, |it| &it.log)? else {
        return Ok(Exit::Done);
    };
    let Some(cluster) = cluster else { return run_verify(&config) };
    daemon::run(
        config.runtime_threads,
        DRAIN_TIMEOUT,
        args.daemon.stop_with_stdin,
        |stop| async move {
            let served = leasehold_store::serve(config, cluster, stop).await;
            served.map_err(|error| match error.is_bad_config() {
                true => Failure::config(with_causes(&error)),
                false => Failure::from_error(error),
            })
        },
    )
}

/// The endpoints of the cluster, and the store's credentials for it.
fn cluster_config(common: &Common) -> Result<ClientConfig, Failure> {
    if common.endpoints.is_empty() {
        return Err(Failure::config(
            "no lease cluster given, but a store asks its cluster whether a token is real: set \
             LEASEHOLD_ENDPOINTS, or pass --endpoints HOST:PORT,...",
        ));
    }
    use_tls(&common.tls).map_err(Failure::config)?;
    let config = common.client_config();
    Client::new(config.clone()).map(|_| config).map_err(Failure::config)
}

fn run_verify(config: &Config) -> Result<Exit, Failure> {
    let counters = verify(config).map_err(Failure::from_error)?;
    print_line(&format!(
        "the store is consistent: {} resources, {} keys, revision {}",
        counters.resources, counters.keys, counters.revision
    ))?;
    Ok(Exit::Done)
}
