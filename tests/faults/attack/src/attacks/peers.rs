//! An attacker that impersonates a member on the peer port. It knows the cluster id and the node
//! ids, because every node reports them on its client port.

use std::time::Duration;

use bytes::Bytes;
use leasehold_api::pb::admin::v1::NodeInfoRequest;
use leasehold_api::pb::admin::v1::admin_service_client::AdminServiceClient;
use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_client::PeerServiceClient;
use tonic::Request;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;

use crate::Outcome;
use crate::target::Target;
use crate::testbed::{Cluster, Setup};

/// How long a cluster may take until it is initialised or has a leader again.
const TIMEOUT: Duration = Duration::from_secs(15);
/// Larger than every term that an honest cluster reaches.
const HUGE: u64 = 1 << 40;

/// A forged node identity, built from public information.
#[derive(Clone, Debug)]
pub(super) struct SpoofedIdentity {
    pub(super) peer_info: pb::PeerInfo,
}

impl SpoofedIdentity {
    pub(super) fn of(node_id: u64) -> Self {
        const INCARNATION: u64 = 1_000;
        // The boot history has twelve bytes for each of the last 128 incarnations.
        let past = Bytes::from(vec![7; 128 * 12]);
        let random = || Bytes::copy_from_slice(&fastrand::u128(..).to_be_bytes());
        Self {
            peer_info: pb::PeerInfo {
                node_id,
                name: "attacker".to_owned(),
                client_address: "127.0.0.1:1".to_owned(),
                peer_address: "127.0.0.1:2".to_owned(),
                incarnation: INCARNATION,
                boot_id: random(),
                past,
                recovered: u64::MAX - 1,
                reached: u64::MAX - 1,
                cluster_id: String::new(),
                data_version: 1,
                time_token: 0,
            },
        }
    }

    /// A request that claims to come from this node.
    fn request<M>(&self, to_node_id: u64, message: M) -> Request<M> {
        let call = pb::Call { from: Some(self.peer_info.clone()), to_node_id };
        let mut request = Request::new(message);
        let value = MetadataValue::from_bytes(&leasehold_api::seal(&call));
        request.metadata_mut().insert_bin("leasehold-call-bin", value);
        request.set_timeout(Duration::from_secs(2));
        request
    }
}

fn client(target: &Target, node: usize) -> PeerServiceClient<Channel> {
    PeerServiceClient::new(
        target.channel(crate::testbed::peer_address(&target.cluster.nodes[node])),
    )
}

/// Impersonates each peer of every node, and sends forged votes and entries.
pub(crate) async fn impersonate(target: Target) -> Outcome<()> {
    while !target.is_over() {
        let nodes = node_infos(&target.cluster, &target).await;
        for (to, from) in pairs(nodes.len()) {
            let (mut identity, to_node) = (SpoofedIdentity::of(nodes[from].0), nodes[to].0);
            identity.peer_info.cluster_id.clone_from(&nodes[to].1);
            let mut client = client(&target, to);
            target.findings.count("forged calls", 1);
            let introduced =
                client.introduce(identity.request(to_node, pb::IntroduceRequest::default())).await;
            target.findings.count("forged calls believed", usize::from(introduced.is_ok()));
            forge(&target, &mut client, &identity, to_node).await;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(())
}

/// Does the same as [`impersonate`], and then restarts all nodes.
pub(crate) async fn impersonate_and_restart(target: Target) -> Outcome<()> {
    impersonate(target.clone()).await?;
    restart_all(&target).await
}

pub(super) async fn restart_all(target: &Target) -> Outcome<()> {
    target.cluster.nodes.iter().try_for_each(|node| node.kill().map(drop))?;
    target.cluster.nodes.iter().try_for_each(|node| node.start())?;
    if target.cluster.wait_for_leader(TIMEOUT).await.is_none() {
        target.findings.harm("no leader", "after all nodes were started again");
    }
    Ok(())
}

/// Sends a vote and an entry that would destroy the cluster if a node accepted them.
async fn forge(
    target: &Target,
    client: &mut PeerServiceClient<Channel>,
    identity: &SpoofedIdentity,
    to: u64,
) {
    let node_id = identity.peer_info.node_id;
    let vote = |committed| Some(pb::Vote { term: HUGE, node_id, committed });
    let log_id = Some(pb::LogId { term: HUGE, index: HUGE });
    let ask = pb::VoteRequest { vote: vote(false), last_log_id: log_id, leadership_transfer: true };
    let entry = pb::Entry {
        log_id: Some(pb::LogId { term: HUGE, index: 1 }),
        payload: Some(pb::entry::Payload::Batch(Bytes::from_static(b"no batch"))),
    };
    let append = pb::AppendRequest { vote: vote(true), entries: vec![entry], ..Default::default() };
    target.findings.count("forged calls", 2);
    // The attacker expects refusals. If a node accepts a call, this shows only in the state of the
    // cluster.
    let _ = client.vote(identity.request(to, ask)).await;
    let _ = client.append(identity.request(to, append)).await;
}

/// The node id and cluster id of each node.
pub(super) async fn node_infos(cluster: &Cluster, target: &Target) -> Vec<(u64, String)> {
    let mut nodes = Vec::new();
    for at in &cluster.nodes {
        let mut admin = AdminServiceClient::new(target.channel(at.address));
        if let Ok(answer) = admin.node_info(NodeInfoRequest {}).await {
            let answer = answer.into_inner();
            nodes.push((answer.node_id, answer.cluster_id));
        }
    }
    nodes
}

fn pairs(nodes: usize) -> impl Iterator<Item = (usize, usize)> {
    (0..nodes)
        .flat_map(move |to| (0..nodes).filter(move |from| *from != to).map(move |from| (to, from)))
}

/// Sends forged votes and entries to the nodes of a new cluster before it is initialised. `cluster
/// init` must still succeed.
pub(crate) async fn prevent_init(target: Target) -> Outcome<()> {
    let directory = target.cluster.setup.directory.join("initialisation");
    std::fs::create_dir_all(&directory)?;
    let new = Cluster::prepare(Setup::DEFAULT, &directory, &target.cluster.setup.binary)?;
    new.nodes.iter().try_for_each(|node| node.start())?;
    while node_infos(&new, &target).await.len() < new.nodes.len() {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    for (at, (to, _)) in new.nodes.iter().zip(node_infos(&new, &target).await) {
        let mut client = PeerServiceClient::new(target.channel(crate::testbed::peer_address(at)));
        for node_id in 0..50 {
            forge(&target, &mut client, &SpoofedIdentity::of(node_id), to).await;
        }
    }
    if let Err(error) = new.init().await {
        target.findings.harm("initialisation prevented", &error.to_string());
    } else if new.wait_for_leader(TIMEOUT).await.is_none() {
        let what = format!("no leader within {TIMEOUT:?}: {}", new.nodes[0].log_tail());
        target.findings.harm("initialisation prevented", &what);
    }
    Ok(())
}

/// Sends calls that every node must refuse, one after another.
pub(crate) async fn refused_calls(target: &Target) -> Outcome<()> {
    let nodes = target.cluster.nodes.len();
    let attacker = move |target: Target, number: usize| async move {
        let (to, from) = (number % nodes, (number + 1) % nodes);
        let (mut client, identity) = (client(&target, to), SpoofedIdentity::of(from as u64 + 1));
        while !target.is_over() {
            let refused =
                client.introduce(identity.request(7, pb::IntroduceRequest::default())).await;
            target.findings.count("refused calls", usize::from(refused.is_err()));
        }
        Ok(())
    };
    target.run_attackers(30, attacker).await
}
