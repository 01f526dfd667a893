//! Helpers that keep tests reliable on a busy machine, where any process can stall for seconds.
//!
//! A test whose client library renews leases also needs `flavor = "multi_thread"`, because
//! `wait_for` and `Cluster::terminate` block the thread of the test.

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use leasehold_api::pb::lease::v1::StatusResponse;
use leasehold_client::{Client, LeaseGuard};

use super::{Cluster, Options, TIMEOUT, wire};

/// The ttl for tests that wait for neither a renewal nor an expiry.
pub const LONG_TTL: Duration = Duration::from_secs(3_600);
/// The ttl for tests that wait for a renewal.
pub const RENEWED_TTL: Duration = Duration::from_secs(15);
/// The ttl of a lease that must survive failovers and membership changes. See [`assert_held`].
pub const FAILOVER_TTL: Duration = Duration::from_secs(45);

/// Starts a cluster whose leader survives a stall, for a test that does not retry its calls.
pub async fn stable_cluster(nodes: usize) -> Cluster {
    stable_cluster_with(nodes, Options::default()).await
}

/// As [`stable_cluster`]. The election timeouts also determine a node's request deadlines, so they
/// matter for a single node too. Such a cluster takes about 24 s to notice a lost quorum.
pub async fn stable_cluster_with(nodes: usize, mut options: Options) -> Cluster {
    options.node_config += "\n[timing]\nelection_min = '5s'\nelection_max = '6s'\n";
    Cluster::start_with(nodes, options).await
}

/// Polls a read-only subcommand such as `status` until it exits with `code`. A single run proves
/// nothing, because a stalled server is reported as missing.
pub async fn wait_for_exit_code(cluster: &Cluster, arguments: &[&str], code: i32) -> Output {
    let poll = async || {
        let output = cluster.cli(arguments).await;
        eprintln!("{output:?}");
        (output.status.code() == Some(code)).then_some(output)
    };
    eventually(&format!("{arguments:?} to exit with {code}"), poll).await
}

/// Polls until `poll` returns a value, without blocking the thread. Panics after [`TIMEOUT`].
pub async fn eventually<T>(what: &str, mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let polls = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let value = tokio::time::timeout(TIMEOUT, polls).await;
    value.unwrap_or_else(|_| panic!("waited too long for {what}"))
}

/// Waits until a node reports a status that is `wanted`.
pub async fn wait_for_status(
    cluster: &Cluster,
    node: usize,
    wanted: impl Fn(&StatusResponse) -> bool,
) -> StatusResponse {
    let poll = async || wire::status(cluster.address(node)).await.filter(&wanted);
    eventually(&format!("the wanted status of node-{}", node + 1), poll).await
}

/// The status of a node that runs or is starting.
pub async fn status(cluster: &Cluster, node: usize) -> StatusResponse {
    wait_for_status(cluster, node, |_| true).await
}

/// Waits until a restarted node answers a read. Then the cluster can lose another node and keep its
/// quorum.
pub async fn wait_for_rejoin(cluster: &Cluster, node: usize) {
    let get = leasehold_api::pb::lease::v1::GetRequest { resource: "any".into() };
    let read = async || cluster.lease_client(node).get(get.clone()).await.ok();
    eventually(&format!("node-{} to rejoin", node + 1), read).await;
}

/// Checks that both the client library and the cluster still consider these leases held.
pub async fn assert_held(client: &Client, leases: &[LeaseGuard]) {
    let ids: Vec<_> = leases.iter().map(LeaseGuard::request_id).collect();
    for (lease, renewed) in leases.iter().zip(client.renew(&[], &ids).await.unwrap()) {
        let held = (lease.check(), renewed);
        assert!(matches!(held, (Ok(_), Ok(_))), "{}: {held:?}", lease.resource());
    }
}

/// Writes an executable file in a child process. A fork in another test could inherit the open file
/// from this process, and the script would then fail with "Text file busy".
pub fn write_script(path: &Path, text: &str) {
    let mut shell = Command::new("sh");
    shell.args(["-ec", r#"printf %s "$1" > "$0"; chmod 755 "$0""#]).arg(path).arg(text);
    assert!(shell.status().unwrap().success());
}
