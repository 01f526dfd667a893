//! An attacker that listens at the address of a dead member, and replays the calls that it
//! captures.

use std::sync::Arc;
use std::time::{Duration, Instant};

use leasehold_api::pb::peer::v1 as pb;
use leasehold_api::pb::peer::v1::peer_service_client::PeerServiceClient;
use leasehold_api::{seal, unseal};
use parking_lot::Mutex;
use prost::Message;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tonic::Request;
use tonic::metadata::{MetadataMap, MetadataValue};

use super::peers::{SpoofedIdentity, node_infos, restart_all};
use crate::Outcome;
use crate::target::Target;
use crate::testbed::peer_address;

const CALL: &str = "leasehold-call-bin";

type CapturedMetadata = Arc<Mutex<Vec<MetadataMap>>>;

/// The caller's `PeerInfo` message as raw bytes, which preserves credentials in unknown fields.
#[derive(Clone, PartialEq, Message)]
struct RawCall {
    #[prost(bytes = "vec", tag = "1")]
    from: Vec<u8>,
}

/// Captures calls for the first half of the attack. Then restarts the member, and sends forged
/// pre-votes to all nodes.
pub(crate) async fn listen_and_replay(target: Target) -> Outcome<()> {
    let nodes = node_infos(&target.cluster, &target).await;
    let dead = &target.cluster.nodes[target.follower_position()];
    dead.kill()?;
    let listener = TcpListener::bind(peer_address(dead)).await?;
    let (captured, mut connections) = (CapturedMetadata::default(), JoinSet::new());
    let half = target.until - (target.until - Instant::now()) / 2;
    while let Ok(accepted) = tokio::time::timeout_at(half.into(), listener.accept()).await {
        connections.spawn(capture(target.clone(), accepted?.0, captured.clone()));
    }
    drop(listener);
    connections.shutdown().await;
    dead.start()?;
    let captured = captured.lock().clone();
    for metadata in captured.iter().cycle().take_while(|_| !target.is_over()) {
        for (at, (to, cluster_id)) in target.cluster.nodes.iter().zip(&nodes) {
            let mut client = PeerServiceClient::new(target.channel(peer_address(at)));
            for (from, _) in nodes.iter().filter(|(from, _)| from != to) {
                target.findings.count("forged calls", 1);
                if client.pre_vote(forged_pre_vote(metadata, *from, *to, cluster_id)).await.is_ok()
                {
                    target.findings.harm("forged call accepted", &at.name);
                }
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    restart_all(&target).await
}

/// Records the metadata of each call, relays it to the leader, and returns the leader's refusal.
async fn capture(target: Target, stream: TcpStream, captured: CapturedMetadata) -> Outcome<()> {
    let leader = peer_address(&target.cluster.nodes[target.leader]);
    let mut leader = PeerServiceClient::new(target.channel(leader));
    let mut connection = h2::server::handshake(stream).await?;
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        target.findings.count("calls captured", 1);
        if request.uri().path() != crate::wire::INTRODUCE {
            target.findings.harm("call to an impostor", request.uri().path());
        }
        let mut relayed = Request::new(pb::IntroduceRequest::default());
        *relayed.metadata_mut() = MetadataMap::from_headers(request.headers().clone());
        captured.lock().push(relayed.metadata().clone());
        if let Err(answer) = leader.introduce(relayed).await {
            respond.send_response(answer.into_http(), true)?;
        }
    }
    Ok(())
}

/// A pre-vote with captured credentials, whose sender claims a much higher incarnation.
fn forged_pre_vote(
    captured: &MetadataMap,
    from: u64,
    to: u64,
    cluster_id: &str,
) -> Request<pb::VoteRequest> {
    let peer_info = SpoofedIdentity::of(from).peer_info;
    let call = captured.get_bin(CALL).and_then(|call| unseal::<RawCall>(call.to_bytes().ok()?));
    let call = match call {
        // In protobuf, the last value of a field wins.
        Some(call) => seal(&RawCall { from: [call.from, peer_info.encode_to_vec()].concat() }),
        None => {
            let from = Some(pb::PeerInfo { cluster_id: cluster_id.to_owned(), ..peer_info });
            seal(&pb::Call { from, to_node_id: to })
        }
    };
    let vote = Some(pb::Vote { term: 1 << 40, node_id: from, committed: false });
    let mut request = Request::new(pb::VoteRequest { vote, ..Default::default() });
    *request.metadata_mut() = captured.clone();
    request.metadata_mut().remove_bin("leasehold-hello-bin");
    request.metadata_mut().insert_bin(CALL, MetadataValue::from_bytes(&call));
    request.set_timeout(Duration::from_secs(2));
    request
}
