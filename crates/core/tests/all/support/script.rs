//! Scripts for the state machine. Commands are built from short names, and responses and events are
//! compared as lines of text.

use leasehold_core::{
    Acquire, Answer, Batch, ClaimAnswer, ClaimState, Command, DataVersion, Event, EventKind,
    LeaseState, Renew, Settings,
};
use leasehold_types::{
    Caller, ClaimOptions, FencingToken, HoldTime, Holder, LeaseKind, LeaseTime, LeaseTtl,
    LockDelay, Note, Refusal, RequestId, ResourceName, SlotCount, WaitLimit,
};

use super::history::History;

/// One log entry: the timestamp in ms, the commands, and the expected lines. First comes one line
/// per response, and then one line per event, which begins with `->`.
pub(crate) type Step<'a> = (u64, &'a [Command], &'a [&'a str]);

/// Runs the steps on an empty state with a ttl range of 1 s to 60 s.
pub(crate) fn check(steps: &[Step<'_>]) -> LeaseState {
    check_from(LeaseState::new(settings()), steps)
}

/// Runs the steps. After each step, the state is restored from its own snapshot.
pub(crate) fn check_from(mut state: LeaseState, steps: &[Step<'_>]) -> LeaseState {
    let mut history = History::default();
    for (at, commands, expected) in steps {
        let batch = Batch {
            version: DataVersion::NEWEST,
            at: LeaseTime(*at),
            skip_to: None,
            advance_to: None,
            commands: commands.to_vec(),
        };
        let batch = Batch::decode(&batch.encode()).expect("a batch round-trips");
        let applied = state.apply_batch(&batch);
        let answers = applied.outcomes.iter().map(|outcome| answer(&outcome.answer));
        let events = applied.events.iter().map(event);
        let actual: Vec<String> = answers.chain(events).collect();
        assert_eq!(actual, *expected, "at {at}");
        history.watch(&applied, &state);
        state = LeaseState::restore(&state.snapshot()).expect("a snapshot can be restored");
    }
    state
}

pub(crate) fn settings() -> Settings {
    Settings { ttl_max: ttl(60_000), ..Settings::default() }
}

/// `ann` acquires the resource `lock`, and `ann@door` acquires `door`. The name also gives the
/// request id.
pub(crate) fn acquire(who: &str) -> Command {
    Command::Acquire(acquire_request(who))
}

/// Like [`acquire`], but waits up to `wait_ms`.
pub(crate) fn wait(who: &str, wait_ms: u64) -> Command {
    let wait = WaitLimit::from_ms(wait_ms).expect("a wait");
    Command::Acquire(Acquire { wait, ..acquire_request(who) })
}

/// An Acquire with a ttl of 10 s that does not wait.
pub(crate) fn acquire_request(who: &str) -> Acquire {
    let (name, resource) = who.split_once('@').unwrap_or((who, "lock"));
    Acquire {
        resource: resource_name(resource),
        holder: Holder::new(name).expect("a holder"),
        request: request(name),
        ttl: ttl(10_000),
        wait: WaitLimit::NONE,
        predecessor: None,
        terms: ClaimOptions::default(),
        caller: caller(1),
        principal: Default::default(),
        connection: Default::default(),
    }
}

/// Sets the caller of a command. The default is caller 1.
pub(crate) fn by(number: u64, mut command: Command) -> Command {
    if let Command::Acquire(Acquire { caller: owner, .. })
    | Command::Renew(Renew { caller: owner, .. })
    | Command::Cancel { caller: owner, .. }
    | Command::Release { caller: Some(owner), .. } = &mut command
    {
        *owner = caller(number);
    }
    command
}

fn caller(number: u64) -> Caller {
    Caller::from_number(number)
}

pub(crate) fn renew(tokens: &[u64], who: &[&str]) -> Command {
    Command::Renew(Renew {
        tokens: tokens.iter().copied().map(token).collect(),
        requests: who.iter().copied().map(request).collect(),
        caller: caller(1),
    })
}

pub(crate) fn release(resource: &str, number: u64) -> Command {
    Command::Release {
        resource: resource_name(resource),
        token: token(number),
        caller: Some(caller(1)),
        work_stopped: false,
        is_abandoned: false,
    }
}

/// A forced release by an operator.
pub(crate) fn force(resource: &str, number: u64) -> Command {
    Command::Release {
        resource: resource_name(resource),
        token: token(number),
        caller: None,
        work_stopped: false,
        is_abandoned: false,
    }
}

pub(crate) fn revoke(resource: &str, number: u64) -> Command {
    Command::Revoke { resource: resource_name(resource), token: token(number) }
}

/// Sets the `work_stopped` flag of a command.
pub(crate) fn stopped(mut command: Command) -> Command {
    if let Command::Cancel { work_stopped, .. } | Command::Release { work_stopped, .. } =
        &mut command
    {
        *work_stopped = true;
    }
    command
}

/// Marks a claim as disconnected, whenever its last request was.
pub(crate) fn disconnect(who: &str) -> Command {
    Command::Disconnect { request: request(who), last_request: leasehold_types::Revision(u64::MAX) }
}

/// Sets the lease kind of an `Acquire` command.
pub(crate) fn with_kind(kind: LeaseKind, command: Command) -> Command {
    with(|terms| terms.kind = kind, command)
}

/// Sets the lock-delay of an `Acquire` command.
pub(crate) fn with_lock_delay(lock_delay_ms: u64, command: Command) -> Command {
    let lock_delay = LockDelay::from_ms(lock_delay_ms).expect("a lock-delay");
    with(|terms| terms.lock_delay = lock_delay, command)
}

/// Sets `hold_at_least` on an `Acquire` command.
pub(crate) fn with_hold_at_least(ms: u64, command: Command) -> Command {
    with(|terms| terms.hold_at_least = HoldTime::from_ms(ms).expect("a time"), command)
}

/// Sets the note of an `Acquire` command.
pub(crate) fn with_note(text: &str, command: Command) -> Command {
    with(|terms| terms.note = note(text), command)
}

fn with(change: impl FnOnce(&mut ClaimOptions), mut command: Command) -> Command {
    if let Command::Acquire(acquire) = &mut command {
        change(&mut acquire.terms);
    }
    command
}

pub(crate) fn slot_of(count: u64) -> LeaseKind {
    LeaseKind::Slot { of: SlotCount::new(count).expect("a count") }
}

pub(crate) fn set_note(who: &str, text: &str) -> Command {
    set_note_numbered(who, text, 0)
}

pub(crate) fn set_note_numbered(who: &str, text: &str, sequence: u64) -> Command {
    Command::SetNote { request: request(who), note: note(text), sequence, author: None }
}

/// The next step of a forced release.
pub(crate) fn continue_forced_release(
    release: &Command,
    up_to: leasehold_types::Revision,
) -> Command {
    let Command::Release { resource, token, work_stopped, .. } = release.clone() else {
        panic!("{release:?} is not a release")
    };
    Command::ReleaseRest { resource, token, work_stopped, up_to }
}

pub(crate) fn cancel(who: &str) -> Command {
    Command::Cancel {
        request: request(who),
        caller: caller(1),
        work_stopped: false,
        connection: Default::default(),
        is_abandoned: false,
    }
}

pub(crate) const PULSE: Command = Command::Pulse;

pub(crate) fn token(number: u64) -> FencingToken {
    FencingToken::new(number).expect("a token")
}

pub(crate) fn ttl(ms: u64) -> LeaseTtl {
    LeaseTtl::from_ms(ms).expect("a ttl")
}

pub(crate) fn resource_name(name: &str) -> ResourceName {
    ResourceName::new(name).expect("a name")
}

pub(crate) fn note(text: &str) -> Note {
    Note::new(text).expect("a note")
}

pub(crate) fn request(who: &str) -> RequestId {
    let mut bytes = [b' '; 16];
    bytes[..who.len()].copy_from_slice(who.as_bytes());
    RequestId::from_bytes(bytes)
}

fn answer(answer: &Answer) -> String {
    match answer {
        Answer::Claim(answer) => claim(answer),
        Answer::Renewed(items) => {
            let items = items.iter().map(|item| item.as_ref().map_or_else(refusal, claim));
            items.collect::<Vec<_>>().join(", ")
        }
        Answer::Released { was_held: true } => "released".into(),
        Answer::Released { was_held: false } => "was not held".into(),
        Answer::Cancelled { ended: None } => "cancelled nothing".into(),
        Answer::Cancelled { ended: Some(None) } => "cancelled a waiter".into(),
        Answer::Cancelled { ended: Some(Some(token)) } => format!("cancelled #{token}"),
        Answer::ReleasedPart { .. } => "released a part".into(),
        Answer::Disconnected { done } => format!("disconnected: {done}"),
        Answer::Configured { done } => format!("configured: {done}"),
        Answer::Shortened { done, remaining_ms } => {
            format!("shortened: {done}, {remaining_ms} left")
        }
        Answer::Forbidden(resource) => format!("forbidden on {resource}"),
        Answer::Swapped { done } => format!("swapped: {done}"),
        Answer::Rotated { epoch } => format!("epoch {epoch}"),
        Answer::Pulsed => "pulsed".into(),
        Answer::Refused(no) => refusal(no),
    }
}

fn claim(claim: &ClaimAnswer) -> String {
    let state = match claim.state {
        ClaimState::Waiting { position } => format!("waits at {position}"),
        ClaimState::Held { token } => {
            let slot = claim.slot.map_or_else(String::new, |slot| format!(" on slot {slot}"));
            format!("held #{token}{slot}")
        }
    };
    format!("{} {state} for {}", claim.holder, claim.valid_for_ms)
}

fn refusal(refusal: &Refusal) -> String {
    let reason = refusal.reason();
    match refusal {
        Refusal::Held { by: Some(by), .. } => format!(
            "{reason} by {} #{} for {} and another {}, {} waiting",
            by.holder, by.token, by.held_for_ms, by.ends_in_ms, by.queue_length
        ),
        Refusal::Ended { why } => format!("{reason} {why}"),
        Refusal::RequestReused { field } => format!("{reason} {field}"),
        Refusal::KindMismatch { has_slots, .. } => format!("{reason} slots: {has_slots}"),
        Refusal::InLockDelay { remaining_ms, .. } => format!("{reason} {remaining_ms}"),
        Refusal::NotHolder { token }
        | Refusal::NotOwner { token }
        | Refusal::SharedToken { token }
        | Refusal::TokenNotFound { token } => {
            format!("{reason} #{token}")
        }
        Refusal::WrongResource { actual: Some(actual), .. } => format!("{reason} of {actual}"),
        Refusal::TooManyClaims { reached }
        | Refusal::TooManyNotes { reached }
        | Refusal::TooManyWaiters { reached, .. } => {
            let whose = if reached.per_caller { " per caller" } else { "" };
            format!("{reason} {}{whose} of {}", reached.limit, reached.name)
        }
        Refusal::GracePeriod { remaining_ms } => format!("{reason} {remaining_ms}"),
        Refusal::TtlTooLong { ttl_max_ms, .. } => format!("{reason} {ttl_max_ms}"),
        Refusal::LockDelayTooLong { lock_delay_max_ms, .. } => {
            format!("{reason} {lock_delay_max_ms}")
        }
        _ => reason.into(),
    }
}

fn event(event: &Event) -> String {
    let what = match &event.kind {
        EventKind::Granted { token, deadline, .. } => format!("#{token} until {}", deadline.0),
        EventKind::Queued { position, .. } => format!("queued at {position}"),
        EventKind::NoteSet { .. } => format!("says {:?}", event.note.as_str()),
        EventKind::Disconnected => "disconnected".to_owned(),
        EventKind::Reconnected => "reconnected".to_owned(),
        EventKind::Revoked { .. } => "revoked".to_owned(),
        EventKind::Ended { why, .. } => format!("{why}"),
    };
    format!("-> {} {what}", event.holder)
}
