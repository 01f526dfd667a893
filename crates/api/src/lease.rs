//! Validates requests to the lease server.

use std::time::Duration;

use leasehold_types::{
    Acquire, BadField, Caller, ClaimOptions, FencingToken, HoldTime, Holder, LeaseKind, LeaseTime,
    LockDelay, Note, Renew, RequestId, ResourceName, Revision, SEMAPHORE_NAME_BYTES_MAX, SlotCount,
    SlotMap, WaitLimit, resource_of_slot,
};

use crate::claim::{kind_from_wire, ttl_from_wire};
use crate::pb::lease::v1 as pb;
use crate::time::std_from_duration;

/// Maximum number of items in one renewal. With the longest names the response has 3 MiB. This fits
/// into the limit of 4 MiB that gRPC libraries have by default.
pub const RENEW_ITEMS_MAX: usize = 5_000;

/// Maximum number of cancels and acquires in one Batch.
pub const BATCH_ITEMS_MAX: usize = 1_000;

/// The number of items in a Batch.
///
/// # Errors
/// [`BadField`] if there are none, or too many.
pub fn check_batch_size(batch: &pb::BatchRequest) -> Result<usize, BadField> {
    match batch.cancels.len() + batch.acquires.len() {
        count @ 1..=BATCH_ITEMS_MAX => Ok(count),
        count => {
            let allowed = "1 to 1,000 cancels and acquires together";
            Err(BadField::new("acquires", format!("{count} items"), allowed))
        }
    }
}

/// The longest time for which a node delays a renewal. While leases exist, the leader writes a log
/// entry this often anyway, so a longer delay would save nothing.
pub const COMMIT_DELAY_MAX: Duration = Duration::from_millis(250);

/// The `max_commit_delay` for a routine renewal of a claim with this ttl.
pub fn routine_commit_delay(ttl: Duration) -> Duration {
    (ttl / 100).min(COMMIT_DELAY_MAX)
}

/// How long a node may delay this renewal: its `max_commit_delay`, but at most
/// [`COMMIT_DELAY_MAX`].
///
/// # Errors
/// [`BadField`] if the field is not a valid duration.
pub fn max_commit_delay_from_wire(raw: &pb::RenewRequest) -> Result<Duration, BadField> {
    let delay = std_from_duration("max_commit_delay", &raw.max_commit_delay.unwrap_or_default())?;
    Ok(delay.min(COMMIT_DELAY_MAX))
}

/// Maximum length of the prefix in a list or watch request, in bytes.
pub const PREFIX_BYTES_MAX: usize = 256;
const LIST_PAGE_DEFAULT: u32 = 100;
const LIST_PAGE_MAX: u32 = 10_000;

/// Checks an Acquire request. The server determines the `caller` itself, because a client could put
/// a false one into the message.
pub fn acquire_from_wire(raw: pb::AcquireRequest, caller: Caller) -> Result<Acquire, BadField> {
    let pb::AcquireRequest {
        resource,
        holder,
        request_id,
        ttl,
        wait,
        kind,
        slots,
        lock_delay,
        note,
        hold_at_least,
        predecessor_id,
    } = raw;
    let wait = match wait {
        None => WaitLimit::NONE,
        Some(raw) => WaitLimit::from_duration(std_from_duration("wait", &raw)?)?,
    };
    let lock_delay = lock_delay.map(|raw| std_from_duration("lock_delay", &raw)).transpose()?;
    let hold = hold_at_least.map(|raw| std_from_duration("hold_at_least", &raw)).transpose()?;
    let kind = kind_from_wire(kind, slots)?;
    Ok(Acquire {
        resource: claimable_name(&resource, kind)?,
        holder: Holder::new(&holder)?,
        request: RequestId::from_slice(&request_id)?,
        ttl: ttl_from_wire(ttl.as_ref())?,
        wait,
        predecessor: predecessor_from_wire(&predecessor_id, wait)?,
        terms: ClaimOptions {
            kind,
            lock_delay: lock_delay.map_or(Ok(LockDelay::NONE), LockDelay::from_duration)?,
            hold_at_least: hold.map_or(Ok(HoldTime::NONE), HoldTime::from_duration)?,
            note: Note::new(&note)?,
        },
        caller,
        principal: Default::default(),
        connection: Default::default(),
    })
}

/// A claim with a predecessor must not wait, because the predecessor can end meanwhile. Its client
/// would then hold resources out of order, which can cause a deadlock.
fn predecessor_from_wire(id: &[u8], wait: WaitLimit) -> Result<Option<RequestId>, BadField> {
    const FIELD: &str = "predecessor_id";
    if id.is_empty() {
        return Ok(None);
    }
    if !wait.is_none() {
        return Err(BadField::new(FIELD, "a request id", "nothing in a request with `wait`"));
    }
    RequestId::from_slice(id).map(Some).map_err(|bad| BadField { field: FIELD.into(), ..bad })
}

/// Checks the name of a resource that a client wants to acquire. Slot names cannot be acquired
/// directly, because stores would fence two different leases under one name.
pub fn claimable_name(name: &str, kind: LeaseKind) -> Result<ResourceName, BadField> {
    let resource = ResourceName::new(name)?;
    if let Some(whole) = resource_of_slot(name) {
        let allowed = format!(
            "a name that does not end in # and a number, because that is a slot of {whole:?}"
        );
        return Err(BadField::new("resource", format!("{name:?}"), allowed));
    }
    if kind.is_slot() && name.len() > SEMAPHORE_NAME_BYTES_MAX {
        let allowed = format!("at most {SEMAPHORE_NAME_BYTES_MAX} bytes for a resource with slots");
        return Err(BadField::new("resource", format!("{} bytes", name.len()), allowed));
    }
    Ok(resource)
}

impl From<SlotMap> for pb::SlotMap {
    fn from(SlotMap { slots, holders, complete_below }: SlotMap) -> Self {
        let holder =
            |(name, slots): (Holder, _)| pb::SlotHolder { holder: name.to_string(), slots };
        Self { slots, holders: holders.into_iter().map(holder).collect(), complete_below }
    }
}

impl TryFrom<pb::SlotMap> for SlotMap {
    type Error = BadField;

    fn try_from(raw: pb::SlotMap) -> Result<Self, BadField> {
        let slots = SlotCount::new(raw.slots.into())?.get();
        let holders = raw.holders.into_iter().map(|it| Ok((Holder::new(&it.holder)?, it.slots)));
        let holders = holders.collect::<Result<_, BadField>>()?;
        Ok(Self { slots, holders, complete_below: raw.complete_below.min(slots) })
    }
}

/// Checks a renewal. `caller` is the client that sent it.
pub fn renew_from_wire(raw: pb::RenewRequest, caller: Caller) -> Result<Renew, BadField> {
    let pb::RenewRequest { tokens, request_ids, max_commit_delay: _ } = raw;
    let count = tokens.len() + request_ids.len();
    if !(1..=RENEW_ITEMS_MAX).contains(&count) {
        let got = format!("{count} items");
        return Err(BadField::new("tokens", got, "1 to 5,000 tokens and request ids together"));
    }
    let tokens = tokens.into_iter().enumerate().map(|(at, token)| {
        FencingToken::from_wire(token)
            .map_err(|bad| BadField { field: format!("tokens[{at}]").into(), ..bad })
    });
    let requests = request_ids.iter().enumerate().map(|(at, id)| {
        RequestId::from_slice(id)
            .map_err(|bad| BadField { field: format!("request_ids[{at}]").into(), ..bad })
    });
    Ok(Renew {
        tokens: tokens.collect::<Result<_, _>>()?,
        requests: requests.collect::<Result<_, _>>()?,
        caller,
    })
}

/// A validated request to release a lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedRelease {
    /// The resource that the token belongs to, according to the client.
    pub resource: ResourceName,
    /// The lease's token.
    pub token: FencingToken,
    /// Whether the client says that its work has stopped.
    pub work_stopped: bool,
    /// Whether the client says that it gave up its work.
    pub is_abandoned: bool,
}

impl TryFrom<pb::ReleaseRequest> for CheckedRelease {
    type Error = BadField;

    fn try_from(raw: pb::ReleaseRequest) -> Result<Self, BadField> {
        let pb::ReleaseRequest { resource, token, work_stopped, is_abandoned } = raw;
        let resource = ResourceName::new(&resource)?;
        Ok(Self { resource, token: FencingToken::from_wire(token)?, work_stopped, is_abandoned })
    }
}

/// A validated request to cancel a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedCancel {
    /// The claim's request id.
    pub request: RequestId,
    /// Whether the client says that its work has stopped.
    pub work_stopped: bool,
    /// Whether the client says that it gave up its work.
    pub is_abandoned: bool,
}

impl TryFrom<pb::CancelRequest> for CheckedCancel {
    type Error = BadField;

    fn try_from(raw: pb::CancelRequest) -> Result<Self, BadField> {
        let pb::CancelRequest { request_id, work_stopped, is_abandoned } = raw;
        Ok(Self { request: RequestId::from_slice(&request_id)?, work_stopped, is_abandoned })
    }
}

/// A validated request to replace the note of a claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedSetNote {
    /// The claim's request id.
    pub request: RequestId,
    /// The new note.
    pub note: Note,
    /// The note's sequence number, or 0.
    pub sequence: u64,
}

impl TryFrom<pb::SetNoteRequest> for CheckedSetNote {
    type Error = BadField;

    fn try_from(raw: pb::SetNoteRequest) -> Result<Self, BadField> {
        let pb::SetNoteRequest { request_id, note, sequence } = raw;
        Ok(Self { request: RequestId::from_slice(&request_id)?, note: Note::new(&note)?, sequence })
    }
}

impl TryFrom<pb::GetRequest> for ResourceName {
    type Error = BadField;

    fn try_from(raw: pb::GetRequest) -> Result<Self, BadField> {
        let pb::GetRequest { resource } = raw;
        Self::new(&resource)
    }
}

/// A validated request for one page of a list.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedList {
    /// The prefix of the resource names.
    pub prefix: String,
    /// Resources per page.
    pub page_size: usize,
    /// The last resource name of the previous page. `None` for the first page.
    pub after: Option<ResourceName>,
    /// In a list of claims: the position within resource `after` at which the page begins.
    pub position: (LeaseTime, Revision),
}

impl TryFrom<pb::ListRequest> for CheckedList {
    type Error = BadField;

    fn try_from(raw: pb::ListRequest) -> Result<Self, BadField> {
        let pb::ListRequest { prefix, page_size, page_token, principal } = raw;
        let parts = split_claim_token(&page_token).filter(|_| !principal.is_empty());
        let (name, position) = parts.unwrap_or((&page_token, Default::default()));
        let after = checked_page_token(name, ResourceName::new)?;
        let prefix = checked_prefix(prefix, PREFIX_BYTES_MAX)?;
        let page_size = checked_page_size(page_size)?;
        Ok(Self { prefix, page_size, after, position })
    }
}

/// The page token of a list of claims. Later pages have lexicographically larger tokens.
pub fn claim_page_token((name, (time, age)): (ResourceName, (LeaseTime, Revision))) -> String {
    format!("{name}\t{:020}.{:020}", time.0, age.0)
}

fn split_claim_token(token: &str) -> Option<(&str, (LeaseTime, Revision))> {
    let (name, position) = token.split_once('\t')?;
    let (time, age) = position.split_once('.')?;
    Some((name, (LeaseTime(time.parse().ok()?), Revision(age.parse().ok()?))))
}

/// Checks the length and the characters of a prefix.
pub fn checked_prefix(prefix: String, bytes_max: usize) -> Result<String, BadField> {
    if prefix.len() > bytes_max {
        let allowed = format!("at most {bytes_max} bytes");
        return Err(BadField::new("prefix", format!("{} bytes", prefix.len()), allowed));
    }
    Ok(prefix)
}

/// Checks a page token, which is the last name or key of the previous page. `None` if it is empty.
pub(crate) fn checked_page_token<T>(
    token: &str,
    check: impl FnOnce(&str) -> Result<T, BadField>,
) -> Result<Option<T>, BadField> {
    let allowed = "an empty string, or the next_page_token of the previous page";
    let after = (!token.is_empty()).then(|| check(token)).transpose();
    after.map_err(|bad| BadField::new("page_token", bad.got, allowed))
}

pub(crate) fn checked_page_size(page_size: u32) -> Result<usize, BadField> {
    match page_size {
        0 => Ok(LIST_PAGE_DEFAULT as usize),
        size if size <= LIST_PAGE_MAX => Ok(size as usize),
        size => {
            let allowed =
                format!("1 to {},000, or 0 for {LIST_PAGE_DEFAULT}", LIST_PAGE_MAX / 1_000);
            Err(BadField::new("page_size", size.to_string(), allowed))
        }
    }
}

/// A validated request to watch events.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CheckedWatch {
    /// The prefix of the resource names.
    pub prefix: String,
    /// Deliver only events after this revision. `None`: deliver events from now on.
    pub after: Option<Revision>,
    /// Whether to match `prefix` as an exact resource name.
    pub exact: bool,
}

impl TryFrom<pb::WatchRequest> for CheckedWatch {
    type Error = BadField;

    fn try_from(raw: pb::WatchRequest) -> Result<Self, BadField> {
        let pb::WatchRequest { prefix, after_revision, exact } = raw;
        let prefix = checked_prefix(prefix, PREFIX_BYTES_MAX)?;
        Ok(Self { prefix, after: after_revision.map(Revision), exact })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_types::Duration;

    fn good() -> pb::AcquireRequest {
        pb::AcquireRequest {
            resource: "r".into(),
            holder: "h".into(),
            request_id: vec![1; 16].into(),
            ttl: Some(Duration { seconds: 10, nanos: 0 }),
            ..Default::default()
        }
    }

    #[test]
    fn acquire_validation_reports_the_invalid_field() {
        let duration = |seconds, nanos| Some(Duration { seconds, nanos });
        assert!(acquire_from_wire(good(), Caller::NODE).is_ok());
        let (shared, slot) = (pb::LeaseKind::Shared.into(), pb::LeaseKind::Slot.into());
        let long = "x".repeat(201);
        let cases = [
            (pb::AcquireRequest { resource: "pool#3".into(), ..good() }, "resource"),
            (pb::AcquireRequest { resource: long, kind: slot, slots: 2, ..good() }, "resource"),
            (pb::AcquireRequest { kind: 9, ..good() }, "kind"),
            (pb::AcquireRequest { slots: 2, ..good() }, "slots"),
            (pb::AcquireRequest { kind: shared, slots: 2, ..good() }, "slots"),
            (pb::AcquireRequest { kind: slot, ..good() }, "slots"),
            (pb::AcquireRequest { kind: slot, slots: 1_000_001, ..good() }, "slots"),
            (pb::AcquireRequest { lock_delay: duration(86_401, 0), ..good() }, "lock_delay"),
            (pb::AcquireRequest { hold_at_least: duration(86_401, 0), ..good() }, "hold_at_least"),
            (pb::AcquireRequest { note: "x".repeat(1_025), ..good() }, "note"),
            (pb::AcquireRequest { resource: String::new(), ..good() }, "resource"),
            (pb::AcquireRequest { resource: "x".repeat(257), ..good() }, "resource"),
            (pb::AcquireRequest { holder: "x".repeat(257), ..good() }, "holder"),
            (pb::AcquireRequest { holder: "a\u{0}".into(), ..good() }, "holder"),
            (pb::AcquireRequest { request_id: vec![1; 15].into(), ..good() }, "request_id"),
            (pb::AcquireRequest { ttl: None, ..good() }, "ttl"),
            (pb::AcquireRequest { ttl: duration(0, 0), ..good() }, "ttl"),
            (pb::AcquireRequest { ttl: duration(-1, 0), ..good() }, "ttl"),
            (pb::AcquireRequest { ttl: duration(1, -1), ..good() }, "ttl"),
            (pb::AcquireRequest { ttl: duration(i64::MAX, 999_999_999), ..good() }, "ttl"),
            (pb::AcquireRequest { wait: duration(-1, 0), ..good() }, "wait"),
            (pb::AcquireRequest { wait: duration(86_401, 0), ..good() }, "wait"),
        ];
        for (request, field) in cases {
            let bad = acquire_from_wire(request, Caller::NODE).expect_err(field);
            assert_eq!(bad.field, field);
        }
    }

    #[test]
    fn renew_validation_reports_the_index_of_the_invalid_item() {
        let renew =
            pb::RenewRequest { tokens: vec![1, 0], request_ids: vec![], max_commit_delay: None };
        assert_eq!(renew_from_wire(renew, Caller::NODE).expect_err("zero").field, "tokens[1]");
        let renew = pb::RenewRequest {
            tokens: vec![],
            request_ids: vec![vec![1; 3].into()],
            max_commit_delay: None,
        };
        assert_eq!(
            renew_from_wire(renew, Caller::NODE).expect_err("short").field,
            "request_ids[0]"
        );
        let empty = pb::RenewRequest::default();
        assert_eq!(renew_from_wire(empty, Caller::NODE).expect_err("nothing").field, "tokens");
        let many = pb::RenewRequest {
            tokens: vec![1; 5_001],
            request_ids: vec![],
            max_commit_delay: None,
        };
        assert_eq!(renew_from_wire(many, Caller::NODE).expect_err("too many").field, "tokens");
    }

    #[test]
    fn the_page_size_defaults_to_100_and_is_limited_to_10000() {
        let checked = |page_size| {
            let request = pb::ListRequest { page_size, ..Default::default() };
            CheckedList::try_from(request).map(|list| list.page_size)
        };
        assert_eq!(checked(0), Ok(100));
        assert_eq!(checked(10_000), Ok(10_000));
        let refusal = BadField::new("page_size", "10001", "1 to 10,000, or 0 for 100");
        assert_eq!(checked(10_001), Err(refusal));
        let long = pb::ListRequest { prefix: "x".repeat(257), ..Default::default() };
        assert_eq!(CheckedList::try_from(long).expect_err("too long").field, "prefix");
    }
}
