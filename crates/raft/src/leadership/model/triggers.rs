//! The two causes of an election other than a timeout: a crash, and a better leader.

use leasehold_sequences::check;
use leasehold_sim_runtime::SimInstant;
use leasehold_types::NodeId;
use openraft_rt::Instant;
use proptest::collection::vec;
use proptest::sample::select;

use super::{ELECTION_MIN, TICK, ms};
use crate::config::timing::Timing;
use crate::leadership::crash_detector::CrashDetector;
use crate::leadership::prober::TransferTrigger;
use crate::peer::transport::PeerFault;

/// What happens to a follower's connection to its leader.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Connection {
    Closed,
    Refused,
    Unanswered,
    /// The leader runs, but does not accept this follower.
    Rejected,
}

#[test]
fn only_a_refused_connection_shortly_after_a_closed_one_counts_as_a_crash() {
    use Connection::*;
    let event = (select(vec![0, 1, 50, 149]), select(vec![Closed, Refused, Unanswered, Rejected]));
    let cases = (select(vec![0, 50]), vec(event, 1..12));
    check(300, cases, &["crash", "firewall"], |(latency, events), states| {
        let mut detector = CrashDetector::new(Timing::quick());
        let (mut now, mut closes) = (SimInstant::now(), Vec::new());
        for (after, event) in events {
            now += ms(after);
            // The first call gets no response if its connection closes.
            if event == Closed || event == Unanswered && closes.is_empty() {
                closes.push(now);
            }
            let fault = match event {
                Closed => {
                    detector.record_close(now);
                    continue;
                }
                Refused => PeerFault::NotDelivered { why: String::new() },
                Unanswered => PeerFault::NoAnswer { why: String::new() },
                Rejected => PeerFault::Rejected { why: String::new() },
            };
            let diagnosis = detector.diagnose(now, &fault, ms(latency));
            let recent = closes.iter().rfind(|at| now < **at + ms(ELECTION_MIN + latency));
            assert_eq!(diagnosis.has_crashed, event == Refused && recent.is_some());
            let backoff = match recent {
                Some(at) => (now - *at) / 4 + ms(1)..=(now - *at) + ms(TICK / 5),
                None => Timing::quick().probe..=Timing::quick().probe,
            };
            assert!(backoff.contains(&diagnosis.retry_after), "{diagnosis:?}");
            states.reach_if(diagnosis.has_crashed, "crash");
            states.reach_if(event == Refused && recent.is_none() && !closes.is_empty(), "firewall");
        }
    });
}

#[test]
fn a_leader_transfers_once_per_term_after_three_consecutive_rounds_with_a_better_member() {
    // The better member that a probe round finds, and how much the term has grown.
    let round = (select(vec![None, Some(1), Some(1), Some(3)]), select(vec![0, 0, 0, 1]));
    check(100, vec(round, 1..20), &["second transfer", "same term"], |rounds, states| {
        let (mut trigger, mut term) = (TransferTrigger::default(), 1);
        let (mut found, mut transfers) = (Vec::new(), Vec::new());
        for (better, elections) in rounds {
            term += elections;
            found.push(better.is_some());
            let (persists, is_repeat) = (found.ends_with(&[true; 3]), transfers.contains(&term));
            let successor = trigger.step(better.map(NodeId), term);
            assert_eq!(successor, better.filter(|_| persists && !is_repeat).map(NodeId));
            transfers.extend(successor.map(|_| term));
            states.reach_if(transfers.len() > 1, "second transfer");
            states.reach_if(persists && is_repeat, "same term");
        }
    });
}
