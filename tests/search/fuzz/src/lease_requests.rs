//! All requests to the lease server. A request is accepted if and only if a naive reference
//! validator accepts it. A refusal names a wrong field. An accepted request survives validation and
//! an encoding round trip.

use std::fmt::Debug;

use leasehold_api::pb::lease::v1 as pb;
use leasehold_api::pb::lease::v1::session_request::Command as Wire;
use leasehold_api::{
    CheckedCancel, CheckedList, CheckedRelease, CheckedSetNote, CheckedWatch, RENEW_ITEMS_MAX,
    acquire_from_wire, renew_from_wire,
};
use leasehold_client::fuzz::Command;
use leasehold_client::fuzz::request;
use leasehold_types::{BadField, Caller, FencingToken, ResourceName, Revision};
use prost::Message;

use crate::input::{is_request_id, is_text};

const DAY_MS: i128 = 86_400_000;

/// The first byte selects the kind of request.
pub fn check(bytes: &[u8]) {
    let Some((kind, body)) = bytes.split_first() else { return };
    match kind % 8 {
        0 => read(body, acquire),
        1 => read(body, renew),
        2 => read(body, release),
        3 => read(body, cancel),
        4 => read(body, get),
        5 => read(body, list),
        6 => read(body, watch),
        _ => read(body, set_note),
    }
}

/// Reads a message, and checks that it survives an encoding round trip.
pub(crate) fn read<M: Message + Default + PartialEq + Debug>(body: &[u8], then: impl FnOnce(M)) {
    let Ok(message) = M::decode(body) else { return };
    let again = M::decode(&message.encode_to_vec()[..]).expect("what was written can be read");
    assert_eq!(again, message);
    then(message);
}

/// Checks that a request is accepted if and only if no field is wrong, and that a refusal names a
/// wrong field.
pub(crate) fn check_validation<T>(checked: Result<T, BadField>, wrong: &[String]) -> Option<T> {
    match checked {
        Ok(checked) => {
            assert!(wrong.is_empty(), "accepted in spite of {wrong:?}");
            Some(checked)
        }
        Err(bad) => {
            assert!(wrong.contains(&bad.field.to_string()), "{bad}, but wrong are {wrong:?}");
            None
        }
    }
}

/// The names of the wrong fields.
pub(crate) fn invalid_fields<const N: usize>(fields: [(&str, bool); N]) -> Vec<String> {
    let wrong = fields.into_iter().filter(|(_, good)| !good);
    wrong.map(|(name, _)| name.to_owned()).collect()
}

fn nanoseconds(raw: &prost_types::Duration) -> Option<i128> {
    let good = raw.seconds >= 0 && (0..1_000_000_000).contains(&raw.nanos);
    good.then(|| i128::from(raw.seconds) * 1_000_000_000 + i128::from(raw.nanos))
}

fn is_ttl(raw: Option<&prost_types::Duration>) -> bool {
    let ns = raw.and_then(nanoseconds);
    ns.is_some_and(|ns| (1..=DAY_MS).contains(&(ns / 1_000_000)))
}

fn is_wait(raw: Option<&prost_types::Duration>) -> bool {
    raw.is_none_or(|raw| nanoseconds(raw).is_some_and(|ns| ns <= DAY_MS * 1_000_000))
}

pub(crate) fn invalid_acquire_fields(raw: &pb::AcquireRequest) -> Vec<String> {
    let is_slot = raw.kind() == pb::LeaseKind::Slot;
    let stem = raw.resource.trim_end_matches(|c: char| c.is_ascii_digit());
    let names_a_slot = stem.ends_with('#') && stem != raw.resource;
    invalid_fields([
        ("resource", is_text(&raw.resource, 1, if is_slot { 200 } else { 256 }) && !names_a_slot),
        ("kind", (0..=3).contains(&raw.kind)),
        ("slots", is_slot == (raw.slots > 0) && raw.slots <= 1_000_000),
        ("lock_delay", is_wait(raw.lock_delay.as_ref())),
        ("hold_at_least", is_wait(raw.hold_at_least.as_ref())),
        ("note", is_text(&raw.note, 0, 1_024)),
        ("holder", is_text(&raw.holder, 0, 256)),
        ("request_id", is_request_id(&raw.request_id)),
        ("ttl", is_ttl(raw.ttl.as_ref())),
        ("wait", is_wait(raw.wait.as_ref())),
    ])
}

fn acquire(raw: pb::AcquireRequest) {
    let wrong = invalid_acquire_fields(&raw);
    let Some(checked) = check_validation(acquire_from_wire(raw.clone(), Caller::NODE), &wrong)
    else {
        return;
    };
    assert_eq!(checked.resource.as_str(), raw.resource);
    assert!(
        !raw.wait
            .is_some_and(|wait| wait.seconds + i64::from(wait.nanos) > 0 && checked.wait.is_none())
    );
    let sent = request(1, Command::Acquire(checked.clone()));
    let Some(Wire::Acquire(sent)) = sent.command else { panic!("another command") };
    assert_eq!(acquire_from_wire(*sent, Caller::NODE), Ok(checked));
}

fn renew(raw: pb::RenewRequest) {
    let count = raw.tokens.len() + raw.request_ids.len();
    let mut wrong = Vec::new();
    if !(1..=RENEW_ITEMS_MAX).contains(&count) {
        wrong.push("tokens".to_owned());
    }
    let zero = raw.tokens.iter().enumerate().filter(|(_, token)| **token == 0);
    wrong.extend(zero.map(|(at, _)| format!("tokens[{at}]")));
    let invalid = raw.request_ids.iter().enumerate().filter(|(_, id)| !is_request_id(id));
    wrong.extend(invalid.map(|(at, _)| format!("request_ids[{at}]")));
    let Some(checked) = check_validation(renew_from_wire(raw.clone(), Caller::NODE), &wrong) else {
        return;
    };
    let tokens = checked.tokens.iter().map(|token| token.get()).collect();
    let ids = checked.requests.iter().map(|id| id.as_bytes().to_vec().into()).collect();
    assert_eq!(pb::RenewRequest { tokens, request_ids: ids, ..raw }, raw);
}

fn release(raw: pb::ReleaseRequest) {
    let wrong =
        invalid_fields([("resource", is_text(&raw.resource, 1, 256)), ("token", raw.token != 0)]);
    let Some(checked) = check_validation(CheckedRelease::try_from(raw.clone()), &wrong) else {
        return;
    };
    let CheckedRelease { resource, token, work_stopped, is_abandoned } = checked;
    let back = pb::ReleaseRequest {
        resource: resource.to_string(),
        token: token.get(),
        work_stopped,
        is_abandoned,
    };
    assert_eq!(back, raw);
    assert_eq!(FencingToken::new(raw.token), Some(token));
}

fn cancel(raw: pb::CancelRequest) {
    let wrong = invalid_fields([("request_id", is_request_id(&raw.request_id))]);
    let Some(checked) = check_validation(CheckedCancel::try_from(raw.clone()), &wrong) else {
        return;
    };
    assert_eq!(checked.request.as_bytes()[..], raw.request_id[..]);
}

fn set_note(raw: pb::SetNoteRequest) {
    let wrong = invalid_fields([
        ("request_id", is_request_id(&raw.request_id)),
        ("note", is_text(&raw.note, 0, 1_024)),
    ]);
    let Some(checked) = check_validation(CheckedSetNote::try_from(raw.clone()), &wrong) else {
        return;
    };
    assert_eq!((checked.note.as_str(), checked.sequence), (&*raw.note, raw.sequence));
}

fn get(raw: pb::GetRequest) {
    let wrong = invalid_fields([("resource", is_text(&raw.resource, 1, 256))]);
    let Some(name) = check_validation(ResourceName::try_from(raw.clone()), &wrong) else { return };
    assert_eq!(name.as_str(), raw.resource);
}

fn list(raw: pb::ListRequest) {
    let wrong = invalid_fields([
        ("prefix", raw.prefix.len() <= 256),
        ("page_size", raw.page_size <= 10_000),
        ("page_token", raw.page_token.is_empty() || is_text(&raw.page_token, 1, 256)),
    ]);
    let Some(checked) = check_validation(CheckedList::try_from(raw.clone()), &wrong) else {
        return;
    };
    let page_size = if raw.page_size == 0 { 100 } else { raw.page_size as usize };
    assert_eq!((checked.prefix.as_str(), checked.page_size), (raw.prefix.as_str(), page_size));
    let after = checked.after.as_ref().map_or("", |name| name.as_str());
    assert_eq!(after, raw.page_token);
}

fn watch(raw: pb::WatchRequest) {
    let wrong = invalid_fields([("prefix", raw.prefix.len() <= 256)]);
    let Some(checked) = check_validation(CheckedWatch::try_from(raw.clone()), &wrong) else {
        return;
    };
    let pb::WatchRequest { prefix, after_revision, exact } = raw;
    assert_eq!(checked, CheckedWatch { prefix, after: after_revision.map(Revision), exact });
}
