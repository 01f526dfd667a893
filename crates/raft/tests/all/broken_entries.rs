//! A node must refuse invalid entries and snapshots before it stores them, even from the leader.
//! Otherwise it would stop when it applies them, and again after every restart.

use crate::support::{Cluster, Options, disk_id, grant};
use bytes::Bytes;
use futures_util::{FutureExt, StreamExt, stream};
use leasehold_core::{LeaseState, Settings};
use leasehold_raft::transport::{PeerFault, rpc};
use leasehold_raft::{Node, pb};

/// Returns the leader, one of its followers, and the id of the last entry in both logs.
async fn wait_until_replicated(cluster: &Cluster) -> (u64, u64, pb::LogId) {
    let leader = cluster.leader().await;
    grant(cluster.node(leader), "before", 600_000).await;
    let index = cluster.settle().await;
    let term = cluster.node(leader).status().term;
    (leader, cluster.others(leader)[0], pb::LogId { term, index })
}

/// Payloads that the follower `to` must refuse. Some of them contain the secret of its cluster.
fn payloads(to: &Node) -> Vec<(&'static str, pb::entry::Payload)> {
    use pb::entry::Payload;
    let member = |node_id| pb::Member {
        disk_id: disk_id(node_id).0.to_vec().into(),
        name: format!("node-{node_id}"),
        client_address: "other:1".to_owned(),
        peer_address: "other:2".to_owned(),
    };
    let members = pb::Membership {
        voter_sets: vec![pb::VoterSet { node_ids: vec![1, 2, 3] }],
        members: [1, 2, 3].map(member).into(),
        cluster_id: "test-0123456789abcdef".to_owned(),
        secret: Bytes::from_static(&[0xEE; 16]),
        initial_state: LeaseState::new(Settings::default()).snapshot().into(),
        leavers: Vec::new(),
    };
    let no_state = pb::Membership {
        cluster_id: to.cluster_id().expect("initialised").to_string(),
        secret: to.identity().secret().expect("initialised").to_vec().into(),
        initial_state: Bytes::from_static(b"no state"),
        ..members.clone()
    };
    vec![
        ("garbage", Payload::Batch(Bytes::from_static(b"no batch"))),
        ("a later format", Payload::Batch(Bytes::from_static(&[1, 99, 0, 0]))),
        ("no state", Payload::Membership(no_state)),
        ("the members of another cluster", Payload::Membership(members)),
        ("no members", Payload::Membership(pb::Membership::default())),
    ]
}

#[tokio::test]
async fn an_invalid_entry_is_refused_and_the_node_keeps_running() {
    let mut cluster = Cluster::start(Options::default()).await;
    let (leader, follower, last) = wait_until_replicated(&cluster).await;
    for (what, payload) in payloads(cluster.node(follower)) {
        let at = pb::LogId { index: last.index + 1, ..last };
        let request = pb::AppendRequest {
            vote: Some(pb::Vote { term: last.term, node_id: leader, committed: true }),
            previous: Some(last),
            entries: vec![pb::Entry { log_id: Some(at), payload: Some(payload) }],
            committed: Some(at),
            ..pb::AppendRequest::default()
        };
        let handler = cluster.node(follower).peer_handler();
        let call = cluster.call(leader, follower);
        let answer = handler.answer(call.clone(), rpc::Append(request.clone())).await;
        assert!(matches!(answer, Err(PeerFault::Malformed { .. })), "{what}: {answer:?}");
        let replies =
            handler.answer(call, rpc::StreamAppend(stream::iter([request]).boxed())).await;
        let replies: Vec<_> = replies.expect("it is the leader").collect().await;
        assert!(replies.is_empty(), "{what}: {replies:?}");
    }
    cluster.kill(follower).await;
    cluster.start_node(follower).await;
    grant(cluster.node(follower), "after", 600_000).await;
    cluster.settle().await;
    cluster.shutdown().await;
}

#[tokio::test]
async fn an_invalid_snapshot_is_refused_and_the_node_keeps_running() {
    let cluster = Cluster::start(Options::default()).await;
    let (leader, follower, last) = wait_until_replicated(&cluster).await;
    // The checksum and the header of this snapshot are valid, but the state after them is not.
    let head = pb::SnapshotHead {
        last_log_id: Some(pb::LogId { index: last.index + 1_000, ..last }),
        membership: Some(pb::Membership::default()),
        membership_log_id: Some(pb::LogId { term: 0, index: 0 }),
    };
    let head = prost::Message::encode_to_vec(&head);
    let length = u32::try_from(head.len()).expect("small").to_le_bytes();
    let document = [&[1, 1][..], &length, &head, b"no state"].concat();
    let document = [&crc32c::crc32c(&document).to_le_bytes()[..], &document].concat();
    let chunk = pb::SnapshotChunk {
        vote: Some(pb::Vote { term: last.term, node_id: leader, committed: true }),
        size: document.len() as u64,
        offset: 0,
        data: document.into(),
    };
    let handler = cluster.node(follower).peer_handler();
    let chunks = stream::iter([Ok(chunk)]).boxed();
    let answer = handler.answer(cluster.call(leader, follower), rpc::InstallSnapshot(chunks)).await;
    assert!(matches!(answer, Err(PeerFault::Malformed { .. })), "{answer:?}");
    assert!(cluster.node(follower).failed().now_or_never().is_none());
    grant(cluster.node(follower), "after", 600_000).await;
    cluster.settle().await;
    cluster.shutdown().await;
}
