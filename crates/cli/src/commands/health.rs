//! `leasehold health`: checks one server, for container engines and load balancers.

use leasehold_api::pb::lease::v1::lease_service_server;
use leasehold_api::pb::store::v1::store_service_server;
use tonic::Code;
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_client::HealthClient;

use crate::common::Common;
use crate::dev::node::{Contact, bare, connect, no_answer, test_commit};
use crate::exit::{Exit, Failure, UNAVAILABLE};
use crate::output::human;
use crate::store_admin::refuse_other_cluster;

/// Check whether one server takes requests
///
/// Asks only the lease node or store at HOST:PORT, with the gRPC health protocol. A lease node
/// takes requests if an entry that changes nothing can be committed through it. A slow server
/// passes if it answers within --timeout. This is a check of readiness: a restart does not help a
/// node that has lost its majority. Exits with 0 if the server takes requests, with 69 if not, and
/// with 1 if it does not belong to --cluster-id.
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
        let channel = connect(&endpoint).await.map_err(unhealthy)?;
        let mut health = HealthClient::new(channel.clone());
        for service in [lease_service_server::SERVICE_NAME, store_service_server::SERVICE_NAME] {
            let request = HealthCheckRequest { service: service.to_owned() };
            match health.check(request).await {
                Ok(answer) if answer.get_ref().status() == ServingStatus::Serving => {
                    if service == lease_service_server::SERVICE_NAME {
                        // A caller without any right cannot read the node's status.
                        let committed = match Contact::on(channel.clone()).await {
                            Ok(mut node) => node.test().await,
                            Err(_) => test_commit(channel).await,
                        };
                        committed.map_err(unhealthy)?;
                    }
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
    let asked = tokio::time::timeout(common.timeout, asked).await;
    asked.unwrap_or_else(|_| {
        Err(unhealthy(format!("{} (within {})", no_answer(address), human(common.timeout))))
    })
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
