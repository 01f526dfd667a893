//! `leasehold health`: checks one server, for container engines and load balancers.

use std::time::Duration;

use leasehold_api::pb::lease::v1::lease_service_server;
use leasehold_api::pb::store::v1::store_service_server;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::Common;
use crate::exit::{Exit, Failure, UNAVAILABLE};
use crate::store_admin::refuse_other_cluster;
use crate::supervise::node::{bare, connect};

/// How long the server may take to answer.
const PATIENCE: Duration = Duration::from_secs(2);

/// Check whether one server takes requests
///
/// Asks only the lease node or store at HOST:PORT, with the gRPC health protocol. A lease node takes
/// requests while it knows a leader that has a majority.
/// Exits with 0 if the server takes requests, with 69 if not, and with 1 if it does not belong to --cluster-id.
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold health 127.0.0.1:7100
  leasehold health 127.0.0.1:7300 || systemctl status leasehold-store")]
pub(crate) struct HealthArgs {
    /// The server's address for clients
    #[arg(value_name = "HOST:PORT")]
    address: String,
}

pub(crate) async fn run(common: &Common, args: &HealthArgs) -> Result<Exit, Failure> {
    let address = bare(&args.address);
    let unhealthy =
        |why: String| Failure::new(UNAVAILABLE, "NOT_SERVING", format!("{address}: {why}"));
    let endpoint = Endpoint::from_shared(format!("http://{address}")).map_err(Failure::usage)?;
    let asked = async {
        let mut health = HealthClient::new(connect(&endpoint).await.map_err(unhealthy)?);
        for service in [lease_service_server::SERVICE_NAME, store_service_server::SERVICE_NAME] {
            let request = HealthCheckRequest { service: service.to_owned() };
            match health.check(request).await {
                Ok(answer) if answer.get_ref().status() == ServingStatus::Serving => {
                    return of_pinned_cluster(common, service, &args.address).await;
                }
                Ok(_) => {
                    return Err(unhealthy(
                        "this server knows no leader with a majority, was removed from its cluster, or is shutting down".into(),
                    ));
                }
                // The server does not have this service: try the next one.
                Err(status) if status.code() == Code::NotFound => {}
                Err(status) => return Err(unhealthy(status.message().to_owned())),
            }
        }
        Err(unhealthy("neither a lease node nor a store".to_owned()))
    };
    let asked = tokio::time::timeout(PATIENCE.min(common.timeout), asked).await;
    asked.unwrap_or_else(|_| Err(unhealthy("no answer".to_owned())))
}

/// Fails if a cluster id is given, and the server that has this service belongs to another cluster.
async fn of_pinned_cluster(common: &Common, service: &str, address: &str) -> Result<Exit, Failure> {
    let only = vec![address.to_owned()];
    let common = Common { endpoints: only.clone(), store: only, ..common.clone() };
    match service {
        _ if common.cluster_id.is_empty() => {}
        lease_service_server::SERVICE_NAME => drop(common.client()?.cluster_id().await?),
        _ => refuse_other_cluster(&common).await?,
    }
    Ok(Exit::Done)
}
