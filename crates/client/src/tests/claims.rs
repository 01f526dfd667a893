//! Tests of [`Claims`] with scripted messages. There is no network, and the test sets the clock.

use std::sync::Arc;
use std::time::Duration;

use crate::internal::Validity;
use crate::lease::rules::claim::{ClaimEvent, SEND_INTERVAL_MIN, Settings, WorkReport};
use crate::lease::rules::claims::{ClaimKey, Claims};
use crate::lease::rules::message::{Command, PushedGrant, Reply};
use crate::{Error, LostReason};
use leasehold_api::{Problem, RENEW_ITEMS_MAX};
use leasehold_clock::Reading;
use leasehold_types::{
    AccessRefusal, Acquire, Caller, ClaimAnswer, ClaimOptions, ClaimState, EndReason, Fault,
    FencingToken, GrantProof, HeldBy, Holder, LeaseTtl, LockDelay, Refusal, RequestId,
    ResourceName, WaitLimit,
};

use super::support::ms;
use super::support::plain::{SequentialRandom, at};

const TTL: u64 = 9_000;
/// The maximum commit delay of a routine renewal.
const DELAY: u64 = TTL / 100;
const KEY: ClaimKey = ClaimKey(1);

/// The claims of one client, with a clock that the test sets.
struct Harness {
    claims: Claims,
    now: Reading,
    lock_delay: LockDelay,
}

impl Harness {
    fn new() -> Self {
        let settings = Settings {
            request_timeout: Duration::from_secs(10),
            request_id_retention: Duration::from_secs(60),
        };
        let mut claims = Claims::new(settings, Arc::new(SequentialRandom::default()), at(0));
        claims.on_stream_opened(Duration::from_secs(60), at(0));
        Self { claims, now: at(0), lock_delay: LockDelay::default() }
    }

    fn acquiring(wait_ms: u64) -> Self {
        let mut harness = Self::new();
        harness.ask(KEY, wait_ms);
        harness
    }

    fn ask(&mut self, key: ClaimKey, wait_ms: u64) {
        let id = u128::from_le_bytes([1; 16]).wrapping_mul(key.0.into());
        let request = RequestId::from_bytes(id.to_le_bytes());
        let ask = Acquire {
            resource: ResourceName::new("r").unwrap(),
            holder: Holder::new("h").unwrap(),
            request,
            ttl: LeaseTtl::from_ms(TTL).unwrap(),
            wait: WaitLimit::from_ms(wait_ms).unwrap(),
            caller: Caller::NODE,
            predecessor: None,
            terms: ClaimOptions { lock_delay: self.lock_delay, ..Default::default() },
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
    fn single_message_at(&mut self, ms: u64) -> (u64, Command) {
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
        self.claims.on_response(attempt, answer, self.now);
        self.changes()
    }

    fn changes(&mut self) -> Vec<ClaimEvent> {
        self.claims.take_events().into_iter().map(|(_, change)| change).collect()
    }

    /// A client that holds a lease with token 5, granted at time 0.
    fn holding() -> Self {
        let mut harness = Self::acquiring(0);
        let (attempt, command) = harness.single_message_at(0);
        let changes = harness.answer(attempt, acquired(&command, held(5), TTL));
        assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
        harness
    }
}

fn token(token: u64) -> FencingToken {
    FencingToken::new(token).unwrap()
}

fn held(of: u64) -> ClaimState {
    ClaimState::Held { token: token(of) }
}

const WAITING: ClaimState = ClaimState::Waiting { position: 1 };

fn id_of(command: &Command) -> RequestId {
    match command {
        Command::Acquire(ask) => ask.request,
        Command::Renew(requests, _) => requests[0],
        Command::Cancel { request, .. } => *request,
        Command::Release { .. } => panic!("a release has no id"),
    }
}

/// The retry of a command, which never has a commit delay.
fn undelayed(command: Command) -> Command {
    match command {
        Command::Renew(requests, _) => Command::Renew(requests, Duration::ZERO),
        other => other,
    }
}

fn claim(command: &Command, state: ClaimState, valid_for_ms: u64) -> ClaimAnswer {
    ClaimAnswer {
        resource: ResourceName::new("r").unwrap(),
        holder: Holder::new("h").unwrap(),
        request: id_of(command),
        ttl: LeaseTtl::from_ms(TTL).unwrap(),
        state,
        valid_for_ms,
        proof: None,
        kind: Default::default(),
        slot: None,
        is_foreign: false,
        is_revoked: false,
        is_disconnected: false,
    }
}

fn acquired(command: &Command, state: ClaimState, valid_for_ms: u64) -> Reply {
    Reply::Acquired(claim(command, state, valid_for_ms))
}

fn renewed(command: &Command, state: ClaimState, valid_for_ms: u64) -> Reply {
    Reply::Renewed(vec![Ok(claim(command, state, valid_for_ms))], Duration::ZERO)
}

fn not_renewed(refusal: Refusal) -> Reply {
    Reply::Renewed(vec![Err(Problem::from(refusal))], Duration::ZERO)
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
fn a_waiting_claim_outlasts_the_grace_period() {
    let closed = Refusal::GracePeriod { remaining_ms: 4_000 };
    let mut harness = Harness::acquiring(5_000);
    let mut ids = Vec::new();
    let mut last = 0;
    loop {
        let (when, (attempt, command)) = harness.next_message();
        if when > 4_000 {
            let changes = harness.answer(attempt, acquired(&command, held(5), TTL));
            assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
            break;
        }
        assert!(when == 0 || when > last, "retries back off");
        (ids, last) = ([ids, vec![id_of(&command)]].concat(), when);
        assert_eq!(harness.answer(attempt, failed(closed.clone())), []);
    }
    assert!(ids.len() > 2 && ids.iter().all(|id| *id == ids[0]), "one request: {ids:?}");

    let mut harness = Harness::acquiring(0);
    let (attempt, _) = harness.single_message_at(0);
    let refused = harness.answer(attempt, failed(closed.clone()));
    assert_eq!(refused[0], ClaimEvent::Failed(Error::Refused(closed)));
}

#[test]
fn a_response_that_matches_no_attempt_is_ignored() {
    let mut harness = Harness::acquiring(0);
    let (attempt, command) = harness.single_message_at(0);
    assert_eq!(harness.answer(attempt + 7, acquired(&command, held(5), TTL)), []);
    assert_eq!(harness.answer(0, acquired(&command, held(5), TTL)), []);
}

#[test]
fn a_response_for_another_claim_is_ignored() {
    let mut harness = Harness::acquiring(0);
    let (attempt, _) = harness.single_message_at(0);
    let other = Command::Cancel {
        request: RequestId::from_bytes([9; 16]),
        work_stopped: true,
        is_abandoned: false,
    };
    assert_eq!(harness.answer(attempt, acquired(&other, held(5), TTL)), []);
}

#[test]
fn a_lease_is_renewed_by_its_id_after_a_third_of_its_ttl() {
    let mut harness = Harness::holding();
    let (sent_at, (_, command)) = harness.next_message();
    assert_eq!(command, Command::Renew(vec![RequestId::from_bytes([1; 16])], ms(DELAY)));
    assert!((TTL * 9 / 30..=TTL / 3).contains(&(sent_at + DELAY)), "{sent_at}");
}

#[test]
fn a_commit_delay_extends_the_timeout_of_its_renewal_but_is_no_round_trip() {
    let mut harness = Harness::holding();
    for _ in 0..3 {
        let (sent_at, (attempt, command)) = harness.next_message();
        assert_eq!(harness.at(sent_at + DELAY), []);
        let results = vec![Ok(claim(&command, held(5), TTL))];
        harness.answer(attempt, Reply::Renewed(results, ms(DELAY)));
    }
    let (sent_at, _) = harness.next_message();
    let (retried_at, (_, retry)) = harness.next_message();
    assert_eq!(retried_at - sent_at, DELAY + 200, "the shortest timeout follows the delay");
    assert!(matches!(retry, Command::Renew(_, Duration::ZERO)), "{retry:?}");
}

#[test]
fn an_event_does_not_wait_for_the_commit_delay_of_a_routine_renewal() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    let (sent_at, (_, routine)) = harness.next_message();
    assert_eq!(routine, Command::Renew(vec![id_of(&command)], ms(DELAY)));
    harness.claims.on_marked_disconnected(id_of(&command), harness.now);
    let (again_at, (_, urgent)) = harness.next_message();
    assert_eq!(ms(again_at - sent_at), SEND_INTERVAL_MIN);
    assert_eq!(urgent, Command::Renew(vec![id_of(&command)], Duration::ZERO));
}

#[test]
fn a_claim_is_not_renewed_before_the_acquire_response_arrives() {
    let mut harness = Harness::acquiring(60_000);
    for ms in (0..9_000).step_by(10) {
        let messages = harness.at(ms);
        assert!(messages.iter().all(|(_, command)| matches!(command, Command::Acquire(_))));
    }
}

#[test]
fn renewals_due_at_about_the_same_time_are_batched() {
    let mut harness = Harness::new();
    for key in 1..=20 {
        harness.ask(ClaimKey(key), 0);
        let (attempt, command) = harness.single_message_at(key * 20);
        harness.answer(attempt, acquired(&command, held(key), TTL));
    }
    let (_, (_, command)) = harness.next_message();
    let Command::Renew(requests, _) = command else { panic!("{command:?}") };
    assert_eq!(requests.len(), 20);
}

#[test]
fn a_pushed_grant_is_used_immediately_only_if_enough_validity_is_left() {
    let proof = GrantProof::from_optional(&[7; 20]).unwrap();
    // Columns: time of the push, ttl, whether the lease is held, whether it is renewed now.
    for (ms, ttl, is_held, is_renewed) in [
        (1_000, TTL, true, false),
        (1_000, TTL + 1_000, true, true),
        (1_000, 2 * TTL, false, true),
        (TTL / 3, TTL, false, true),
    ] {
        let mut harness = Harness::acquiring(60_000);
        let (attempt, command) = harness.single_message_at(0);
        harness.answer(attempt, acquired(&command, WAITING, TTL));
        let ttl = LeaseTtl::from_ms(ttl).unwrap();
        let grant =
            PushedGrant { token: token(6), slot: Some(2), ttl, proof, valid_for: Duration::ZERO };
        harness.claims.on_push(id_of(&command), Some(grant), at(ms));
        let validity =
            Validity::proven(at(0), Duration::from_millis(TTL), Duration::from_millis(TTL));
        let (request, validity) = (id_of(&command), validity.with_proof(proof));
        let granted =
            ClaimEvent::Granted { token: token(6), slot: Some(2), request, ttl, validity };
        assert_eq!(harness.changes(), Vec::from_iter(is_held.then_some(granted)), "{ms} {ttl:?}");
        assert_eq!(harness.at(ms).len(), usize::from(is_renewed), "{ms} {ttl:?}");
    }
}

#[test]
fn the_validity_of_a_pushed_grant_counts_from_the_request_that_found_the_claim_queued() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.now = at(500);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    let (request, ttl) = (id_of(&command), LeaseTtl::from_ms(100 * TTL).unwrap());
    let valid_for = Duration::from_millis(100 * TTL - 700);
    let grant = PushedGrant { token: token(6), slot: None, ttl, proof: None, valid_for };
    harness.claims.on_push(request, Some(grant), at(1_000));
    let validity = Validity::proven(at(0), valid_for, ttl.as_duration());
    let granted = ClaimEvent::Granted { token: token(6), slot: None, request, ttl, validity };
    assert_eq!(harness.changes(), [granted]);
    assert_eq!(harness.at(TTL), [], "the lease needs no early renewal");
}

#[test]
fn an_incomplete_pushed_grant_triggers_a_renewal() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    assert_eq!(harness.answer(attempt, acquired(&command, WAITING, TTL)), []);
    harness.now = at(1_000);
    harness.claims.on_push(id_of(&command), None, harness.now);
    assert_eq!(harness.changes(), [], "a push is a hint");
    let (attempt, command) = harness.single_message_at(1_000);
    let changes = harness.answer(attempt, renewed(&command, held(6), TTL));
    let [ClaimEvent::Granted { token, .. }] = changes[..] else { panic!("{changes:?}") };
    assert_eq!(token.get(), 6);
}

#[test]
fn the_next_renewal_discovers_a_grant_whose_push_was_lost() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    let (sent_at, (attempt, command)) = harness.next_message();
    assert!(sent_at <= TTL / 3);
    let changes = harness.answer(attempt, renewed(&command, held(6), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]));
}

#[test]
fn a_push_during_a_pending_renewal_triggers_another_renewal() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    let (sent_at, (attempt, command)) = harness.next_message();
    harness.claims.on_push(id_of(&command), None, harness.now);
    harness.answer(attempt, renewed(&command, WAITING, TTL));
    let (again_at, _) = harness.next_message();
    assert!(again_at - sent_at <= TTL / 30);
}

#[test]
fn a_grant_that_arrives_expired_is_renewed_before_use() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.claims.on_stream_lost(harness.now);
    let (again, _) = harness.single_message_at(10);
    assert_eq!(harness.answer(attempt, acquired(&command, held(6), TTL)), [], "from a lost stream");
    harness.now = at(TTL);
    let late = acquired(&command, held(6), TTL * 2 / 3);
    assert_eq!(harness.answer(again, late), [], "expired on arrival");
    let (attempt, command) = harness.next_message().1;
    assert!(matches!(command, Command::Renew(..)));
    let changes = harness.answer(attempt, renewed(&command, held(6), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]));
}

#[test]
fn a_grant_with_less_than_half_of_its_ttl_left_on_arrival_is_renewed_once() {
    let mut harness = Harness::acquiring(60_000);
    let (first, command) = harness.single_message_at(0);
    let (second, _) = harness.single_message_at(1_000);
    harness.now = at(6_000);
    assert_eq!(harness.answer(first, acquired(&command, held(5), TTL)), []);
    assert_eq!(harness.answer(second, acquired(&command, held(5), TTL)), []);
    let (sent, (attempt, renewal)) = harness.next_message();
    // On a link that is always this slow, more renewals would not help.
    harness.now = at(sent + 5_000);
    let changes = harness.answer(attempt, renewed(&renewal, held(5), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
}

#[test]
fn without_responses_a_lease_becomes_uncertain_then_lost_and_is_released() {
    let mut harness = Harness::holding();
    let (sent_at, _) = harness.next_message();
    let mut seen = Vec::new();
    for ms in sent_at..TTL {
        let messages = harness.at(ms);
        for change in harness.changes() {
            seen.push((ms, change));
        }
        if let Some((_, ClaimEvent::Lost(_))) = seen.last() {
            let release = Command::Release {
                resource: ResourceName::new("r").unwrap(),
                token: token(5),
                work_stopped: false,
                is_abandoned: true,
            };
            assert_eq!(messages[0].1, release);
            break;
        }
    }
    let [(doubted_at, ClaimEvent::ValidityChanged(validity)), (lost_at, ClaimEvent::Lost(reason))] =
        &seen[..]
    else {
        panic!("{seen:?}")
    };
    assert!(validity.is_uncertain());
    assert!(*doubted_at <= sent_at + 1_000, "after the attempt's timeout: {doubted_at}");
    assert_eq!(*reason, LostReason::ValidityExpired);
    assert!(validity.bound().has_come(&at(*lost_at)), "not before the bound");
    assert!(!validity.bound().has_come(&at(*lost_at - 1)), "and not after");
}

#[test]
fn a_refused_renewal_ends_the_lease() {
    for (refusal, reason) in [
        (Refusal::Ended { why: EndReason::Released }, LostReason::Ended(EndReason::Released)),
        (Refusal::Ended { why: EndReason::Expired }, LostReason::Ended(EndReason::Expired)),
        (Refusal::NotHolder { token: token(5) }, LostReason::NotHolder),
    ] {
        let mut harness = Harness::holding();
        let (attempt, _) = harness.next_message().1;
        let changes = harness.answer(attempt, not_renewed(refusal));
        assert_eq!(changes, [ClaimEvent::Lost(reason), ClaimEvent::Over(Ok(false))]);
        assert!(harness.claims.is_empty());
    }
}

#[test]
fn a_lease_is_lost_if_its_request_id_was_granted_again_with_another_token() {
    let mut harness = Harness::holding();
    let (attempt, command) = harness.single_message_at(TTL / 3);
    let changes = harness.answer(attempt, renewed(&command, held(6), TTL));
    assert!(changes.contains(&ClaimEvent::Lost(LostReason::NotHolder)), "{changes:?}");
}

#[test]
fn a_renewal_is_retried_after_a_malformed_response() {
    for reply in [Reply::Renewed(vec![], Duration::ZERO), Reply::Released { was_held: true }] {
        let mut harness = Harness::holding();
        let (attempt, command) = harness.single_message_at(TTL / 3);
        harness.answer(attempt, reply);
        assert_eq!(harness.next_message().1.1, command);
    }
}

#[test]
fn a_refused_connection_fails_only_the_claims_that_were_never_sent() {
    let denied = AccessRefusal::NotAuthenticated { why: "rotated".into() };
    let unknown = newer("NOVA", tonic::Code::FailedPrecondition, &[("applied", "no")]);
    for refusal in [denied.into(), unknown] {
        let (mut harness, unsent) = (Harness::acquiring(0), ClaimKey(2));
        let (_, sent) = harness.single_message_at(0);
        harness.ask(unsent, 0);
        harness.claims.on_connect_failed(refusal.clone(), harness.now);
        assert_eq!(harness.claims.take_events()[0], (unsent, ClaimEvent::Failed(refusal.into())));
        assert_eq!(harness.next_message().1.1, sent);
    }
}

#[test]
fn a_stale_waiting_response_does_not_undo_a_grant() {
    let mut harness = Harness::acquiring(60_000);
    let (first, command) = harness.single_message_at(0);
    let (second, _) = harness.single_message_at(1_000);
    harness.answer(second, acquired(&command, held(5), TTL));
    assert_eq!(harness.answer(first, acquired(&command, WAITING, TTL)), []);
    harness.claims.give_up(KEY, harness.now);
    assert!(
        matches!(harness.single_message_at(1_001).1, Command::Release { .. }),
        "it is still a lease"
    );
}

#[test]
fn a_refusal_of_the_only_attempt_is_reported_immediately() {
    let mut harness = Harness::acquiring(0);
    let (attempt, _) = harness.single_message_at(0);
    let changes = harness.answer(attempt, failed(refused_held()));
    let no = Error::Refused(refused_held());
    assert_eq!(changes, [ClaimEvent::Failed(no), ClaimEvent::Over(Ok(false))]);
}

#[test]
fn a_refusal_is_reported_only_after_other_in_flight_attempts_are_cancelled() {
    let mut harness = Harness::acquiring(0);
    let (_, first) = harness.single_message_at(0);
    let (second, _) = harness.single_message_at(1_000);
    assert_eq!(harness.answer(second, failed(refused_held())), [], "the first may be granted yet");
    let (cancel, command) = harness.single_message_at(1_010);
    assert_eq!(
        command,
        Command::Cancel { request: id_of(&first), work_stopped: true, is_abandoned: false }
    );
    let changes = harness.answer(cancel, Reply::Cancelled { was_live: false });
    let no = Error::Refused(refused_held());
    assert_eq!(changes, [ClaimEvent::Failed(no), ClaimEvent::Over(Ok(false))]);
}

#[test]
fn an_attempt_that_was_definitely_not_applied_needs_no_cancel() {
    let mut harness = Harness::acquiring(0);
    let (first, _) = harness.single_message_at(0);
    assert_eq!(harness.answer(first, failed(no_leader())), []);
    let (_, (second, _)) = harness.next_message();
    let changes = harness.answer(second, failed(refused_held()));
    assert_eq!(changes.len(), 2, "refused immediately: {changes:?}");
}

#[test]
fn an_attempt_with_an_unknown_outcome_is_cancelled() {
    let mut harness = Harness::acquiring(0);
    let (first, _) = harness.single_message_at(0);
    assert_eq!(harness.answer(first, failed(unknown())), []);
    let (_, (second, _)) = harness.next_message();
    assert_eq!(harness.answer(second, failed(refused_held())), []);
    assert!(matches!(harness.next_message().1.1, Command::Cancel { .. }));
}

#[test]
fn a_stale_refusal_does_not_undo_a_grant() {
    let mut harness = Harness::acquiring(0);
    let (first, command) = harness.single_message_at(0);
    let (second, _) = harness.single_message_at(1_000);
    harness.answer(second, acquired(&command, held(5), TTL));
    assert_eq!(harness.answer(first, failed(refused_held())), []);
    assert_eq!(harness.claims.wake_in(true).map(|wake| wake < Duration::from_secs(9)), Some(true));
}

#[test]
fn a_request_id_is_replaced_after_half_of_its_retention_period() {
    let mut harness = Harness::acquiring(120_000);
    harness.claims.on_stream_opened(Duration::from_secs(40), at(0));
    let (_, first) = harness.single_message_at(0);
    let mut cancelled_at = None;
    for ms in (0..60_000).step_by(10) {
        for (attempt, command) in harness.at(ms) {
            match command {
                Command::Acquire(ask) if cancelled_at.is_none() => {
                    assert_eq!(ask.request, id_of(&first));
                    assert!(ms <= 20_000);
                }
                Command::Cancel { request, .. } => {
                    assert_eq!(request, id_of(&first));
                    cancelled_at = Some(ms);
                    harness.answer(attempt, Reply::Cancelled { was_live: true });
                }
                Command::Acquire(ask) => {
                    assert_ne!(ask.request, id_of(&first));
                    return;
                }
                other => panic!("{other:?}"),
            }
        }
    }
    panic!("cancelled at {cancelled_at:?}, never retried with a new id");
}

#[test]
fn a_wait_that_is_over_ends_with_a_try_lock() {
    let mut harness = Harness::acquiring(2_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    let (asked_at, (attempt, _)) = harness.next_message();
    assert!((2_000..=2_100).contains(&asked_at), "renewed when the wait limit passes");
    let over = not_renewed(Refusal::Ended { why: EndReason::WaitOver });
    assert_eq!(harness.answer(attempt, over), []);
    let (_, (attempt, last)) = harness.next_message();
    assert!(
        matches!(&last, Command::Acquire(it) if it.wait.is_none() && it.request != id_of(&command))
    );
    let changes = harness.answer(attempt, acquired(&last, held(5), TTL));
    assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
}

#[test]
fn an_unsent_acquire_ends_without_contacting_the_server() {
    let mut harness = Harness::acquiring(0);
    harness.claims.give_up(KEY, harness.now);
    assert_eq!(harness.changes(), [ClaimEvent::Over(Ok(false))]);
    assert_eq!(harness.at(0), []);
}

#[test]
fn releasing_a_missing_lease_reports_a_loss_unless_an_earlier_attempt_may_have_applied() {
    for (fault, cause, may_be_ours) in [
        (Fault::ShuttingDown, None, false),
        (unknown(), Some(EndReason::Released), true),
        (unknown(), Some(EndReason::Forced), false),
    ] {
        let mut harness = Harness::holding();
        let (renewal, _) = harness.single_message_at(TTL / 3);
        harness.claims.finish(KEY, WorkReport::UNUSED, harness.now);
        let (first, _) = harness.single_message_at(TTL / 3);
        harness.changes();
        let ended = not_renewed(Refusal::Ended { why: EndReason::Released });
        assert_eq!(
            (harness.answer(renewal, ended), harness.answer(first, failed(fault))),
            (vec![], vec![])
        );
        let (_, (retry, _)) = harness.next_message();
        let mut changes = harness.answer(retry, Reply::Released { was_held: false });
        if let Some(why) = cause {
            let (_, (question, _)) = harness.next_message();
            changes = harness.answer(question, not_renewed(Refusal::Ended { why }));
        }
        assert_eq!(changes, [ClaimEvent::Over(Ok(may_be_ours))]);
    }
}

#[test]
fn releasing_an_already_ended_claim_is_not_retried() {
    let mut harness = Harness::holding();
    harness.claims.give_up(KEY, at(20));
    harness.changes();
    let (attempt, _) = harness.single_message_at(20);
    let changes = harness.answer(attempt, failed(Refusal::TokenNotFound { token: token(5) }));
    assert_eq!(changes, [ClaimEvent::Over(Ok(false))]);
}

#[test]
fn pending_requests_are_resent_immediately_after_a_reconnect() {
    let mut harness = Harness::holding();
    let (sent_at, (lost, command)) = harness.next_message();
    harness.claims.on_stream_lost(harness.now);
    let changes = harness.changes();
    assert!(
        matches!(changes[..], [ClaimEvent::ValidityChanged(validity)] if validity.is_uncertain())
    );
    harness.claims.on_stream_opened(Duration::from_secs(60), harness.now);
    let (again, repeated) = harness.single_message_at(sent_at + 10);
    assert_eq!(repeated, undelayed(command.clone()));
    assert!(again > lost, "a new attempt");
    assert_eq!(
        harness.answer(lost, renewed(&command, held(5), TTL)),
        [],
        "the old attempt is ignored"
    );
}

#[test]
fn all_claims_are_renewed_immediately_on_a_new_stream() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    assert_eq!(harness.at(1_000), [], "nothing is due");
    harness.claims.on_stream_lost(harness.now);
    harness.claims.on_stream_opened(Duration::from_secs(60), harness.now);
    assert!(matches!(harness.single_message_at(1_000).1, Command::Renew(..)));
}

#[test]
fn switching_streams_does_not_make_a_lease_uncertain() {
    let mut harness = Harness::holding();
    harness.next_message();
    harness.claims.on_stream_switched(harness.now);
    assert_eq!(harness.changes(), []);
}

#[test]
fn only_a_definite_response_resets_the_timeout() {
    let mut harness = Harness::holding();
    harness.claims.give_up(KEY, harness.now);
    let gap = |harness: &mut Harness| {
        let (sent_at, _) = harness.next_message();
        let (again_at, (again, _)) = harness.next_message();
        harness.answer(again, failed(no_leader()));
        harness.claims.on_stream_switched(harness.now);
        harness.claims.on_stream_opened(Duration::from_secs(60), harness.now);
        again_at - sent_at
    };
    assert_eq!([gap(&mut harness), gap(&mut harness), gap(&mut harness)], [200, 400, 800]);
}

#[test]
fn a_claim_accepted_on_the_old_stream_is_renewed_on_the_new_stream() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, command) = harness.single_message_at(0);
    harness.claims.on_stream_switched(harness.now);
    harness.claims.on_stream_opened(Duration::from_secs(60), harness.now);
    harness.answer(attempt, acquired(&command, WAITING, TTL));
    assert!(matches!(harness.single_message_at(10).1, Command::Renew(..)));
}

#[test]
fn a_late_fault_does_not_make_a_renewed_lease_uncertain() {
    let mut harness = Harness::holding();
    let (first, command) = harness.next_message().1;
    let (second, _) = harness.next_message().1;
    harness.answer(second, renewed(&command, held(5), TTL));
    assert_eq!(harness.answer(first, failed(unknown())), []);
}

#[test]
fn a_stream_is_suspected_after_one_timeout_or_after_two_if_it_still_receives() {
    let mut harness = Harness::acquiring(60_000);
    harness.at(0);
    assert!(!harness.claims.is_stream_suspect());
    harness.at(1_000);
    assert!(harness.claims.is_stream_suspect(), "nothing was heard since the attempt was sent");

    let mut harness = Harness::acquiring(60_000);
    harness.at(0);
    harness.claims.record_activity(at(500));
    harness.at(1_000);
    assert!(!harness.claims.is_stream_suspect());
    harness.claims.record_activity(at(1_500));
    harness.at(3_000);
    assert!(harness.claims.is_stream_suspect());
}

#[test]
fn the_renewal_timeout_is_at_most_a_third_of_the_remaining_validity() {
    let mut harness = Harness::acquiring(0);
    let (attempt, command) = harness.single_message_at(0);
    harness.now = at(5_000);
    // The slow response raises the estimated timeout to 5 s, but the lease expires in 4 s.
    harness.answer(attempt, acquired(&command, held(5), TTL));
    let (sent_at, _) = harness.next_message();
    let (again_at, _) = harness.next_message();
    assert!(again_at - sent_at <= (TTL - sent_at) / 3 + 1, "{sent_at} {again_at}");
}

#[test]
fn renewals_are_rate_limited_during_a_flood_of_pushes() {
    let mut harness = Harness::acquiring(60_000);
    let (attempt, first) = harness.single_message_at(0);
    harness.answer(attempt, acquired(&first, WAITING, TTL));
    let mut sent = 0;
    for ms in 1..=1_000 {
        harness.claims.on_push(id_of(&first), None, at(ms));
        for (attempt, command) in harness.at(ms) {
            sent += 1;
            harness.answer(attempt, renewed(&command, WAITING, TTL));
        }
    }
    assert!(sent <= 1_000 / SEND_INTERVAL_MIN.as_millis() + 1, "{sent} messages in a second");
}

#[test]
fn renewals_have_priority_when_the_send_queue_is_nearly_full() {
    let mut harness = Harness::holding();
    for key in 2..10 {
        harness.ask(ClaimKey(key), 0);
    }
    harness.now = at(TTL / 3);
    harness.claims.tick(harness.now);
    let messages = harness.claims.take_messages(harness.now, 1);
    assert!(matches!(messages[..], [(_, Command::Renew(..))]), "{messages:?}");
    assert_eq!(harness.at(TTL / 3).len(), 8, "the rest follows");
}

#[test]
fn a_claim_that_ended_before_its_grant_arrived_retries_and_ignores_responses_for_its_old_id() {
    for why in [EndReason::Expired, EndReason::Released, EndReason::Forced] {
        let mut harness = Harness::acquiring(60_000);
        let (first, _) = harness.single_message_at(0);
        let (second, _) = harness.single_message_at(1_000);
        assert_eq!(harness.answer(second, failed(Refusal::Ended { why })), []);
        let (attempt, command) = harness.next_message().1;
        let changes = harness.answer(attempt, acquired(&command, held(5), TTL));
        assert!(matches!(changes[..], [ClaimEvent::Granted { .. }]), "{changes:?}");
        assert_eq!(harness.answer(first, failed(Refusal::Ended { why })), []);
    }
}

#[test]
fn an_acquire_that_is_dropped_while_its_request_id_is_replaced_is_not_sent_again() {
    let mut harness = Harness::acquiring(60_000);
    harness.at(0);
    let (cancel, _) = harness.single_message_at(30_000);
    harness.claims.give_up(KEY, harness.now);
    harness.answer(cancel, Reply::Cancelled { was_live: true });
    assert!(harness.claims.is_empty());
}

#[test]
fn renewals_above_the_batch_limit_are_split_into_several_messages() {
    let mut harness = Harness::new();
    for key in (1..).take(RENEW_ITEMS_MAX + 1) {
        harness.ask(ClaimKey(key), 0);
        let (attempt, command) = harness.single_message_at(0);
        harness.answer(attempt, acquired(&command, held(key), TTL));
    }
    let [(_, Command::Renew(first, _)), (_, Command::Renew(rest, _))] = &harness.at(TTL / 3)[..]
    else {
        panic!("expected two renewals")
    };
    assert_eq!((first.len(), rest.len()), (RENEW_ITEMS_MAX, 1));
}

#[test]
fn the_shortest_lease_determines_the_timeout_of_a_batched_renewal() {
    let mut harness = Harness::acquiring(0);
    harness.ask(ClaimKey(2), 0);
    let messages = harness.at(0);
    // The slow responses raise the estimated timeout to 5 s.
    harness.now = at(3_000);
    for ((attempt, command), ms) in messages.into_iter().zip([TTL * 10, TTL]) {
        let ttl = LeaseTtl::from_ms(ms).unwrap();
        let answer = ClaimAnswer { ttl, ..claim(&command, held(attempt), ms) };
        harness.answer(attempt, Reply::Acquired(answer));
    }
    assert_eq!(harness.claims.shortest_ttl_held(), Some(Duration::from_millis(TTL)));
    harness.claims.on_stream_opened(Duration::from_secs(60), harness.now);
    assert_eq!(harness.single_message_at(3_000).1, harness.single_message_at(5_000).1);
}

#[test]
fn a_denial_cancels_an_unsettled_acquire_and_does_not_stop_renewals_or_releases() {
    let denied = || failed(AccessRefusal::NotAuthenticated { why: "rotated".into() });
    let mut harness = Harness::acquiring(0);
    harness.at(0);
    let (second, _) = harness.single_message_at(1_000);
    assert_eq!(harness.answer(second, denied()), []);
    assert!(matches!(harness.next_message().1.1, Command::Cancel { .. }));

    let mut harness = Harness::holding();
    for _renewal_then_release in 0..2 {
        let (attempt, command) = harness.next_message().1;
        harness.answer(attempt, denied());
        assert_eq!(harness.next_message().1.1, undelayed(command));
        harness.claims.finish(KEY, WorkReport::UNUSED, harness.now);
    }
}

#[test]
fn an_outdated_member_is_blamed_for_a_timeout_only_if_no_attempt_may_have_applied() {
    for (first, is_definite) in [(Fault::OutdatedMember, true), (unknown(), false)] {
        let mut harness = Harness::acquiring(0);
        for fault in [first, Fault::OutdatedMember] {
            let (attempt, _) = harness.next_message().1;
            harness.answer(attempt, failed(fault));
        }
        harness.at(10_000);
        assert_eq!(
            harness.changes()[0] == ClaimEvent::Failed(Fault::OutdatedMember.into()),
            is_definite
        );
    }
}

/// An error that a newer server has added.
fn newer(reason: &str, code: tonic::Code, metadata: &[(&str, &str)]) -> Problem {
    let metadata = metadata.iter().map(|&(name, value)| (name.into(), value.into())).collect();
    let (reason, message) = (reason.into(), "new".into());
    leasehold_api::Failure { code, reason, message, metadata, retry_after: None }.problem()
}

#[test]
fn an_unknown_refusal_of_an_acquire_is_final_and_cancels_the_claim_if_it_may_exist() {
    for metadata in [&[("applied", "no")][..], &[]] {
        let problem = newer("NOVA", tonic::Code::FailedPrecondition, metadata);
        let mut harness = Harness::acquiring(TTL);
        let (attempt, _) = harness.single_message_at(0);
        let mut changes = harness.answer(attempt, failed(problem.clone()));
        if metadata.is_empty() {
            let (attempt, _) = harness.single_message_at(1);
            changes = harness.answer(attempt, Reply::Cancelled { was_live: true });
        }
        assert_eq!(changes[0], ClaimEvent::Failed(problem.into()));
    }
}

#[test]
fn an_unknown_refusal_neither_renews_nor_releases_a_lease() {
    let problem = newer("NOVA", tonic::Code::FailedPrecondition, &[("applied", "no")]);
    let mut harness = Harness::holding();
    let (_, (attempt, _)) = harness.next_message();
    let changes =
        harness.answer(attempt, Reply::Renewed(vec![Err(problem.clone())], Duration::ZERO));
    assert!(matches!(changes[..], [ClaimEvent::ValidityChanged(it)] if it.is_uncertain()));
    assert_eq!(harness.claims.take_failed_renewals(), 1);
    harness.claims.give_up(KEY, harness.now);
    let (_, (attempt, _)) = harness.next_message();
    let changes = harness.answer(attempt, failed(problem.clone()));
    assert_eq!(changes.last(), Some(&ClaimEvent::Over(Err(problem.into()))));
}

#[test]
fn an_unknown_end_reason_ends_a_lease_and_a_wait() {
    let ended =
        newer("ENDED", tonic::Code::FailedPrecondition, &[("why", "nova"), ("applied", "no")]);
    let mut waiter = Harness::acquiring(TTL * 9);
    let (attempt, command) = waiter.single_message_at(0);
    waiter.answer(attempt, acquired(&command, WAITING, TTL));
    let refuse = |harness: &mut Harness| {
        let (_, (attempt, _)) = harness.next_message();
        harness.answer(attempt, Reply::Renewed(vec![Err(ended.clone())], Duration::ZERO))
    };
    let loss = [ClaimEvent::Lost(LostReason::NotHolder), ClaimEvent::Over(Ok(false))];
    assert_eq!(refuse(&mut Harness::holding()), loss);
    assert_eq!(refuse(&mut waiter), []);
    assert!(matches!(waiter.next_message(), (_, (_, Command::Acquire(_)))), "it queues again");
}

#[test]
fn a_grant_that_arrives_after_the_time_limit_and_has_expired_is_no_other_holder() {
    let mut harness = Harness::new();
    harness.lock_delay = LockDelay::from_ms(60_000).unwrap();
    harness.ask(KEY, 0);
    let (first, acquire) = harness.single_message_at(0);
    let (cancel, _) = harness.single_message_at(10_000);
    harness.answer(first, acquired(&acquire, held(5), TTL));
    harness.answer(cancel, Reply::Cancelled { was_live: false });
    harness.ask(ClaimKey(2), 0);
    let (attempt, _) = harness.single_message_at(10_100);
    let refusal =
        Refusal::InLockDelay { resource: ResourceName::new("r").unwrap(), remaining_ms: 1 };
    let changes =
        harness.answer(attempt, Reply::Failed { problem: refusal.into(), retry_after: None });
    assert!(matches!(&changes[0], ClaimEvent::Failed(error) if error.is_outage()), "{changes:?}");
}
