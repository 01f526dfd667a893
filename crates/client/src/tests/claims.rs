//! Tests of [`Claims`] with scripted messages. There is no network, and the test sets the clock.

use std::sync::Arc;
use std::time::Duration;

use crate::internal::Validity;
use crate::lease::claim::{ClaimEvent, GAP_MIN, Settings};
use crate::lease::claims::{ClaimKey, Claims};
use crate::lease::message::{Command, PushedGrant, Reply};
use crate::{Error, LostReason};
use leasehold_api::Problem;
use leasehold_clock::Reading;
use leasehold_types::{
    Acquire, Caller, ClaimAnswer, EndReason, Fault, FencingToken, GrantProof, HeldBy, Holder,
    LeaseTtl, Refusal, RequestId, ResourceName, Standing, WaitLimit,
};

use super::support::plain::{Counting, at};

const TTL: u64 = 9_000;
const KEY: ClaimKey = ClaimKey(1);

/// The claims of one client, with a clock that the test sets.
struct Desk {
    claims: Claims,
    now: Reading,
}

impl Desk {
    fn new() -> Self {
        let settings = Settings {
            request_timeout: Duration::from_secs(10),
            request_memory: Duration::from_secs(60),
        };
        let mut claims = Claims::new(settings, Arc::new(Counting::default()), at(0));
        claims.stream_opened(Duration::from_secs(60), at(0));
        Self { claims, now: at(0) }
    }

    fn asking(wait_ms: u64) -> Self {
        let mut desk = Self::new();
        desk.ask(KEY, wait_ms);
        desk
    }

    fn ask(&mut self, key: ClaimKey, wait_ms: u64) {
        let request = RequestId::from_bytes([u8::try_from(key.0).unwrap(); 16]);
        let ask = Acquire {
            resource: ResourceName::new("r").unwrap(),
            holder: Holder::new("h").unwrap(),
            request,
            ttl: LeaseTtl::from_ms(TTL).unwrap(),
            wait: WaitLimit::from_ms(wait_ms).unwrap(),
            caller: Caller::NODE,
            terms: Default::default(),
            principal: Default::default(),
            connection: Default::default(),
        };
        self.claims.acquire(key, ask, Duration::ZERO, self.now);
    }

    /// Sets the clock and returns the messages to send.
    fn at(&mut self, ms: u64) -> Vec<(u64, Command)> {
        self.now = at(ms);
        self.claims.tick(self.now);
        self.claims.take_messages(self.now, 100)
    }

    /// Sets the clock and returns the only message to send.
    fn one_at(&mut self, ms: u64) -> (u64, Command) {
        let messages = self.at(ms);
        assert_eq!(messages.len(), 1, "{messages:?}");
        messages.into_iter().next().unwrap()
    }

    /// Advances the clock by one millisecond at a time until there is a message to send. Returns
    /// the time and the message.
    fn next_message(&mut self) -> (u64, (u64, Command)) {
        let start = u64::try_from(self.now.monotonic.as_millis()).unwrap();
        for ms in start..start + 100_000 {
            if let Some(message) = self.at(ms).into_iter().next() {
                return (ms, message);
            }
        }
        panic!("nothing was ever sent");
    }

    fn answer(&mut self, attempt: u64, answer: Reply) -> Vec<ClaimEvent> {
        self.claims.answered(attempt, answer, self.now);
        self.changes()
    }

    fn changes(&mut self) -> Vec<ClaimEvent> {
        self.claims.take_events().into_iter().map(|(_, change)| change).collect()
    }

    /// A client that holds a lease with token 5, granted at time 0.
    fn holding() -> Self {
        let mut desk = Self::asking(0);
        let (attempt, command) = desk.one_at(0);
        let changes = desk.answer(attempt, acquired(&command, held(5), TTL));
        assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
        desk
    }
}

fn token(token: u64) -> FencingToken {
    FencingToken::new(token).unwrap()
}

fn held(of: u64) -> Standing {
    Standing::Held { token: token(of) }
}

const WAITING: Standing = Standing::Waiting { place: 1 };

fn id_of(command: &Command) -> RequestId {
    match command {
        Command::Acquire(ask) => ask.request,
        Command::Renew(requests) => requests[0],
        Command::Cancel { request, .. } => *request,
        Command::Release { .. } => panic!("a release has no id"),
    }
}

fn claim(command: &Command, standing: Standing, valid_for_ms: u64) -> ClaimAnswer {
    ClaimAnswer {
        resource: ResourceName::new("r").unwrap(),
        holder: Holder::new("h").unwrap(),
        request: id_of(command),
        ttl: LeaseTtl::from_ms(TTL).unwrap(),
        standing,
        valid_for_ms,
        proof: None,
        kind: Default::default(),
        slot: None,
        is_foreign: false,
    }
}

fn acquired(command: &Command, standing: Standing, valid_for_ms: u64) -> Reply {
    Reply::Acquired(claim(command, standing, valid_for_ms))
}

fn renewed(command: &Command, standing: Standing, valid_for_ms: u64) -> Reply {
    Reply::Renewed(vec![Ok(claim(command, standing, valid_for_ms))])
}

fn not_renewed(refusal: Refusal) -> Reply {
    Reply::Renewed(vec![Err(Problem::from(refusal))])
}

fn failed(problem: impl Into<Problem>) -> Reply {
    Reply::Failed { problem: problem.into(), retry_after: None }
}

fn refused_held() -> Refusal {
    let by = HeldBy {
        holder: Holder::new("other").unwrap(),
        token: token(3),
        held_for_ms: 1,
        ends_in_ms: 1,
        queue_length: 0,
    };
    Refusal::Held { resource: ResourceName::new("r").unwrap(), by: Some(by) }
}

fn no_leader() -> Fault {
    Fault::NoLeader { leader_address: None }
}

fn unknown() -> Fault {
    Fault::OutcomeUnknown { why: "lost".into() }
}

#[test]
fn story_1_a_lost_answer_is_asked_for_again_under_the_same_id_and_counts_from_its_own_attempt() {
    let mut desk = Desk::asking(0);
    let (_, first) = desk.one_at(0);
    let (second_at, (second, again)) = desk.next_message();
    assert_eq!(id_of(&first), id_of(&again));
    assert_eq!(second_at, 1_000, "the first timeout");
    let changes = desk.answer(second, acquired(&again, held(5), TTL - 1_000));
    let [ClaimEvent::Granted { validity, .. }] = changes[..] else { panic!("{changes:?}") };
    assert!(validity.bound().has_come(&at(TTL)), "from the first attempt, not the second");
    assert!(!validity.bound().has_come(&at(TTL - 100)));
}

#[test]
fn a_late_answer_to_the_first_attempt_still_proves_what_it_proves() {
    let mut desk = Desk::asking(0);
    let (first, command) = desk.one_at(0);
    desk.at(1_000);
    desk.now = at(1_200);
    let changes = desk.answer(first, acquired(&command, held(5), TTL));
    let [ClaimEvent::Granted { validity, .. }] = changes[..] else { panic!("{changes:?}") };
    assert!(validity.bound().has_come(&at(TTL)));
    assert!(!validity.bound().has_come(&at(TTL - 100)));
}

#[test]
fn a_claim_that_may_wait_also_waits_until_a_new_cluster_grants() {
    let closed = Refusal::GracePeriod { remaining_ms: 4_000 };
    let mut desk = Desk::asking(5_000);
    let mut ids = Vec::new();
    let mut last = 0;
    loop {
        let (when, (attempt, command)) = desk.next_message();
        if when > 4_000 {
            let changes = desk.answer(attempt, acquired(&command, held(5), TTL));
            assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
            break;
        }
        assert!(when == 0 || when > last, "it pauses");
        (ids, last) = ([ids, vec![id_of(&command)]].concat(), when);
        assert_eq!(desk.answer(attempt, failed(closed.clone())), []);
    }
    assert!(ids.len() > 2 && ids.iter().all(|id| *id == ids[0]), "one request: {ids:?}");

    let mut desk = Desk::asking(0);
    let (attempt, _) = desk.one_at(0);
    let refused = desk.answer(attempt, failed(closed.clone()));
    assert_eq!(refused[0], ClaimEvent::Failed(Error::Refused(closed)));
}

#[test]
fn an_answer_that_matches_no_attempt_proves_nothing() {
    let mut desk = Desk::asking(0);
    let (attempt, command) = desk.one_at(0);
    assert_eq!(desk.answer(attempt + 7, acquired(&command, held(5), TTL)), []);
    assert_eq!(desk.answer(0, acquired(&command, held(5), TTL)), []);
}

#[test]
fn a_duplicate_answer_proves_nothing_more() {
    let mut desk = Desk::holding();
    let (attempt, command) = desk.next_message().1;
    let answer = renewed(&command, held(5), TTL);
    assert!(matches!(desk.answer(attempt, answer.clone())[..], [ClaimEvent::Proven(_)]));
    assert_eq!(desk.answer(attempt, answer), []);
}

#[test]
fn an_answer_about_another_claim_proves_nothing() {
    let mut desk = Desk::asking(0);
    let (attempt, _) = desk.one_at(0);
    let other = Command::Cancel { request: RequestId::from_bytes([9; 16]), work_stopped: true };
    assert_eq!(desk.answer(attempt, acquired(&other, held(5), TTL)), []);
}

#[test]
fn a_lease_is_renewed_by_its_id_after_a_third_of_its_ttl() {
    let mut desk = Desk::holding();
    let (sent_at, (_, command)) = desk.next_message();
    assert_eq!(command, Command::Renew(vec![RequestId::from_bytes([1; 16])]));
    assert!((TTL * 9 / 30..=TTL / 3).contains(&sent_at), "{sent_at}");
}

#[test]
fn nothing_is_renewed_before_its_acquire_was_answered() {
    let mut desk = Desk::asking(60_000);
    for ms in (0..9_000).step_by(10) {
        let messages = desk.at(ms);
        assert!(messages.iter().all(|(_, command)| matches!(command, Command::Acquire(_))));
    }
}

#[test]
fn renewals_that_are_due_nearly_together_go_in_one_message() {
    let mut desk = Desk::new();
    for key in 1..=20 {
        desk.ask(ClaimKey(key), 0);
        let (attempt, command) = desk.one_at(key * 20);
        desk.answer(attempt, acquired(&command, held(key), TTL));
    }
    let (_, (_, command)) = desk.next_message();
    let Command::Renew(requests) = command else { panic!("{command:?}") };
    assert_eq!(requests.len(), 20);
}

#[test]
fn a_pushed_grant_is_held_at_once_only_if_the_waiting_claim_has_proven_enough_time() {
    let proof = GrantProof::if_given(&[7; 20]).unwrap();
    // When the push comes, the ttl of the lease, whether it is held, and whether it is renewed now.
    for (ms, ttl, is_held, is_renewed) in [
        (1_000, TTL, true, false),
        (1_000, TTL + 1_000, true, true),
        (1_000, 2 * TTL, false, true),
        (TTL / 3, TTL, false, true),
    ] {
        let mut desk = Desk::asking(60_000);
        let (attempt, command) = desk.one_at(0);
        desk.answer(attempt, acquired(&command, WAITING, TTL));
        let ttl = LeaseTtl::from_ms(ttl).unwrap();
        let grant = PushedGrant { token: token(6), slot: Some(2), ttl, proof };
        desk.claims.pushed(id_of(&command), Some(grant), at(ms));
        let validity =
            Validity::proven(at(0), Duration::from_millis(TTL), Duration::from_millis(TTL));
        let (request, validity) = (id_of(&command), validity.with_proof(proof));
        let granted =
            ClaimEvent::Granted { token: token(6), slot: Some(2), request, ttl, validity };
        assert_eq!(desk.changes(), Vec::from_iter(is_held.then_some(granted)), "{ms} {ttl:?}");
        assert_eq!(desk.at(ms).len(), usize::from(is_renewed), "{ms} {ttl:?}");
    }
}

#[test]
fn a_push_without_the_whole_grant_causes_a_renewal() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    assert_eq!(desk.answer(attempt, acquired(&command, WAITING, TTL)), []);
    desk.now = at(1_000);
    desk.claims.pushed(id_of(&command), None, desk.now);
    assert_eq!(desk.changes(), [], "a push is a hint");
    let (attempt, command) = desk.one_at(1_000);
    let changes = desk.answer(attempt, renewed(&command, held(6), TTL));
    let [ClaimEvent::Granted { token, .. }] = changes[..] else { panic!("{changes:?}") };
    assert_eq!(token.get(), 6);
}

#[test]
fn story_6_a_grant_whose_push_was_lost_is_found_by_the_next_renewal() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    let (sent_at, (attempt, command)) = desk.next_message();
    assert!(sent_at <= TTL / 3);
    let changes = desk.answer(attempt, renewed(&command, held(6), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]));
}

#[test]
fn a_push_that_overtakes_the_answer_to_a_renewal_causes_another_one() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    let (sent_at, (attempt, command)) = desk.next_message();
    desk.claims.pushed(id_of(&command), None, desk.now);
    desk.answer(attempt, renewed(&command, WAITING, TTL));
    let (again_at, _) = desk.next_message();
    assert!(again_at - sent_at <= TTL / 30);
}

#[test]
fn a_grant_that_is_too_old_when_it_is_heard_of_is_renewed_first() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.claims.stream_lost(desk.now);
    let (again, _) = desk.one_at(10);
    assert_eq!(desk.answer(attempt, acquired(&command, held(6), TTL)), [], "another stream's");
    desk.now = at(TTL);
    let late = acquired(&command, held(6), TTL * 2 / 3);
    assert_eq!(desk.answer(again, late), [], "over before it came");
    let (attempt, command) = desk.next_message().1;
    assert!(matches!(command, Command::Renew(_)));
    let changes = desk.answer(attempt, renewed(&command, held(6), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]));
}

#[test]
fn a_grant_with_less_than_half_of_its_ttl_left_on_arrival_is_renewed_once() {
    let mut desk = Desk::asking(60_000);
    let (first, command) = desk.one_at(0);
    let (second, _) = desk.one_at(1_000);
    desk.now = at(6_000);
    assert_eq!(desk.answer(first, acquired(&command, held(5), TTL)), []);
    assert_eq!(desk.answer(second, acquired(&command, held(5), TTL)), []);
    let (sent, (attempt, renewal)) = desk.next_message();
    // On a link that is always so slow, more renewals would not help.
    desk.now = at(sent + 5_000);
    let changes = desk.answer(attempt, renewed(&renewal, held(5), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
}

#[test]
fn silence_makes_a_lease_uncertain_and_at_the_bound_lost_and_then_it_is_released() {
    let mut desk = Desk::holding();
    let (sent_at, _) = desk.next_message();
    let mut seen = Vec::new();
    for ms in sent_at..TTL {
        let messages = desk.at(ms);
        for change in desk.changes() {
            seen.push((ms, change));
        }
        if let Some((_, ClaimEvent::Lost(_))) = seen.last() {
            let release = Command::Release {
                resource: ResourceName::new("r").unwrap(),
                token: token(5),
                work_stopped: false,
            };
            assert_eq!(messages[0].1, release);
            break;
        }
    }
    let [(doubted_at, ClaimEvent::Proven(validity)), (lost_at, ClaimEvent::Lost(reason))] =
        &seen[..]
    else {
        panic!("{seen:?}")
    };
    assert!(validity.is_doubted());
    assert!(*doubted_at <= sent_at + 1_000, "after the attempt's timeout: {doubted_at}");
    assert_eq!(*reason, LostReason::BoundPassed);
    assert!(validity.bound().has_come(&at(*lost_at)), "not before the bound");
    assert!(!validity.bound().has_come(&at(*lost_at - 1)), "and not after");
}

#[test]
fn lost_is_said_before_the_release_is_sent() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, at(100));
    assert_eq!(desk.changes(), [ClaimEvent::Lost(LostReason::Released)]);
    assert!(matches!(desk.one_at(100).1, Command::Release { .. }));
}

#[test]
fn an_answer_that_comes_after_the_bound_does_not_revive_a_lease() {
    let mut desk = Desk::holding();
    let (attempt, command) = desk.next_message().1;
    // The process was paused until after the bound. Meanwhile the answer waited in its socket.
    desk.now = at(TTL + 1_000);
    let changes = desk.answer(attempt, renewed(&command, held(5), TTL));
    assert_eq!(changes, [ClaimEvent::Lost(LostReason::BoundPassed)]);
    assert!(matches!(desk.one_at(TTL + 1_000).1, Command::Release { .. }));
}

#[test]
fn the_clusters_word_that_a_lease_has_ended_is_final() {
    for (refusal, reason) in [
        (Refusal::Ended { why: EndReason::Released }, LostReason::Ended(EndReason::Released)),
        (Refusal::Ended { why: EndReason::Expired }, LostReason::Ended(EndReason::Expired)),
        (Refusal::NotHolder { token: token(5) }, LostReason::NotHolder),
    ] {
        let mut desk = Desk::holding();
        let (attempt, _) = desk.next_message().1;
        let changes = desk.answer(attempt, not_renewed(refusal));
        assert_eq!(changes, [ClaimEvent::Lost(reason), ClaimEvent::Over(Ok(false))]);
        assert!(desk.claims.is_empty());
    }
}

#[test]
fn an_older_answer_that_says_waiting_does_not_undo_a_grant() {
    let mut desk = Desk::asking(60_000);
    let (first, command) = desk.one_at(0);
    let (second, _) = desk.one_at(1_000);
    desk.answer(second, acquired(&command, held(5), TTL));
    assert_eq!(desk.answer(first, acquired(&command, WAITING, TTL)), []);
    desk.claims.give_up(KEY, desk.now);
    assert!(matches!(desk.one_at(1_001).1, Command::Release { .. }), "it is still a lease");
}

#[test]
fn a_taken_resource_is_a_definite_no_at_once_when_only_one_attempt_was_made() {
    let mut desk = Desk::asking(0);
    let (attempt, _) = desk.one_at(0);
    let changes = desk.answer(attempt, failed(refused_held()));
    let no = Error::Refused(refused_held());
    assert_eq!(changes, [ClaimEvent::Failed(no), ClaimEvent::Over(Ok(false))]);
}

#[test]
fn story_5_a_no_is_said_only_after_a_cancel_when_another_attempt_may_still_wake_up() {
    let mut desk = Desk::asking(0);
    let (_, first) = desk.one_at(0);
    let (second, _) = desk.one_at(1_000);
    assert_eq!(desk.answer(second, failed(refused_held())), [], "the first may be granted yet");
    let (cancel, command) = desk.one_at(1_010);
    assert_eq!(command, Command::Cancel { request: id_of(&first), work_stopped: true });
    let changes = desk.answer(cancel, Reply::Cancelled { was_live: false });
    let no = Error::Refused(refused_held());
    assert_eq!(changes, [ClaimEvent::Failed(no), ClaimEvent::Over(Ok(false))]);
}

#[test]
fn an_attempt_that_was_surely_not_applied_needs_no_cancel() {
    let mut desk = Desk::asking(0);
    let (first, _) = desk.one_at(0);
    assert_eq!(desk.answer(first, failed(no_leader())), []);
    let (_, (second, _)) = desk.next_message();
    let changes = desk.answer(second, failed(refused_held()));
    assert_eq!(changes.len(), 2, "definite at once: {changes:?}");
}

#[test]
fn an_attempt_of_unknown_outcome_needs_a_cancel() {
    let mut desk = Desk::asking(0);
    let (first, _) = desk.one_at(0);
    assert_eq!(desk.answer(first, failed(unknown())), []);
    let (_, (second, _)) = desk.next_message();
    assert_eq!(desk.answer(second, failed(refused_held())), []);
    assert!(matches!(desk.next_message().1.1, Command::Cancel { .. }));
}

#[test]
fn a_refusal_from_before_the_grant_does_not_undo_it() {
    let mut desk = Desk::asking(0);
    let (first, command) = desk.one_at(0);
    let (second, _) = desk.one_at(1_000);
    desk.answer(second, acquired(&command, held(5), TTL));
    assert_eq!(desk.answer(first, failed(refused_held())), []);
    assert_eq!(desk.claims.wake_in(true).map(|wake| wake < Duration::from_secs(9)), Some(true));
}

#[test]
fn an_id_is_repeated_for_half_of_the_clusters_memory_and_then_cancelled_for_a_new_one() {
    let mut desk = Desk::asking(120_000);
    let (_, first) = desk.one_at(0);
    let mut cancelled_at = None;
    for ms in (0..60_000).step_by(10) {
        for (attempt, command) in desk.at(ms) {
            match command {
                Command::Acquire(ask) if cancelled_at.is_none() => {
                    assert_eq!(ask.request, id_of(&first));
                    assert!(ms <= 30_000);
                }
                Command::Cancel { request, .. } => {
                    assert_eq!(request, id_of(&first));
                    cancelled_at = Some(ms);
                    desk.answer(attempt, Reply::Cancelled { was_live: true });
                }
                Command::Acquire(ask) => {
                    assert_ne!(ask.request, id_of(&first));
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("cancelled at {cancelled_at:?}, never asked anew");
}

#[test]
fn a_wait_is_repeated_with_what_is_left_of_it() {
    let mut desk = Desk::asking(5_000);
    let wait = |command: &Command| match command {
        Command::Acquire(ask) => ask.wait.as_ms(),
        other => panic!("{other:?}"),
    };
    assert_eq!(wait(&desk.one_at(0).1), 5_000);
    assert_eq!(wait(&desk.one_at(1_000).1), 4_000);
    let mut last = 5_000;
    for ms in 1_000..14_000 {
        for (_, command) in desk.at(ms) {
            last = wait(&command);
        }
    }
    assert_eq!(last, 1, "never 0, which would mean not to wait");
}

#[test]
fn a_claim_that_expired_in_the_queue_asks_again_under_a_new_id() {
    let mut desk = Desk::asking(60_000);
    let (attempt, first) = desk.one_at(0);
    desk.answer(attempt, acquired(&first, WAITING, TTL));
    let (_, (attempt, _)) = desk.next_message();
    let ended = not_renewed(Refusal::Ended { why: EndReason::Expired });
    assert_eq!(desk.answer(attempt, ended), []);
    let (_, (_, again)) = desk.next_message();
    assert!(matches!(again, Command::Acquire(_)));
    assert_ne!(id_of(&again), id_of(&first));
}

#[test]
fn a_wait_that_is_over_is_a_definite_no() {
    let mut desk = Desk::asking(2_000);
    let (attempt, command) = desk.one_at(0);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    let (asked_at, (attempt, _)) = desk.next_message();
    assert!((2_000..=2_100).contains(&asked_at), "it asks when its wait should be over");
    let over = not_renewed(Refusal::Ended { why: EndReason::WaitOver });
    let no = Error::Refused(Refusal::WaitOver);
    assert_eq!(desk.answer(attempt, over), [ClaimEvent::Failed(no), ClaimEvent::Over(Ok(false))]);
}

#[test]
fn no_answer_at_all_is_a_fault_and_never_a_no() {
    let mut desk = Desk::asking(0);
    desk.at(0);
    let mut failed_at = None;
    for ms in (0..40_000).step_by(10) {
        desk.at(ms);
        for change in desk.changes() {
            match change {
                ClaimEvent::Failed(Error::Fault(fault)) => {
                    assert!(!fault.surely_not_applied());
                    failed_at = Some(ms);
                }
                ClaimEvent::Over(outcome) => {
                    assert!(outcome.is_err());
                    assert_eq!(
                        failed_at,
                        Some(10_000),
                        "told at once, cancelled in the background"
                    );
                    assert!(desk.claims.is_empty());
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("failed at {failed_at:?}, never over");
}

#[test]
fn a_wish_that_was_never_sent_ends_without_a_message() {
    let mut desk = Desk::asking(0);
    desk.claims.give_up(KEY, desk.now);
    assert_eq!(desk.changes(), [ClaimEvent::Over(Ok(false))]);
    assert_eq!(desk.at(0), []);
}

#[test]
fn a_dropped_wish_is_cancelled_until_there_is_a_definite_answer() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    desk.claims.give_up(KEY, at(20));
    let (cancel, _) = desk.one_at(20);
    assert_eq!(desk.answer(cancel, failed(unknown())), []);
    let (_, (cancel, command)) = desk.next_message();
    assert!(matches!(command, Command::Cancel { .. }));
    let changes = desk.answer(cancel, Reply::Cancelled { was_live: true });
    assert_eq!(changes, [ClaimEvent::Over(Ok(true))]);
}

#[test]
fn a_release_is_repeated_until_definite_or_until_the_lease_has_surely_ended() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, at(0));
    desk.changes();
    let mut sent = 0;
    for ms in 0..60_000 {
        sent += desk.at(ms).len();
        if let Some(change) = desk.changes().pop() {
            assert!(matches!(change, ClaimEvent::Over(Err(_))), "{change:?}");
            assert_eq!(ms, TTL + 10_000);
            assert!(sent > 3, "{sent}");
            return;
        }
    }
    panic!("never given up");
}

#[test]
fn a_release_that_is_answered_with_a_fault_is_repeated() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, at(0));
    let (release, _) = desk.one_at(0);
    desk.changes();
    assert_eq!(desk.answer(release, failed(unknown())), []);
    let (_, (release, command)) = desk.next_message();
    assert!(matches!(command, Command::Release { .. }), "{command:?}");
    let changes = desk.answer(release, Reply::Released { was_held: true });
    assert_eq!(changes, [ClaimEvent::Over(Ok(true))]);
}

#[test]
fn a_lease_is_released_by_its_request_id_if_the_client_has_a_new_name() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, at(0));
    let (release, _) = desk.one_at(0);
    desk.changes();
    assert_eq!(desk.answer(release, failed(Refusal::NotOwner { token: token(5) })), []);
    let (_, (cancel, command)) = desk.next_message();
    assert!(matches!(command, Command::Cancel { .. }), "{command:?}");
    let changes = desk.answer(cancel, Reply::Cancelled { was_live: true });
    assert_eq!(changes, [ClaimEvent::Over(Ok(true))]);
}

#[test]
fn a_release_that_finds_no_lease_is_a_loss_unless_another_attempt_may_have_ended_it() {
    for (fault, cause, may_be_ours) in [
        (Fault::ShuttingDown, None, false),
        (unknown(), Some(EndReason::Released), true),
        (unknown(), Some(EndReason::Forced), false),
    ] {
        let mut desk = Desk::holding();
        let (renewal, _) = desk.one_at(TTL / 3);
        desk.claims.finish(KEY, desk.now);
        let (first, _) = desk.one_at(TTL / 3);
        desk.changes();
        let ended = not_renewed(Refusal::Ended { why: EndReason::Released });
        assert_eq!(
            (desk.answer(renewal, ended), desk.answer(first, failed(fault))),
            (vec![], vec![])
        );
        let (_, (retry, _)) = desk.next_message();
        let mut changes = desk.answer(retry, Reply::Released { was_held: false });
        if let Some(why) = cause {
            let (_, (question, _)) = desk.next_message();
            changes = desk.answer(question, not_renewed(Refusal::Ended { why }));
        }
        assert_eq!(changes, [ClaimEvent::Over(Ok(may_be_ours))]);
    }
}

#[test]
fn a_release_that_finds_nothing_to_release_is_done() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, at(20));
    desk.changes();
    let (attempt, _) = desk.one_at(20);
    let changes = desk.answer(attempt, failed(Refusal::TokenNotFound { token: token(5) }));
    assert_eq!(changes, [ClaimEvent::Over(Ok(false))]);
}

#[test]
fn a_lease_that_is_left_is_neither_renewed_nor_released() {
    let mut desk = Desk::holding();
    desk.claims.leave(KEY, at(20));
    assert_eq!(desk.changes(), [ClaimEvent::Over(Ok(false))]);
    assert_eq!(desk.at(TTL), []);
}

#[test]
fn what_was_asked_on_a_lost_stream_is_asked_again_on_the_next_at_once() {
    let mut desk = Desk::holding();
    let (sent_at, (lost, command)) = desk.next_message();
    desk.claims.stream_lost(desk.now);
    let changes = desk.changes();
    assert!(matches!(changes[..], [ClaimEvent::Proven(validity)] if validity.is_doubted()));
    desk.claims.stream_opened(Duration::from_secs(60), desk.now);
    let (again, repeated) = desk.one_at(sent_at + 10);
    assert_eq!(repeated, command);
    assert!(again > lost, "a new attempt");
    assert_eq!(desk.answer(lost, renewed(&command, held(5), TTL)), [], "the old one is void");
}

#[test]
fn a_new_stream_hears_of_every_claim_at_once_so_that_it_can_push() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    assert_eq!(desk.at(1_000), [], "nothing is due");
    desk.claims.stream_lost(desk.now);
    desk.claims.stream_opened(Duration::from_secs(60), desk.now);
    assert!(matches!(desk.one_at(1_000).1, Command::Renew(_)));
}

#[test]
fn a_stream_left_for_a_better_one_casts_no_doubt() {
    let mut desk = Desk::holding();
    desk.next_message();
    desk.claims.stream_left(desk.now);
    assert_eq!(desk.changes(), []);
}

#[test]
fn only_a_definite_answer_makes_the_timeout_small_again() {
    let mut desk = Desk::holding();
    desk.claims.give_up(KEY, desk.now);
    let gap = |desk: &mut Desk| {
        let (sent_at, _) = desk.next_message();
        let (again_at, (again, _)) = desk.next_message();
        desk.answer(again, failed(no_leader()));
        desk.claims.stream_left(desk.now);
        desk.claims.stream_opened(Duration::from_secs(60), desk.now);
        again_at - sent_at
    };
    assert_eq!([gap(&mut desk), gap(&mut desk), gap(&mut desk)], [200, 400, 800]);
}

#[test]
fn a_claim_that_was_accepted_on_an_old_stream_is_still_presented_to_the_new_one() {
    let mut desk = Desk::asking(60_000);
    let (attempt, command) = desk.one_at(0);
    desk.claims.stream_left(desk.now);
    desk.claims.stream_opened(Duration::from_secs(60), desk.now);
    desk.answer(attempt, acquired(&command, WAITING, TTL));
    assert!(matches!(desk.one_at(10).1, Command::Renew(_)));
}

#[test]
fn a_late_fault_casts_no_doubt_on_a_later_renewal() {
    let mut desk = Desk::holding();
    let (first, command) = desk.next_message().1;
    let (second, _) = desk.next_message().1;
    desk.answer(second, renewed(&command, held(5), TTL));
    assert_eq!(desk.answer(first, failed(unknown())), []);
}

#[test]
fn a_silent_stream_is_suspect_after_one_timeout_and_a_talking_one_after_two() {
    let mut desk = Desk::asking(60_000);
    desk.at(0);
    assert!(!desk.claims.is_stream_suspect());
    desk.at(1_000);
    assert!(desk.claims.is_stream_suspect(), "nothing was heard since the attempt was sent");

    let mut desk = Desk::asking(60_000);
    desk.at(0);
    desk.claims.heard(at(500));
    desk.at(1_000);
    assert!(!desk.claims.is_stream_suspect());
    desk.claims.heard(at(1_500));
    desk.at(3_000);
    assert!(desk.claims.is_stream_suspect());
}

#[test]
fn a_renewal_waits_for_its_answer_no_longer_than_a_third_of_the_proof_that_is_left() {
    let mut desk = Desk::asking(0);
    let (attempt, command) = desk.one_at(0);
    desk.now = at(5_000);
    // The slow answer raises the estimated timeout to 5 s, but the lease is valid for only 4 s
    // more.
    desk.answer(attempt, acquired(&command, held(5), TTL));
    let (sent_at, _) = desk.next_message();
    let (again_at, _) = desk.next_message();
    assert!(again_at - sent_at <= (TTL - sent_at) / 3 + 1, "{sent_at} {again_at}");
}

#[test]
fn a_node_that_answers_nonsense_or_pushes_without_end_gets_a_bounded_number_of_messages() {
    let mut desk = Desk::asking(60_000);
    let (attempt, first) = desk.one_at(0);
    desk.answer(attempt, acquired(&first, WAITING, TTL));
    let mut sent = 0;
    for ms in 1..=1_000 {
        desk.claims.pushed(id_of(&first), None, at(ms));
        for (attempt, command) in desk.at(ms) {
            sent += 1;
            desk.answer(attempt, renewed(&command, WAITING, TTL));
        }
    }
    assert!(sent <= 1_000 / GAP_MIN.as_millis() + 1, "{sent} messages in a second");
}

#[test]
fn renewals_leave_first_when_there_is_little_room() {
    let mut desk = Desk::holding();
    for key in 2..10 {
        desk.ask(ClaimKey(key), 0);
    }
    desk.now = at(TTL / 3);
    desk.claims.tick(desk.now);
    let messages = desk.claims.take_messages(desk.now, 1);
    assert!(matches!(messages[..], [(_, Command::Renew(_))]), "{messages:?}");
    assert_eq!(desk.at(TTL / 3).len(), 8, "the rest follows");
}
