//! `leasehold get`: shows one resource.

use std::collections::BTreeMap;
use std::time::Duration;

use leasehold_client::{ResourceStatus, WaitingStatus};
use leasehold_types::{
    ClaimAnswer, ClaimState, LeaseInLockDelay, LeaseKind, Note, PrincipalName, SlotMap,
};
use serde::Serialize;

use crate::common::Common;
use crate::exit::{Exit, Failure};
use crate::output::{Format, Show, format_duration, ms, say};

/// Show who holds a resource, and who waits for it
///
/// Text: one line for each lease, each lock-delay and each waiting claim. The columns are resource,
/// token, holder, time left, queue length, kind and note, separated by tabs; "-" stands for none.
/// An exclusive lease without a note has only the first five. With the `force` permission, an
/// eighth column has the owner's principal, unless the owner is anonymous. A terminal gets a table
/// with a header instead. Grants skip a waiting claim that is "disconnected", until its client is
/// back.
///
/// A holder of several slots, such as a worker with its shards, gets one line with the slot count.
/// Another line lists the slots without an owner. NAME#3 shows slot 3 alone.
///
/// JSON: resource, held, holder_count, queue_length, lock_delay_count, lock_delay_ends_in_ms,
/// held_for_ms, and these fields of the oldest lease: token, holder, principal, ttl_ms, ends_in_ms,
/// revoked, kind, slot, slots and note; null for none. The lists other_leases, lock_delays and
/// queue have at most 100 claims each. Claims in the queue also have waited_for_ms and
/// disconnected. slot_map has slots, holders (each with its slots), unowned, and complete_below
/// (the map is truncated after 4,096 leases).
#[derive(Debug, clap::Args)]
#[command(after_long_help = "\
Examples:
  leasehold get jobs/nightly
  leasehold get 'orders#200'        # the owner of one shard
  leasehold --output json get jobs/nightly | jq .token")]
pub(crate) struct GetArgs {
    /// Name of the resource, or of one slot
    name: String,
}

pub(super) const HEADER: &str = "RESOURCE\tTOKEN\tHOLDER\tENDS IN\tWAITING\tKIND\tNOTE\tPRINCIPAL";

/// The kind and the note of a claim, as `get`, `list` and `watch` print them.
#[derive(Debug, Default, Serialize)]
pub(super) struct KindAndNote {
    kind: Option<&'static str>,
    slot: Option<u32>,
    slots: Option<u32>,
    note: Option<String>,
}

impl KindAndNote {
    pub(super) fn new(kind: LeaseKind, slot: Option<u32>, note: &Note) -> Self {
        let slots = match kind {
            LeaseKind::Slot { of } => Some(of.get()),
            LeaseKind::Exclusive | LeaseKind::Shared => None,
        };
        Self {
            kind: Some(kind.name()),
            slot,
            slots,
            note: (!note.is_empty()).then(|| note.to_string()),
        }
    }

    fn kind(&self) -> String {
        match (self.slot, self.slots) {
            (Some(slot), Some(slots)) => format!("slot {slot} of {slots}"),
            (None, Some(slots)) => format!("slot of {slots}"),
            (_, None) => self.kind.unwrap_or_default().to_owned(),
        }
    }

    /// The two columns, each after a tab. Empty for an exclusive claim without a note.
    pub(super) fn text(&self) -> String {
        let is_exclusive = self.kind.is_none_or(|kind| kind == LeaseKind::Exclusive.name());
        match self.note.as_deref() {
            None if is_exclusive => String::new(),
            note => format!("\t{}\t{}", self.kind(), note.unwrap_or("-")),
        }
    }
}

#[derive(Debug, Default, Serialize)]
struct ClaimColumns {
    token: Option<u64>,
    holder: Option<String>,
    principal: Option<String>,
    ttl_ms: Option<u64>,
    ends_in_ms: Option<u64>,
    revoked: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    waited_for_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    disconnected: Option<bool>,
    #[serde(flatten)]
    terms: KindAndNote,
}

fn visible_principal(principal: &PrincipalName) -> Option<String> {
    Some(principal.to_string()).filter(|name| !name.is_empty())
}

impl ClaimColumns {
    fn from_lock_delay(lease: &LeaseInLockDelay) -> Self {
        Self {
            token: Some(lease.token.get()),
            holder: Some(lease.holder.to_string()),
            principal: visible_principal(&lease.principal),
            ttl_ms: None,
            ends_in_ms: Some(lease.ends_in_ms),
            revoked: false,
            waited_for_ms: None,
            disconnected: None,
            terms: KindAndNote { slot: lease.slot, ..KindAndNote::default() },
        }
    }

    fn from_waiting(waiting: &WaitingStatus) -> Self {
        let waited_for_ms = Some(ms(waiting.waited_for));
        let claim = Self::new(&waiting.claim, &Note::default(), &waiting.principal);
        Self { waited_for_ms, disconnected: Some(waiting.claim.is_disconnected), ..claim }
    }

    fn new(claim: &ClaimAnswer, note: &Note, principal: &PrincipalName) -> Self {
        let token = match claim.state {
            ClaimState::Held { token } => Some(token.get()),
            ClaimState::Waiting { .. } => None,
        };
        Self {
            token,
            holder: Some(claim.holder.to_string()),
            principal: visible_principal(principal),
            ttl_ms: Some(claim.ttl.as_ms()),
            ends_in_ms: token.map(|_| claim.valid_for_ms),
            revoked: claim.is_revoked,
            waited_for_ms: None,
            disconnected: None,
            terms: KindAndNote::new(claim.kind, claim.slot, note),
        }
    }
}

/// A resource with its oldest lease, as `list` prints it.
#[derive(Debug, Serialize)]
pub(super) struct Resource {
    resource: String,
    held: bool,
    #[serde(flatten)]
    lease: ClaimColumns,
    held_for_ms: Option<u64>,
    queue_length: u64,
    holder_count: u64,
    lock_delay_count: u64,
    lock_delay_ends_in_ms: Option<u64>,
}

impl From<&ResourceStatus> for Resource {
    fn from(status: &ResourceStatus) -> Self {
        let ResourceStatus { lease, note, principal, .. } = status;
        let lease = lease.as_ref().map(|lease| ClaimColumns::new(lease, note, principal));
        Self {
            resource: status.resource.to_string(),
            held: lease.is_some(),
            lease: ClaimColumns {
                principal: visible_principal(principal),
                ..lease.unwrap_or_default()
            },
            held_for_ms: status.held_for.map(ms),
            queue_length: status.queue_length,
            holder_count: status.holder_count,
            lock_delay_count: status.lock_delay_count,
            lock_delay_ends_in_ms: status.lock_delay_ends_in.map(ms),
        }
    }
}

impl Resource {
    fn first_columns(&self, claim: &ClaimColumns) -> String {
        let none = || "-".to_owned();
        [
            self.resource.clone(),
            claim.token.map_or_else(none, |token| token.to_string()),
            claim.holder.clone().unwrap_or_else(none),
            claim.ends_in_ms.map_or_else(none, |ms| format_duration(Duration::from_millis(ms))),
            self.queue_length.to_string(),
        ]
        .join("\t")
    }

    fn line(&self, claim: &ClaimColumns, kind: &str) -> String {
        let note = claim.terms.note.as_deref().unwrap_or("-");
        let owner = claim.principal.as_ref().map(|name| format!("\t{name}")).unwrap_or_default();
        format!("{}\t{kind}\t{note}{owner}", self.first_columns(claim))
    }

    fn lease_line(&self, lease: &ClaimColumns) -> String {
        match lease.principal {
            _ if lease.revoked => self.line(lease, &format!("revoked: {}", lease.terms.kind())),
            Some(_) => self.line(lease, &lease.terms.kind()),
            None => self.first_columns(lease) + &lease.terms.text(),
        }
    }

    fn waiting_line(&self, claim: &ClaimColumns) -> String {
        let state = if claim.disconnected == Some(true) { "disconnected" } else { "waits" };
        self.line(claim, &format!("{state}: {}", claim.terms.kind()))
    }

    fn lock_delay_line(&self, lease: &ClaimColumns) -> String {
        let slot = lease.terms.slot.map(|slot| format!(": slot {slot}")).unwrap_or_default();
        self.line(lease, &format!("in lock-delay{slot}"))
    }
}

impl Show for Resource {
    fn text(&self) -> String {
        let principal = self.lease.principal.clone();
        match self.lock_delay_ends_in_ms.filter(|_| !self.held) {
            None => self.lease_line(&self.lease),
            ends_in_ms => {
                self.lock_delay_line(&ClaimColumns { ends_in_ms, principal, ..Default::default() })
            }
        }
    }
}

/// One claim, as `list --principal` prints it. `held` says whether this claim is a lease.
#[derive(Debug, Serialize)]
pub(super) struct OwnedClaim(Resource);

impl From<&ResourceStatus> for OwnedClaim {
    fn from(status: &ResourceStatus) -> Self {
        let waiting = status.queue.first().map(ClaimColumns::from_waiting);
        let other =
            waiting.or_else(|| status.lock_delays.first().map(ClaimColumns::from_lock_delay));
        let resource = Resource::from(status);
        Self(Resource { lease: other.unwrap_or(resource.lease), ..resource })
    }
}

impl Show for OwnedClaim {
    fn text(&self) -> String {
        let Self(resource @ Resource { held, lease: claim, .. }) = self;
        match (held, claim.token) {
            (true, _) => resource.lease_line(claim),
            (false, Some(_)) => resource.lock_delay_line(claim),
            (false, None) => resource.waiting_line(claim),
        }
    }
}

/// A resource with its other leases and its queue, as `get` prints it.
#[derive(Debug, Serialize)]
struct ResourceDetails {
    #[serde(flatten)]
    resource: Resource,
    other_leases: Vec<ClaimColumns>,
    lock_delays: Vec<ClaimColumns>,
    queue: Vec<ClaimColumns>,
    slot_map: Option<SlotColumns>,
}

#[derive(Debug, Serialize)]
struct SlotColumns {
    slots: u32,
    complete_below: u32,
    holders: BTreeMap<String, Vec<u32>>,
    unowned: Vec<u32>,
}

impl From<&SlotMap> for SlotColumns {
    fn from(map @ &SlotMap { slots, complete_below, .. }: &SlotMap) -> Self {
        let holders = map.holders.iter().map(|(name, slots)| (name.to_string(), slots.clone()));
        Self { slots, complete_below, holders: holders.collect(), unowned: map.unowned().collect() }
    }
}

impl ResourceDetails {
    /// One line for each holder, and one for the slots without an owner.
    fn slot_lines(&self, map: &SlotColumns) -> Vec<String> {
        let Self { resource, other_leases, .. } = self;
        let summary = |holder: Option<&String>, slots: &[u32], note| {
            let terms = KindAndNote { note, ..Default::default() };
            let claim = ClaimColumns { holder: holder.cloned(), terms, ..Default::default() };
            resource.line(&claim, &format!("{} of {} slots", slots.len(), map.slots))
        };
        let mut lines = Vec::new();
        for (holder, slots) in &map.holders {
            let leases = [&resource.lease].into_iter().chain(other_leases);
            let leases = Vec::from_iter(leases.filter(|it| it.holder.as_ref() == Some(holder)));
            // List the leases separately if their principals differ, because a summary would hide a
            // client that uses another client's holder name.
            let is_mixed = leases.windows(2).any(|pair| pair[0].principal != pair[1].principal);
            let shown = if is_mixed || slots.len() == 1 { &leases[..] } else { &[] };
            lines.extend(shown.iter().map(|lease| resource.lease_line(lease)));
            lines.extend((shown.len() < slots.len()).then(|| summary(Some(holder), slots, None)));
        }
        // Lock-delays have lines of their own.
        let is_closed = |slot: &u32| self.lock_delays.iter().any(|it| it.terms.slot == Some(*slot));
        if !map.unowned.iter().all(is_closed) {
            let note = format!("no owner: {}", format_ranges(&map.unowned));
            lines.push(summary(None, &map.unowned, Some(note)));
        }
        lines
    }
}

/// Formats ascending numbers as ranges, such as `0-3, 7`.
fn format_ranges(numbers: &[u32]) -> String {
    let runs = numbers.chunk_by(|number, next| number + 1 == *next).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        _ => run[0].to_string(),
    });
    Vec::from_iter(runs).join(", ")
}

impl Show for ResourceDetails {
    fn text(&self) -> String {
        let Self { resource, other_leases, lock_delays, queue, slot_map } = self;
        let first = (resource.held || lock_delays.is_empty()).then(|| resource.text());
        let others = other_leases.iter().map(|lease| resource.lease_line(lease));
        let mut lines = match slot_map {
            Some(map) => self.slot_lines(map),
            None => first.into_iter().chain(others).collect(),
        };
        lines.extend(lock_delays.iter().map(|lease| resource.lock_delay_line(lease)));
        lines.extend(queue.iter().map(|claim| resource.waiting_line(claim)));
        lines.join("\n")
    }
}

pub(crate) async fn run(common: &Common, args: &GetArgs) -> Result<Exit, Failure> {
    let status = common.client()?.get(&args.name).await?;
    let ResourceStatus {
        other_leases, queue, holder_count, queue_length, lock_delay_count, ..
    } = &status;
    let details = ResourceDetails {
        resource: Resource::from(&status),
        lock_delays: status.lock_delays.iter().map(ClaimColumns::from_lock_delay).collect(),
        other_leases: other_leases
            .iter()
            .map(|other| ClaimColumns::new(&other.lease, &other.note, &other.principal))
            .collect(),
        queue: queue.iter().map(ClaimColumns::from_waiting).collect(),
        slot_map: status.slot_map.as_ref().map(SlotColumns::from),
    };
    common.output.show_table(HEADER, &[details])?;
    let shown = match &status.slot_map {
        Some(map) => map.holders.values().map(Vec::len).sum(),
        None => other_leases.len() + 1,
    };
    let is_cut = *holder_count > shown as u64
        || *queue_length > queue.len() as u64
        || *lock_delay_count > status.lock_delays.len() as u64;
    if is_cut && common.output == Format::Text {
        say(&format!(
            "leasehold: the output is truncated; the resource has {holder_count} leases, \
             {lock_delay_count} lock-delays and {queue_length} waiting claims"
        ));
    }
    Ok(Exit::Done)
}
