//! A full queue refuses commands immediately, and does not delay renewals.

use crate::support::{Cluster, Options, WAIT_TIMEOUT, acquire, grant, renew};
use leasehold_core::Answer;
use leasehold_limits::NodeLimits;
use leasehold_raft::Limits;
use leasehold_types::{Fault, Source};
use tokio::time::timeout;

fn small_queue() -> Options {
    let limits = Limits::from(&NodeLimits {
        batch_commands_max: 8,
        batches_in_flight_max: 1,
        queue_commands_max: 64,
        ..NodeLimits::default()
    });
    Options { limits, ..Options::default() }
}

#[tokio::test]
async fn a_renewal_succeeds_when_the_queue_is_full_of_acquires() {
    let cluster = Cluster::start(small_queue()).await;
    let leader = cluster.node(cluster.leader().await);
    let token = grant(leader, "kept", 60_000).await;
    let mut flood = Vec::new();
    let full = loop {
        match leader.propose(Source::NODE, acquire(&format!("r/{}", flood.len()), 60_000)) {
            Ok(proposal) => flood.push(proposal),
            Err(fault) => break fault,
        }
    };
    assert_eq!(full, leasehold_limits::table::QUEUE_COMMANDS.with(64).share().exceeded());
    let renewal =
        leader.propose(Source::NODE, renew(token)).expect("renewals have a lane of their own");
    let renewed = timeout(WAIT_TIMEOUT, renewal).await.expect("in time").expect("a majority is up");
    assert!(matches!(&renewed.answer, Answer::Renewed(items) if items[0].is_ok()), "{renewed:?}");
    let last = timeout(WAIT_TIMEOUT, flood.pop().expect("there was a flood")).await;
    let last = last.expect("in time").expect("a majority is up");
    assert!(renewed.revision < last.revision, "the renewal overtook the flood");
    cluster.shutdown().await;
}

#[tokio::test]
async fn thousands_of_forwarded_commands_each_get_their_own_outcome() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let follower = cluster.node(cluster.others(leader)[0]);
    let proposals: Vec<_> = (0..3_000)
        .map(|n| {
            follower
                .propose(Source::NODE, acquire(&format!("r/{n}"), 60_000))
                .expect("the queue has room")
        })
        .collect();
    for (n, proposal) in proposals.into_iter().enumerate() {
        let outcome =
            timeout(WAIT_TIMEOUT, proposal).await.expect("in time").expect("a majority is up");
        let Answer::Claim(claim) = outcome.answer else { panic!("{outcome:?}") };
        assert_eq!(claim.resource.as_str(), format!("r/{n}"));
    }
    cluster.shutdown().await;
}

#[tokio::test]
async fn shutdown_resolves_all_pending_proposals() {
    let mut cluster = Cluster::start(small_queue()).await;
    let leader = cluster.leader().await;
    let node = cluster.node(leader).clone();
    let proposals: Vec<_> = (0..30)
        .map(|n| {
            node.propose(Source::NODE, acquire(&format!("r/{n}"), 60_000))
                .expect("the queue has room")
        })
        .collect();
    cluster.stop(leader).await;
    for proposal in proposals {
        let answer = timeout(WAIT_TIMEOUT, proposal).await.expect("every request is answered");
        let known =
            matches!(answer, Ok(_) | Err(Fault::ShuttingDown | Fault::OutcomeUnknown { .. }));
        assert!(known, "{answer:?}");
    }
    assert_eq!(node.propose(Source::NODE, acquire("late", 1_000)).err(), Some(Fault::ShuttingDown));
    cluster.shutdown().await;
}
