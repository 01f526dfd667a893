//! The known times of each lease: its promised validity, and when it was live, released or ended.

use std::collections::{BTreeMap, HashMap};

use super::History;
use super::grants::Grant;
use super::record::{ClaimState, Outcome, OutcomeKind, Record, Token};
use super::running_max::RunningMax;

/// A time, with the line that proves it.
pub(crate) type TimeAndLine = (u64, usize);

/// Returns `valid_for` minus the safety margin. The clocks of the leader and of the holder may each
/// drift by 0.1 %, and lease time has a resolution of 1 ms.
pub fn safe_validity_ns(valid_for_ms: u64) -> u64 {
    const RESOLUTION_NS: u64 = 2_000_000;
    valid_for_ms.saturating_mul(998_000).saturating_sub(RESOLUTION_NS)
}

/// The known times of one lease.
#[derive(Debug, Default)]
pub(crate) struct LeaseTimes<'a> {
    /// The latest end of validity that a response promised.
    pub(crate) promised: Option<TimeAndLine>,
    /// The lease was live at this time or later.
    pub(crate) alive: Option<TimeAndLine>,
    /// The lease had ended by this time.
    pub(crate) ended: Option<TimeAndLine>,
    /// Calls that ended the lease or may have done so, with the client and the time of the call.
    pub(crate) given_up: Vec<(&'a str, TimeAndLine)>,
    /// Calls that found the lease already ended.
    pub(crate) too_late: Vec<(&'a str, TimeAndLine)>,
}

impl<'a> LeaseTimes<'a> {
    fn ended_by(&mut self, at: TimeAndLine) {
        self.ended = Some(self.ended.map_or(at, |ended| ended.min(at)));
    }

    fn alive_at(&mut self, at: TimeAndLine) {
        self.alive = self.alive.max(Some(at));
    }

    /// Records a release or a cancel. `found` says whether the lease was still live, if that is
    /// known.
    fn give_up(
        &mut self,
        client: &'a str,
        invoked_ns: u64,
        answered_ns: Option<u64>,
        line: usize,
        found: Option<bool>,
    ) {
        let call = (client, (invoked_ns, line));
        if found == Some(true) {
            self.alive_at(call.1);
        }
        if found != Some(false) {
            self.given_up.push(call);
            return;
        }
        self.too_late.push(call);
        if let Some(answered_ns) = answered_ns {
            self.ended_by((answered_ns, line));
        }
    }
}

pub(crate) fn lease_times<'a>(
    history: &'a History,
    grants: &BTreeMap<Token, Grant<'a>>,
    token_of: &HashMap<&'a str, Token>,
) -> BTreeMap<Token, LeaseTimes<'a>> {
    let mut lease_times = BTreeMap::new();
    for line in &history.lines {
        note(token_of, line.number, &line.record, &mut lease_times);
    }
    note_successors(grants, &mut lease_times);
    note_free_reads(history, grants, &mut lease_times);
    lease_times
}

fn note<'a>(
    token_of: &HashMap<&'a str, Token>,
    line: usize,
    record: &'a Record,
    lease_times: &mut BTreeMap<Token, LeaseTimes<'a>>,
) {
    let refused = record.outcome_kind() == Some(OutcomeKind::Refused);
    match record {
        Record::Acquire(call) => {
            promise(lease_times, call.invoked_ns, line, &call.outcome);
            if let Some(token) = call.outcome.refused().and_then(|no| no.held_token) {
                lease_times.entry(token).or_default().alive_at((call.invoked_ns, line));
            }
        }
        Record::Renew(call) => match (call.token, call.answered_ns) {
            (Some(token), Some(answered)) if call.outcome.refuses("NOT_HOLDER") => {
                lease_times.entry(token).or_default().ended_by((answered, line));
            }
            _ => promise(lease_times, call.invoked_ns, line, &call.outcome),
        },
        Record::Release(call) if !refused => {
            let found = call.outcome.ok().map(|answer| answer.was_held);
            let times = lease_times.entry(call.token).or_default();
            times.give_up(&call.client, call.invoked_ns, call.answered_ns, line, found);
        }
        Record::Cancel(call) if !refused => {
            let Some(token) = token_of.get(call.request_id.as_str()) else { return };
            let found = call.outcome.ok().map(|answer| answer.was_live);
            let times = lease_times.entry(*token).or_default();
            times.give_up(&call.client, call.invoked_ns, call.answered_ns, line, found);
        }
        Record::Get(call) => {
            if let Some(token) = call.outcome.ok().and_then(|seen| seen.token) {
                lease_times.entry(token).or_default().alive_at((call.invoked_ns, line));
            }
        }
        _ => {}
    }
}

fn promise(
    lease_times: &mut BTreeMap<Token, LeaseTimes<'_>>,
    invoked_ns: u64,
    line: usize,
    outcome: &Outcome<ClaimState>,
) {
    let Some(claim) = outcome.ok() else { return };
    let Some(token) = claim.token else { return };
    let times = lease_times.entry(token).or_default();
    times.alive_at((invoked_ns, line));
    let Some(valid_for_ms) = claim.valid_for_ms else { return };
    let until = invoked_ns.saturating_add(safe_validity_ns(valid_for_ms));
    times.promised = times.promised.max(Some((until, line)));
}

/// When a later lease of the same resource is known, the earlier ones have ended.
fn note_successors(
    grants: &BTreeMap<Token, Grant<'_>>,
    lease_times: &mut BTreeMap<Token, LeaseTimes<'_>>,
) {
    let mut next: BTreeMap<&str, TimeAndLine> = BTreeMap::new();
    for grant in grants.values().rev() {
        let known = (grant.known_ns, grant.known_line);
        let first = next.entry(grant.resource).or_insert((u64::MAX, 0));
        if first.0 < u64::MAX {
            lease_times.entry(grant.token).or_default().ended_by(*first);
        }
        *first = known.min(*first);
    }
}

/// When a read finds a resource free, the last lease that was known before the read has ended.
fn note_free_reads(
    history: &History,
    grants: &BTreeMap<Token, Grant<'_>>,
    lease_times: &mut BTreeMap<Token, LeaseTimes<'_>>,
) {
    let mut known: BTreeMap<&str, Vec<(u64, Token)>> = BTreeMap::new();
    for grant in grants.values() {
        known.entry(grant.resource).or_default().push((grant.known_ns, grant.token));
    }
    let known: BTreeMap<&str, RunningMax<Token>> =
        known.into_iter().map(|(resource, known)| (resource, RunningMax::new(known))).collect();
    for line in &history.lines {
        let Record::Get(call) = &line.record else { continue };
        let (Some(seen), Some(answered)) = (call.outcome.ok(), call.answered_ns) else { continue };
        let before = known.get(call.resource.as_str());
        let last = before.and_then(|known| known.before(call.invoked_ns));
        if let (None, Some(token)) = (seen.token, last) {
            lease_times.entry(token).or_default().ended_by((answered, line.number));
        }
    }
}
