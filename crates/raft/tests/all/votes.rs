//! Voting rules: a node rejects candidates with an older log, and votes only once per term.

use crate::support::{Cluster, Options, grant};
use leasehold_raft::pb;
use leasehold_raft::transport::{PeerFault, rpc};

struct Candidate {
    id: u64,
    term: u64,
    last_log_id: Option<pb::LogId>,
}

async fn ask_for_vote(
    cluster: &Cluster,
    voter: u64,
    candidate: &Candidate,
) -> Result<pb::VoteReply, PeerFault> {
    let call = cluster.call(candidate.id, voter);
    let vote = pb::Vote { term: candidate.term, node_id: candidate.id, committed: false };
    // This flag marks a transfer of leadership. The voter then does not check whether its leader is
    // still alive.
    let request = pb::VoteRequest {
        vote: Some(vote),
        last_log_id: candidate.last_log_id,
        leadership_transfer: true,
    };
    cluster.node(voter).peer_handler().answer(call, rpc::Vote(request)).await
}

/// Cuts all paths, so that only the calls of the test reach a node.
fn cut_all_links(cluster: &Cluster) {
    for from in 1..=3 {
        for to in 1..=3 {
            cluster.net.cut(from, to);
        }
    }
}

#[tokio::test]
async fn a_candidate_with_an_older_log_is_not_elected_in_any_term() {
    let cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    grant(cluster.node(leader), "committed", 60_000).await;
    cluster.settle().await;
    cut_all_links(&cluster);
    let [id, voter] = cluster.others(leader)[..] else { panic!("three nodes") };
    let mut term = cluster.node(voter).status().term;
    let reply = ask_for_vote(&cluster, voter, &Candidate { id, term, last_log_id: None }).await;
    let end = reply.expect("it is a member").last_log_id.expect("it holds entries");
    let older = pb::LogId { term: end.term - 1, index: end.index + 100 };
    let shorter = pb::LogId { term: end.term, index: end.index - 1 };
    for _ in 0..3 {
        for last_log_id in [None, Some(older), Some(shorter)] {
            let candidate = Candidate { id, term, last_log_id };
            let reply = ask_for_vote(&cluster, voter, &candidate).await.expect("it is a member");
            assert!(!reply.granted, "term {term}, log {last_log_id:?}: {reply:?}");
        }
        // With a longer log, the candidate gets the vote. In the next round it asks for this same
        // vote again, but with an older log. The voter must refuse, although the vote equals the
        // one that it has stored (openraft#1220).
        term += 1_000;
        let longer = Some(pb::LogId { term: end.term, index: end.index + 100 });
        let fitting = Candidate { id, term, last_log_id: longer };
        let reply = ask_for_vote(&cluster, voter, &fitting).await.expect("it is a member");
        assert!(reply.granted, "{reply:?}");
    }
    cluster.net.heal();
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_granted_vote_survives_a_power_cut() {
    let mut cluster = Cluster::start(Options::default()).await;
    let leader = cluster.leader().await;
    let index = cluster.settle().await;
    cut_all_links(&cluster);
    let [first, voter] = cluster.others(leader)[..] else { panic!("three nodes") };
    let term = cluster.node(voter).status().term;
    let last_log_id = Some(pb::LogId { term, index: index + 100 });
    for round in 1..=5 {
        let term = term + 1_000 * round;
        let given = Candidate { id: first, term, last_log_id };
        let reply = ask_for_vote(&cluster, voter, &given).await.expect("it is a member");
        assert!(reply.granted, "round {round}: {reply:?}");
        cluster.kill(voter).await;
        cut_all_links(&cluster);
        cluster.disks[&voter].crash();
        cluster.start_node(voter).await;
        let other = Candidate { id: leader, term, last_log_id };
        let reply = ask_for_vote(&cluster, voter, &other).await.expect("it is a member");
        assert!(!reply.granted, "round {round}: {reply:?}");
        assert!(reply.vote.is_some_and(|vote| vote.term >= term), "round {round}: {reply:?}");
    }
    cluster.net.heal();
    cluster.shutdown().await;
}

#[tokio::test]
async fn a_restarted_leader_must_win_a_new_election() {
    // A leader must not resume after a restart, because the anchor of its lease clock was lost with
    // the process.
    let mut cluster = Cluster::start(Options { nodes: 1, ..Options::default() }).await;
    let mut terms = Vec::new();
    for _ in 0..3 {
        let leader = cluster.leader().await;
        terms.push(cluster.node(leader).status().term);
        cluster.kill(leader).await;
        cluster.start_node(leader).await;
    }
    assert!(terms.is_sorted_by(|earlier, later| earlier < later), "{terms:?}");
    cluster.shutdown().await;
}
