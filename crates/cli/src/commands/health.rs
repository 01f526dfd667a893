//! `leasehold health`: checks one server, for container engines and load balancers.

use leasehold_admin::ServerKind;

use crate::common::Common;
use crate::exit::{Exit, Failure, UNAVAILABLE};

/// Check whether one server is ready to serve requests
///
/// Checks only the lease node or store at HOST:PORT, with the gRPC health protocol. A lease node is
/// ready if a no-op entry can be committed through it. A slow server passes if it responds within
/// --timeout. This is a readiness check, not a liveness check: a restart does not help a node that
/// has lost its majority. Exits with 0 if the server is ready, with 69 if not, and with 1 if it
/// does not belong to --cluster-id.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold health 127.0.0.1:7100
  leasehold health 127.0.0.1:7300 || systemctl status leasehold-store")]
pub(crate) struct HealthArgs {
    /// The server's client address
    #[arg(value_name = "HOST:PORT")]
    address: String,
}

pub(crate) async fn run(common: &Common, args: &HealthArgs) -> Result<Exit, Failure> {
    let address = &common.address(&args.address)?;
    let kind = common
        .admin()
        .health(address)
        .await
        .map_err(|why| Failure::new(UNAVAILABLE, "NOT_SERVING", format!("{address}: {why}")))?;
    let only = vec![address.clone()];
    let common = Common { endpoints: only.clone(), store: only, ..common.clone() };
    match kind {
        _ if common.cluster_id.is_empty() => {}
        ServerKind::Node => drop(common.client()?.cluster_id().await?),
        ServerKind::Store => common.admin().check_cluster_of(&common.store_client("")?).await?,
    }
    Ok(Exit::Done)
}
