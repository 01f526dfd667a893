//! Tests of faults and races that a real cluster does not produce on demand.

use std::future::ready;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use leasehold_api::Problem;
use leasehold_api::pb::admin::v1 as pb;
use leasehold_api::pb::lease::v1::{Member, NodeRole, StatusResponse};
use leasehold_client::ClientConfig;
use leasehold_client::internal::outcome_unknown;
use leasehold_net::{Channel, Connecting, Connector};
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
        ..Member::default()
    };
    let (cluster_id, members) = ("test-1".to_owned(), [1, 2, 3].map(member).into());
    StatusResponse { cluster_id, node_id, leader_id: 1, members, ..Default::default() }
}

fn node_info(node_id: u64, cluster_id: &str) -> Reply {
    let cluster_id = cluster_id.to_owned();
    ok(pb::NodeInfoResponse { node_id, cluster_id, first_token: 1, ..Default::default() })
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
async fn a_store_backup_fails_if_its_stream_has_no_end_marker() {
    let admin = admin(|_, _, _| None);
    assert_fails(admin.back_up_store("node:1", async |_| Ok(())).await, 1, "early");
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
            (3, "NodeInfo", 1..) => Some(Err(Status::unavailable("down"))),
            (4, "NodeInfo", 1..) => Some(node_info(9, "")),
            _ => None,
        });
        assert_fails(admin.add_members(&addresses(&[id])).await, 69, text);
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
    let no_commit = admin(|_, method, _| (method == "Renew").then(|| fail(Fault::ShuttingDown)));
    assert_fails(no_commit.readdress(&addresses(&[1, 2])).await, 69, "");
}

#[tokio::test(start_paused = true)]
async fn a_node_is_healthy_only_if_it_commits_syncs_and_applies() {
    let admin = admin(|id, method, n| match (id, method) {
        (2, "Status") => Some(ok(status(id))),
        (3, "Status") => Some(ok(StatusResponse {
            sync_us: FSYNC_HANG_US,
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
