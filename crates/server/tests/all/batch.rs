//! Tests of the Batch call, and of the hint about the leader.

use crate::common::*;
use leasehold_api::LEADER_ID_HEADER;
use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::acquire_result::Result as Acquired;
use leasehold_api::pb::lease::v1::cancel_result::Result as Cancelled;

fn cancel(claim: &pb::AcquireRequest) -> pb::CancelRequest {
    pb::CancelRequest { request_id: claim.request_id.clone(), ..Default::default() }
}

/// Try-locks of which each names the one before it as its predecessor.
fn chain(resources: impl IntoIterator<Item = String>) -> Vec<pb::AcquireRequest> {
    let mut predecessor_id = Default::default();
    let link = |resource: String| {
        let claim = acquire_long(&resource);
        let predecessor_id = std::mem::replace(&mut predecessor_id, claim.request_id.clone());
        pb::AcquireRequest { predecessor_id, ..claim }
    };
    resources.into_iter().map(link).collect()
}

/// Returns one word for each item, the cancels first.
async fn send(
    client: &mut Lease,
    cancels: Vec<pb::CancelRequest>,
    acquires: Vec<pb::AcquireRequest>,
) -> Vec<String> {
    let answer = within(client.batch(pb::BatchRequest { cancels, acquires })).await;
    let pb::BatchResponse { cancels, acquires } = answer.unwrap().into_inner();
    let cancels = cancels.into_iter().map(|item| match item.result.unwrap() {
        Cancelled::Cancelled(answer) => if answer.was_live { "ended" } else { "unknown" }.into(),
        Cancelled::Failed(failure) => failure.reason,
    });
    let acquires = acquires.into_iter().map(|item| match item.result.unwrap() {
        Acquired::Acquired(answer) => answer.lease.unwrap().resource,
        Acquired::Waiting(claim) => format!("position {}", claim.position),
        Acquired::Failed(failure) => failure.reason,
    });
    cancels.chain(acquires).collect()
}

#[tokio::test]
async fn each_item_of_a_batch_has_its_own_result_and_cancels_come_first() {
    let cluster = Cluster::start(1).await;
    let (mut client, old) = (cluster.lease(0), acquire_long("r"));
    granted(&mut client, old.clone()).await;
    let cancels = vec![cancel(&old), cancel(&acquire("s")), pb::CancelRequest::default()];
    let waits_in_a_chain =
        pb::AcquireRequest { predecessor_id: fresh_id().into(), ..acquire_waiting("t") };
    let acquires = vec![acquire_long("r"), acquire("r"), acquire_waiting("r"), waits_in_a_chain];
    let results = send(&mut client, cancels, acquires).await;
    assert_eq!(results, ["ended", "unknown", "BAD_FIELD", "r", "HELD", "position 1", "BAD_FIELD"]);
}

#[tokio::test]
async fn a_chain_of_a_thousand_claims_keeps_its_order_and_shares_log_entries() {
    let cluster = Cluster::start(3).await;
    let leader = cluster.wait_for_leader().await;
    let mut client = cluster.lease(leader);
    granted(&mut client, acquire_long("r998")).await;
    let entries = async || cluster.status(leader).await.unwrap().last_log_index;
    let (before, names) = (entries().await, (0..1_000).map(|number| format!("r{number}")));
    let results = send(&mut client, Vec::new(), chain(names.clone())).await;
    assert!(entries().await - before < 500);
    assert_eq!(results[..998], Vec::from_iter(names.take(998)));
    assert_eq!(results[998..], ["HELD", "PREDECESSOR_NOT_HELD"]);
    assert_eq!(get(&mut client, "r999").await.lease, None);
}

#[tokio::test]
async fn a_claim_that_a_batch_has_queued_is_marked_unless_its_client_polls() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    let held = granted(&mut client, acquire_long("r")).await;
    let [dead, live] = ["dead", "live"]
        .map(|holder| pb::AcquireRequest { holder: holder.into(), ..acquire_waiting("r") });
    send(&mut client, Vec::new(), vec![dead, live.clone()]).await;
    let mut poller = cluster.lease(0);
    let poll = tokio::spawn(async move { granted(&mut poller, live).await });
    wait_for_disconnected(&client, "r", &["dead"]).await;
    release(&mut client, &held).await;
    assert_eq!(within(poll).await.unwrap().holder, "live");
}

#[tokio::test]
async fn an_empty_or_oversized_batch_is_refused_as_a_whole() {
    let cluster = Cluster::start(1).await;
    let mut client = cluster.lease(0);
    for (cancels, acquires) in [(0, 0), (1, 1_000), (100_000, 1)] {
        let cancels = vec![pb::CancelRequest::default(); cancels];
        let batch = pb::BatchRequest { cancels, acquires: vec![acquire("r"); acquires] };
        assert_eq!(reason(&within(client.batch(batch)).await.unwrap_err()), "BAD_FIELD");
    }
    assert_eq!(get(&mut client, "r").await.lease, None);
}

#[tokio::test]
async fn only_a_follower_names_the_leader_in_its_responses_and_errors() {
    let cluster = Cluster::start(3).await;
    eventually("calls during one term", async || {
        let (leader, follower) = (cluster.wait_for_leader().await, cluster.follower().await);
        let status = cluster.status(leader).await?;
        let mut hints = Vec::new();
        for node in [leader, follower] {
            let (mut client, claim) = (cluster.lease(node), acquire("r"));
            let batch = pb::BatchRequest { cancels: vec![cancel(&claim)], acquires: Vec::new() };
            let response = client.batch(batch).await.ok()?;
            let error = client.acquire(claim).await.err()?;
            for metadata in [response.metadata(), error.metadata()] {
                hints.push(metadata.get(LEADER_ID_HEADER).map(|id| id.to_str().unwrap().parse()));
            }
        }
        let id = Some(Ok(status.node_id));
        (cluster.status(leader).await?.term == status.term)
            .then(|| assert_eq!(hints, [None, None, id.clone(), id]))
    })
    .await;
}
