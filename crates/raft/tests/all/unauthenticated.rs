//! An attacker can connect to every peer port, and knows the node id, disk id and boot id of each
//! node, but not the cluster's secret. Before initialisation the disk ids serve as the secret, so
//! the tests assume that the attacker does not know them yet.

use leasehold_types::NodeId;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use crate::support;
use crate::support::handshake::{connect_and_greet, proof, request};
use crate::support::loopback::Loopback;
use crate::support::{Options, grant, until};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use leasehold_api::seal;
use leasehold_core::{LeaseState, Settings};
use leasehold_net::TcpConnector;
use leasehold_raft::transport::{Lane, PeerLink, Transport, rpc};
use leasehold_raft::{ClusterIdentity, Member, NodeStatus, Role, Timing, grpc, pb};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

const WITHIN: Duration = Duration::from_secs(5);

struct Attacker {
    transport: Arc<dyn Transport>,
    members: BTreeMap<NodeId, Member>,
    peer_info: BTreeMap<u64, pb::PeerInfo>,
}

impl Attacker {
    /// Creates an attacker that knows the identities of the running nodes, but not the secret.
    fn targeting(cluster: &Loopback) -> Self {
        let config = cluster.config(1);
        let transport = grpc::transport(Arc::new(TcpConnector), &config.timing, &config.limits);
        let known = |(id, running): (&u64, &support::loopback::Running)| {
            (*id, running.node.peer_handler().peer_info())
        };
        let peer_info = cluster.running.iter().map(known).collect();
        Self { transport, members: cluster.members.clone(), peer_info }
    }

    /// A call that claims to come from the node `from`.
    fn call(&self, from: u64, to: u64) -> pb::Call {
        pb::Call { from: self.peer_info.get(&from).cloned(), to_node_id: to }
    }

    fn link(&self, to: u64) -> Arc<dyn PeerLink> {
        self.transport.link(&self.members[&NodeId(to)], Lane::Urgent, &ClusterIdentity::default())
    }

    /// Sends every mutating request, impersonating the node in `call`.
    async fn send_mutating_calls(&self, call: &pb::Call, to: u64, term: u64, entry: &pb::Entry) {
        let from = call.from.as_ref().map_or(0, |from| from.node_id);
        let to = &self.members[&NodeId(to)];
        let (mut client, greeting) = connect_and_greet(&to.peer_address, &[]).await;
        let proof = &[proof(to.disk_id.0, &greeting), greeting.proof.to_vec()].concat();
        let vote = Some(pb::Vote { term, node_id: from, committed: true });
        let candidate = Some(pb::Vote { term, node_id: from, committed: false });
        let last_log_id = Some(pb::LogId { term, index: 1 << 40 });
        let ask = pb::VoteRequest { vote: candidate, last_log_id, leadership_transfer: true };
        let previous = entry
            .log_id
            .and_then(|at| at.index.checked_sub(1))
            .map(|index| pb::LogId { term: entry.log_id.map_or(0, |at| at.term), index });
        let append = pb::AppendRequest {
            vote,
            previous,
            entries: vec![entry.clone()],
            committed: entry.log_id,
            known: self.peer_info.values().cloned().collect(),
            reached: u64::MAX - 1,
            others: Vec::new(),
        };
        let chunk =
            pb::SnapshotChunk { vote, size: 3, offset: 0, data: Bytes::from_static(b"bad") };
        let _ = client.introduce(request(call, proof, pb::IntroduceRequest::default())).await;
        let _ = client.append(request(call, proof, append.clone())).await;
        if let Ok(answer) = client.stream_append(request(call, proof, stream::iter([append]))).await
        {
            let _ = tokio::time::timeout(WITHIN, answer.into_inner().collect::<Vec<_>>()).await;
        }
        let _ = client.install_snapshot(request(call, proof, stream::iter([chunk]))).await;
        let _ = client.vote(request(call, proof, ask)).await;
    }
}

/// Changes a call so that its sender claims 1,000 more restarts and a much longer log.
pub(crate) fn later(mut call: pb::Call) -> pb::Call {
    if let Some(from) = &mut call.from {
        from.incarnation += 1_000;
        from.boot_id = Bytes::from_static(&[0xBB; 16]);
        from.past = Bytes::from(vec![0; 128 * 12]);
        from.reached = u64::MAX - 1;
        from.recovered = u64::MAX - 1;
    }
    call
}

fn garbage(index: u64, term: u64) -> pb::Entry {
    let payload = Some(pb::entry::Payload::Batch(Bytes::from_static(b"no batch")));
    pb::Entry { log_id: Some(pb::LogId { term, index }), payload }
}

/// The first entry of a log, with a member list that the attacker has forged.
fn init_entry(attacker: &Attacker) -> pb::Entry {
    let member = |member: &Member| pb::Member {
        disk_id: member.disk_id.0.to_vec().into(),
        name: "unknown".to_owned(),
        client_address: "unknown:1".to_owned(),
        peer_address: "unknown:2".to_owned(),
    };
    let voter_sets = vec![pb::VoterSet { node_ids: vec![1, 2, 3] }];
    let secret = Bytes::from_static(&[0xEE; 16]);
    let members = attacker.members.values().map(member).collect();
    let cluster_id = "test-0123456789abcdef".to_owned();
    let initial_state = LeaseState::new(Settings::default()).snapshot().into();
    let members = pb::Membership {
        voter_sets,
        members,
        cluster_id,
        secret,
        initial_state,
        leavers: Vec::new(),
    };
    let payload = Some(pb::entry::Payload::Membership(members));
    pb::Entry { log_id: Some(pb::LogId { term: 0, index: 0 }), payload }
}

#[tokio::test]
async fn an_attacker_without_the_cluster_secret_cannot_change_any_state() {
    let mut cluster = Loopback::start(Options::default()).await;
    let leader = cluster.leader().await;
    let before = grant(cluster.node(leader), "before", 600_000).await;
    let term = cluster.node(leader).status().term;
    let attacker = Attacker::targeting(&cluster);
    for (from, to) in [(1, 2), (2, 3), (3, 1), (2, 1), (3, 2), (1, 3)] {
        let end = cluster.node(to).status().last_log_index.expect("it has a log");
        let call = attacker.call(from, to);
        attacker.send_mutating_calls(&call, to, 1 << 50, &garbage(end + 1, 1 << 50)).await;
        attacker
            .send_mutating_calls(&later(call), to, u64::MAX - 1, &garbage(end + 1, u64::MAX - 1))
            .await;
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    let leader = cluster.leader().await;
    assert!(grant(cluster.node(leader), "after", 600_000).await > before);
    assert!(cluster.node(leader).status().term < term + 1_000, "the attacker's terms are ignored");
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_attacker_cannot_prevent_initialisation() {
    let (mut cluster, mut listeners) = Loopback::prepare(Options::default()).await;
    let last = listeners.remove(&3).expect("prepared");
    for (id, listener) in listeners {
        cluster.run(id, listener).await;
    }
    let mut attacker = Attacker::targeting(&cluster);
    for member in attacker.members.values_mut() {
        member.disk_id.0[8..].fill(0xDD);
    }
    let named = |node_id| pb::PeerInfo {
        node_id,
        incarnation: 1,
        boot_id: Bytes::from_static(&[0xBB; 16]),
        ..pb::PeerInfo::default()
    };
    for known in [false, true] {
        for (from, to) in [(3, 2), (3, 1), (2, 1), (1, 2)] {
            if !known {
                attacker.peer_info.insert(from, named(from));
            }
            attacker
                .send_mutating_calls(&attacker.call(from, to), to, 7, &init_entry(&attacker))
                .await;
        }
        attacker.peer_info = Attacker::targeting(&cluster).peer_info;
    }
    cluster.run(3, last).await;
    cluster.init().await;
    let leader = cluster.leader().await;
    grant(cluster.node(leader), "first", 60_000).await;
    let initialised =
        |status: &NodeStatus| status.role != Role::Learner && status.members.len() == 3;
    for id in 1..=3 {
        until(cluster.node(id), "all members take part", initialised).await;
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_node_reveals_its_identity_only_if_configured_and_never_reveals_the_secret() {
    for replace_emptied_after in [Duration::ZERO, Duration::from_secs(60)] {
        let timing = Timing { replace_emptied_after, ..Timing::quick() };
        let (mut cluster, listeners) =
            Loopback::prepare(Options { timing, ..Options::default() }).await;
        for (id, listener) in listeners {
            cluster.run(id, listener).await;
        }
        let attacker = Attacker::targeting(&cluster);
        let ask = || {
            let question = rpc::Introduce(pb::IntroduceRequest::default());
            let link = attacker.link(1);
            async move { link.call(pb::Call::default(), question, WITHIN).await }
        };
        let call = support::call(cluster.node(2), cluster.node(1).own());
        let introduce = rpc::Introduce(pb::IntroduceRequest::default());
        attacker.link(1).call(call, introduce, WITHIN).await.expect("it knows the disk");
        match ask().await {
            Ok(answer) => {
                assert!(!replace_emptied_after.is_zero());
                assert_eq!(cluster.node(1).identity().secret(), None);
                let read = rpc::ReadIndex(pb::ReadIndexRequest {});
                assert!(attacker.link(1).call(pb::Call::default(), read, WITHIN).await.is_err());
                assert_eq!(answer.reply.node.expect("itself").name, "node-1");
            }
            Err(refused) => assert!(replace_emptied_after.is_zero(), "{refused}"),
        }
        cluster.init().await;
        cluster.leader().await;
        cluster.node(1).barrier().await.expect("a majority answers");
        assert!(ask().await.is_err(), "a member refuses anonymous calls");
        cluster.shutdown().await;
    }
}

/// The parts of a refusal that the caller can see.
fn visible(status: &Status) -> (tonic::Code, String, Vec<String>) {
    let headers = status.metadata().clone().into_headers();
    let shown = headers.iter().filter(|(name, _)| *name != "date");
    let shown = shown.map(|(name, value)| format!("{name}: {value:?}")).collect();
    (status.code(), status.message().to_owned(), shown)
}

#[tokio::test]
async fn every_unauthenticated_call_gets_the_same_error() {
    let cluster = Loopback::start(Options::default()).await;
    let leader = cluster.leader().await;
    let attacker = Attacker::targeting(&cluster);
    let [from, to] = [1, 2, 3].into_iter().filter(|id| *id != leader).collect::<Vec<_>>()[..]
    else {
        panic!("three nodes")
    };
    let known = attacker.call(from, to);
    let with = |change: fn(&mut pb::PeerInfo)| {
        let mut call = known.clone();
        call.from.as_mut().map(change);
        Some(seal(&call))
    };
    let tries = [
        ("no call", None),
        ("garbage", Some(b"garbage".to_vec())),
        ("nobody", Some(seal(&pb::Call { from: None, ..known.clone() }))),
        ("wrong callee", Some(seal(&attacker.call(from, from)))),
        ("a valid identity", with(|_| {})),
        ("another cluster", with(|peer_info| peer_info.cluster_id.push('0'))),
        ("no member", with(|peer_info| peer_info.node_id = 77)),
        ("the callee itself", with(|peer_info| peer_info.node_id = 2)),
        ("a later start", Some(seal(&later(known.clone())))),
        ("no callee", Some(seal(&pb::Call { to_node_id: 0, ..known.clone() }))),
    ];
    let address = format!("http://{}", cluster.members[&NodeId(to)].peer_address);
    let client = pb::peer_service_client::PeerServiceClient::connect(address).await;
    let mut client = client.expect("the port is open");
    for (what, call) in tries {
        let mut request = Request::new(pb::ReadIndexRequest {});
        if let Some(call) = call {
            let call = MetadataValue::from_bytes(&call);
            request.metadata_mut().insert_bin("leasehold-call-bin", call);
        }
        let refused = client.read_index(request).await.expect_err(what);
        let (code, message, shown) = visible(&refused);
        assert_eq!(
            message, "the call was refused; the reason is in the remote node's log",
            "{what}"
        );
        assert_eq!(code, tonic::Code::PermissionDenied, "{what}");
        assert!(shown.iter().all(|header| !header.contains("-bin")), "{what}: {shown:?}");
    }
    cluster.shutdown().await;
}
