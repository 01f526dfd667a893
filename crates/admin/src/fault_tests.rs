//! Tests of faults and races that a real cluster does not produce on demand.

use std::future::ready;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::lease::v1::{Member, NodeRole, StatusResponse};
use leasehold_api::pb::{lease::v1 as lease, store::v1 as store};
use leasehold_api::{Problem, duration_from_ms};
use leasehold_client::internal::{address_of_store, outcome_unknown};
use leasehold_client::{ClientConfig, StoreClient};
use leasehold_net::{CLUSTER_ID_HEADER, Channel, Connecting, Connector};
use leasehold_types::{AccessRefusal, Fault, FencingToken, MembersRefusal, Refusal};
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::{Bytes, http};
use tonic::transport::Endpoint;
use tonic_health::pb::HealthCheckResponse;
use tonic_health::pb::health_check_response::ServingStatus;

use crate::node::FSYNC_HANG_US;
use crate::{Admin, Error, InitOptions};

type Reply = Result<Vec<u8>, Status>;
/// Gets the node's id, the method, and the number of earlier calls of this method on any node.
type Script = fn(u64, &str, usize) -> Option<Reply>;

/// The nodes `node:1`, `node:2` and so on. If the script has no reply, they act as a cluster with
/// the leader 1, the voter 2 and the learner 3.
#[derive(Clone, Debug)]
struct FakeNodes {
    script: Script,
    calls: Arc<Mutex<Vec<String>>>,
}

impl FakeNodes {
    fn reply(&self, id: u64, method: &str) -> Reply {
        let earlier = self.calls.lock().iter().filter(|it| *it == method).count();
        self.calls.lock().push(method.to_owned());
        (self.script)(id, method, earlier).unwrap_or_else(|| match method {
            "Status" => ok(StatusResponse { applied_index: earlier as u64, ..status(id) }),
            "NodeInfo" => node_info(id, "test-1"),
            "ChangeMembers" => committed(&[1, 2, 3]),
            "Readdress" => ok(pb::ReaddressResponse { done: true }),
            "Check" => ok(HealthCheckResponse { status: ServingStatus::Serving.into() }),
            _ => ok(()),
        })
    }
}

impl Connector for FakeNodes {
    fn connect(&self, endpoint: Endpoint) -> Connecting {
        Box::pin(ready(Ok(self.connect_lazily(endpoint))))
    }

    fn connect_lazily(&self, endpoint: Endpoint) -> Channel {
        let (nodes, id) = (self.clone(), endpoint.uri().port_u16().expect("a port").into());
        Channel::new(tower::service_fn(move |request: http::Request<Body>| {
            let method = request.uri().path().rsplit('/').next().expect("a method");
            let is_change = ["ChangeMembers", "TransferLeader", "Readdress"].contains(&method);
            assert!(!is_change || request.headers()[CLUSTER_ID_HEADER] == "test-1");
            ready(Ok(nodes.reply(id, method).map_or_else(Status::into_http, |message| {
                let frame = [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat();
                let trailers = Status::ok("").into_http::<()>().into_parts().0.headers;
                let body = Full::new(Bytes::from(frame)).with_trailers(ready(Some(Ok(trailers))));
                http::Response::new(Body::new(body))
            })))
        }))
    }
}

fn admin(script: Script) -> Admin {
    let connector = Arc::new(FakeNodes { script, calls: Arc::default() });
    Admin::new(ClientConfig { connector, endpoints: addresses(&[1]), ..ClientConfig::default() })
}

fn addresses(ids: &[u64]) -> Vec<String> {
    ids.iter().map(|id| format!("node:{id}")).collect()
}

fn ok(message: impl prost::Message) -> Reply {
    Ok(message.encode_to_vec())
}

fn fail(problem: impl Into<Problem>) -> Reply {
    Err(problem.into().into())
}

fn status(node_id: u64) -> StatusResponse {
    let member = |node_id| Member {
        node_id,
        client_address: format!("node:{node_id}"),
        is_voter: node_id != 3,
        ..Member::default()
    };
    let (cluster_id, members) = ("test-1".to_owned(), [1, 2, 3].map(member).into());
    StatusResponse { cluster_id, node_id, leader_id: 1, members, ..Default::default() }
}

fn node_info(node_id: u64, cluster_id: &str) -> Reply {
    let cluster_id = cluster_id.to_owned();
    let node =
        Some(pb::Node { client_address: format!("node:{}", node_id % 10), ..Default::default() });
    ok(pb::NodeInfoResponse { node, node_id, cluster_id, first_token: 1, ..Default::default() })
}

fn committed(ids: &[u64]) -> Reply {
    let member =
        |&node_id| pb::ListedNode { node_id, is_voter: node_id != 3, ..Default::default() };
    let members = ids.iter().map(member).collect();
    ok(pb::ChangeMembersResponse { done: true, members, ..Default::default() })
}

#[track_caller]
fn assert_fails(result: Result<impl std::fmt::Debug, Error>, code: u8, text: &str) {
    let error = result.expect_err(text);
    assert!(
        error.reason_and_exit_code().1 == code && error.to_string().contains(text),
        "{error:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_store_backup_fails_if_its_stream_ends_before_the_last_key() {
    let only_status = admin(|_, _, _| {
        let status = store::StatusResponse { keys: 1, ..Default::default() };
        Some(ok(store::BackupResponse { entries: vec![], status: Some(status) }))
    });
    for admin in [admin(|_, _, _| None), only_status] {
        assert_fails(admin.back_up_store("node:1", async |_| Ok(())).await, 1, "early");
    }
}

#[tokio::test(start_paused = true)]
async fn a_part_of_a_store_backup_may_exceed_the_default_message_size() {
    let admin = admin(|_, _, _| {
        let status = store::StatusResponse { version: "x".repeat(5 << 20), ..Default::default() };
        Some(ok(store::BackupResponse { entries: vec![], status: Some(status) }))
    });
    admin.back_up_store::<Error>("node:1", async |_| Ok(())).await.expect("a backup");
}

#[tokio::test(start_paused = true)]
async fn a_refused_forced_release_says_whether_an_earlier_attempt_may_have_applied() {
    const TOKEN: FencingToken = FencingToken::new(7).expect("not 0");
    fn attempt(number: usize) -> Reply {
        match number {
            0 => fail(outcome_unknown("lost")),
            1 => fail(Fault::ShuttingDown),
            _ => fail(Refusal::NotHolder { token: TOKEN }),
        }
    }
    let release = async |script| admin(script).force_release("job", TOKEN, "test", false).await;
    let unknown = release(|_, method, n| (method == "ForceRelease").then(|| attempt(n)));
    assert_fails(unknown.await, 1, "may have ended");
    let not_applied = release(|_, method, n| (method == "ForceRelease").then(|| attempt(n + 1)));
    assert_fails(not_applied.await, 76, "7");
}

#[tokio::test(start_paused = true)]
async fn a_request_goes_from_a_removed_node_to_a_member() {
    let admin = admin(|id, method, _| match (id, method) {
        (1, "Status") => Some(ok(StatusResponse { role: NodeRole::Removed.into(), ..status(1) })),
        (1, _) => panic!("the removed node is asked for {method}"),
        _ => None,
    });
    admin.backup().await.expect("a member responds");
    assert_fails(admin.local_backup().await, 69, "does not belong");
}

#[tokio::test(start_paused = true)]
async fn a_transfer_fails_unless_the_target_becomes_the_leader() {
    let admin =
        admin(|_, method, _| (method == "TransferLeader").then(|| fail(Fault::ShuttingDown)));
    assert_fails(admin.transfer_leader(Some("3")).await, 2, "not a voter yet");
    assert_fails(admin.transfer_leader(Some("2")).await, 69, "timed out");
    assert_fails(admin.transfer_leader(None).await, 69, "timed out");
}

#[tokio::test(start_paused = true)]
async fn a_replacement_fails_if_another_voter_was_added_meanwhile() {
    let admin =
        admin(|_, method, n| (method == "ChangeMembers" && n >= 2).then(|| committed(&[1, 4, 5])));
    assert_fails(admin.replace_member("2", Some("node:4")).await, 1, "one too many");
}

#[tokio::test(start_paused = true)]
async fn adding_fails_if_the_new_node_dies_or_loses_its_disk_while_it_catches_up() {
    for (id, text) in [(3, "waiting for node:3"), (4, "belongs to another node")] {
        let admin = admin(|id, method, n| match (id, method, n) {
            (_, "ChangeMembers", 1..) => Some(ok(pb::ChangeMembersResponse::default())),
            (3, "NodeInfo", 2..) => Some(Err(Status::unavailable("down"))),
            (4, "NodeInfo", 2..) => Some(node_info(9, "")),
            _ => None,
        });
        assert_fails(admin.add_members(&addresses(&[2, id])).await, 69, text);
    }
}

#[tokio::test(start_paused = true)]
async fn init_skips_a_node_that_has_voted_and_stops_at_a_denial() {
    let admin = admin(|id, method, _| match (id, method) {
        (1, "Init") => Some(fail(MembersRefusal::HasVoted)),
        (2, "Init") | (3, "NodeInfo") => {
            Some(fail(AccessRefusal::NotAuthenticated { why: method.into() }))
        }
        (_, "NodeInfo") => Some(node_info(id, "")),
        _ => None,
    });
    let options = InitOptions { ignores_clock: true, ..InitOptions::default() };
    assert_eq!(admin.init(&addresses(&[1]), &options).await, Err(MembersRefusal::HasVoted.into()));
    assert_fails(admin.init(&addresses(&[1, 2]), &options).await, 77, "Init");
    assert_fails(admin.init(&addresses(&[1, 3]), &options).await, 77, "NodeInfo");
}

#[tokio::test(start_paused = true)]
async fn readdress_skips_a_dead_node_but_needs_members_and_a_commit() {
    let one_dead = admin(|id, _, _| (id == 3).then(|| Err(Status::unavailable("down"))));
    one_dead.readdress(&addresses(&[1, 2, 3])).await.expect("a majority responds");
    assert_fails(one_dead.readdress(&addresses(&[1, 4])).await, 2, "not a member");
    let pinned = one_dead.with_endpoints(&[], "other");
    assert_fails(pinned.readdress(&addresses(&[1, 2])).await, 1, "other");
    let pending = admin(|_, method, _| (method == "Readdress").then(|| ok(())));
    assert_fails(pending.readdress(&addresses(&[1, 2])).await, 69, "waiting for a leader");
    let no_commit = admin(|_, method, _| (method == "Renew").then(|| fail(Fault::ShuttingDown)));
    assert_fails(no_commit.readdress(&addresses(&[1, 2])).await, 69, "");
}

#[tokio::test(start_paused = true)]
async fn a_node_is_healthy_only_if_it_commits_syncs_and_applies() {
    let admin = admin(|id, method, n| match (id, method) {
        (2, "Status") => Some(ok(status(id))),
        (3, "Status") => Some(ok(StatusResponse {
            sync_duration: Some(duration_from_ms(FSYNC_HANG_US / 1_000)),
            applied_index: n as u64,
            ..status(id)
        })),
        (4 | 5, "Status") => Some(Err(Status::permission_denied(""))),
        (5 | 6, "Renew") => Some(Err(Status::unavailable("no quorum"))),
        (7, "Check") => Some(Err(Status::not_found(""))),
        _ => None,
    });
    for address in addresses(&[1, 4]) {
        admin.health(&address).await.expect("healthy");
    }
    for (id, text) in [(2, "stuck"), (3, "synced"), (5, "quorum"), (6, "quorum"), (7, "neither")] {
        assert_fails(admin.health(&format!("node:{id}")).await, 69, text);
    }
}

#[tokio::test(start_paused = true)]
async fn a_membership_change_checks_every_new_node_and_outlasts_brief_refusals() {
    let script: Script = |id, method, n| match (id, method, n) {
        (_, "ChangeMembers", 1 | 2) => {
            Some(fail(MembersRefusal::MajorityWouldBeLost { voters: 2, needed: 2, answering: 1 }))
        }
        (_, "ChangeMembers", 3) => {
            let [name, address, why] = ["new", "node:4", "starting"].map(Into::into);
            Some(fail(MembersRefusal::CannotJoin { name, address, why }))
        }
        (5, _, _) => Some(node_info(5, "test-2")),
        (6, _, _) => Some(Err(Status::unavailable("down"))),
        _ => None,
    };
    assert!(admin(script).remove_member("2").await.expect("a retry").changed);
    assert_fails(admin(script).add_members(&addresses(&[4, 5])).await, 2, "test-2");
    assert_fails(admin(script).add_members(&addresses(&[4, 6])).await, 69, "node:6");
    // All members have the empty name.
    assert_fails(admin(|_, _, _| None).replace_member("", Some("node:4")).await, 2, "several");
}

#[tokio::test(start_paused = true)]
async fn init_needs_all_nodes_with_one_cluster_name_and_asks_the_lowest_id_first() {
    let admin = admin(|node_id, method, _| match (node_id, method) {
        (4, "Init") => Some(fail(AccessRefusal::NotAuthenticated { why: "lowest".into() })),
        (6, _) => Some(Err(Status::unavailable("down"))),
        (_, "NodeInfo") => {
            let cluster_name = if node_id == 7 { "other" } else { "test" }.into();
            Some(ok(pb::NodeInfoResponse { node_id, cluster_name, ..Default::default() }))
        }
        _ => {
            assert_ne!(method, "Init");
            None
        }
    });
    let options = InitOptions { ignores_clock: true, ..InitOptions::default() };
    for (id, code, text) in [(5, 77, "lowest"), (6, 69, "node:6"), (7, 2, "configured for")] {
        assert_fails(admin.init(&addresses(&[id, 4]), &options).await, code, text);
    }
}

#[tokio::test(start_paused = true)]
async fn init_trusts_only_committed_members_and_does_not_replace_an_electing_cluster() {
    let options = InitOptions { lost_cluster: Some("lost".into()), ..InitOptions::default() };
    let stale = admin(|_, method, _| (method == "ChangeMembers").then(|| committed(&[1, 2])));
    let electing = admin(|id, method, _| match method {
        "Status" => Some(ok(StatusResponse { leader_id: 0, ..status(id) })),
        // A new node has the address of member 3.
        _ => Some(node_info(13, "")),
    });
    for admin in [stale, electing.with_endpoints(&addresses(&[1, 2]), "")] {
        assert_fails(admin.init(&addresses(&[3]), &options).await, 2, "without node:3");
    }
}

#[tokio::test(start_paused = true)]
async fn a_lock_delay_is_ended_unless_a_live_lease_has_the_same_token() {
    let admin = admin(|_, method, n| {
        let (resource, holder, token) = ("job".into(), "ann".to_owned(), 7 + n as u64);
        let delay =
            |token| lease::LeaseInLockDelay { token, holder: holder.clone(), ..Default::default() };
        let (lock_delays, ttl) =
            ([6, 7].map(delay).into(), Some(leasehold_api::duration_from_ms(9)));
        let lease = Some(lease::Lease {
            resource,
            holder,
            token,
            ttl,
            valid_for: ttl,
            ..Default::default()
        });
        let state = Some(lease::ResourceState { lease, lock_delays, ..Default::default() });
        (method == "Get").then(|| ok(lease::GetResponse { state, revision: 1 }))
    });
    // The live lease has the tokens 7, 8 and 9 in turn.
    let release = |token| admin.force_release("job", FencingToken::new(token).unwrap(), "x", true);
    assert_fails(release(7).await, 1, "still hold");
    release(7).await.expect("the live lease is another slot");
    release(9).await.expect("the lock-delays are of other slots");
}

#[tokio::test(start_paused = true)]
async fn store_operations_fail_for_a_floor_ahead_two_databases_or_an_unknown_outcome() {
    let admin = admin(|id, method, n| match (id, method, n) {
        (7.., "Status", _) => {
            let (floor, highest_prefix_floor) = if id == 8 { (8, 0) } else { (0, id) };
            Some(ok(store::StatusResponse {
                floor,
                highest_prefix_floor,
                database_id: id,
                ..Default::default()
            }))
        }
        (_, "Backup", _) => Some(ok(pb::BackupResponse { next_token: 7, ..Default::default() })),
        (_, "Adopt", 0) => Some(fail(outcome_unknown("lost"))),
        _ => None,
    });
    let store = |ids: &[u64]| {
        StoreClient::with_config(admin.with_endpoints(&addresses(ids), "").config).unwrap()
    };
    for (id, code, text) in [(7, 69, "lost"), (8, 2, "--above 7"), (9, 2, "--above 8")] {
        assert_fails(admin.adopt(&store(&[id]), "test-1", false, None).await, code, text);
    }
    let (mixed, wrong) = (store(&[7, 8]), leasehold_types::StoreRefusal::WrongDatabase);
    assert_eq!(admin.prune(&mixed, "job/").await, Err(wrong.clone().into()));
    assert_eq!(address_of_store(&mixed).await, Err(wrong.into()));
}
