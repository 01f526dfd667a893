//! Rules (b), (c) and (d): which tokens the store may accept and refuse. Uses only times.

use std::collections::HashMap;

use super::super::running_max::RunningMax;
use super::violation;
use crate::index::IndexedHistory;
use crate::record::{OutcomeKind, Record, RefusalDetails, Span, Token};
use crate::report::Violation;

/// A token sent to a store, in a write or in a read that raises the mark.
#[derive(Clone, Copy, Debug)]
struct FencedCall<'a> {
    line: usize,
    place: (&'a str, &'a str),
    token: Token,
    /// The sequence number of a write, or 0 for a read.
    sequence: u64,
    span: Span,
    outcome_kind: OutcomeKind,
    refused: Option<&'a RefusalDetails>,
}

impl FencedCall<'_> {
    fn mark(&self) -> (Token, u64, usize) {
        (self.token, self.sequence, self.line)
    }

    /// Whether the store has raised the mark to this token. Some refused writes raise the mark,
    /// too.
    fn raised(&self) -> bool {
        let refused = self.refused.map(|refused| refused.reason.as_str());
        self.outcome_kind == OutcomeKind::Ok
            || matches!(refused, Some("VERSION_MISMATCH" | "VALUE_TOO_LARGE"))
    }
}

type Marks<'a> = HashMap<(&'a str, &'a str), RunningMax<(Token, u64, usize)>>;

pub(super) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let presented = fenced_calls(index);
    let raised = presented.iter().filter(|one| one.raised());
    let raised = marks(raised.map(|one| (one.place, (one.span.answered_ns, one.mark()))));
    let sent = marks(presented.iter().map(|one| (one.place, (one.span.invoked_ns, one.mark()))));
    let sequences = presented.iter().map(|one| ((one.place, one.token), one));
    let mut under_token: HashMap<_, Vec<(u64, u64)>> = HashMap::new();
    for (name, one) in sequences {
        under_token.entry(name).or_default().push((one.span.invoked_ns, one.sequence));
    }
    let under_token: HashMap<_, RunningMax<u64>> =
        under_token.into_iter().map(|(name, sent)| (name, RunningMax::new(sent))).collect();
    let mut violations = Vec::new();
    for one in &presented {
        match one.outcome_kind {
            OutcomeKind::Ok => {
                violations.extend(check_stale_token(one, &raised));
                violations.extend(wrong_resource(one, index));
            }
            OutcomeKind::Refused => {
                let sequence = under_token[&(one.place, one.token)].before(after(one));
                violations.extend(check_refusal(one, &sent, sequence));
                violations.extend(check_unconfirmed(one, index));
            }
            OutcomeKind::Unknown => {}
        }
    }
    violations
}

fn marks<'a>(
    shown: impl Iterator<Item = ((&'a str, &'a str), (u64, (Token, u64, usize)))>,
) -> Marks<'a> {
    let mut by_place: HashMap<_, Vec<_>> = HashMap::new();
    for (place, mark) in shown {
        by_place.entry(place).or_default().push(mark);
    }
    by_place.into_iter().map(|(place, marks)| (place, RunningMax::new(marks))).collect()
}

fn fenced_calls<'a>(index: &IndexedHistory<'a>) -> Vec<FencedCall<'a>> {
    let one = |line, record: &'a Record| {
        let (store, resource, token, sequence, refused) = match record {
            Record::Write(call) => {
                let refused = call.outcome.refused();
                (&call.store, &call.resource, call.token, call.sequence, refused)
            }
            Record::Read(call) => {
                (&call.store, &call.resource, call.token?, 0, call.outcome.refused())
            }
            _ => return None,
        };
        let (place, span, outcome_kind) =
            ((store.as_str(), resource.as_str()), record.span()?, record.outcome_kind()?);
        Some(FencedCall { line, place, token, sequence, span, outcome_kind, refused })
    };
    let lines = index.history.lines.iter();
    lines.filter_map(|line| one(line.number, &line.record)).collect()
}

/// The time just after the response.
fn after(one: &FencedCall<'_>) -> u64 {
    one.span.answered_ns.saturating_add(1)
}

fn check_stale_token(one: &FencedCall<'_>, raised: &Marks<'_>) -> Option<Violation> {
    let (token, sequence, line) = raised.get(&one.place)?.before(one.span.invoked_ns)?;
    let late = one.sequence > 0 && one.sequence < sequence;
    let stale = one.token < token || (one.token == token && late);
    stale.then(|| {
        let message = format!(
            "{} accepted (token, sequence) ({}, {}), sent after ({token}, {sequence}) was accepted",
            one.place.1, one.token, one.sequence
        );
        violation(&[line, one.line], message)
    })
}

fn check_refusal(
    one: &FencedCall<'_>,
    sent: &Marks<'_>,
    sequence: Option<u64>,
) -> Option<Violation> {
    let refused = one.refused?;
    let by_then = sent.get(&one.place)?.before(after(one));
    let justified = match refused.reason.as_str() {
        _ if refused.is_unconfirmed(one.token) => true,
        "STALE_TOKEN" => by_then.is_some_and(|(token, _, _)| {
            token > one.token
                && refused.mark_token.is_none_or(|mark| mark > one.token && mark <= token)
        }),
        "STALE_SEQUENCE" => sequence.is_some_and(|sequence| sequence > one.sequence),
        _ => true,
    };
    (!justified).then(|| {
        let message = format!(
            "{} refused (token, sequence) ({}, {}) as {} when nothing larger had been presented",
            one.place.1, one.token, one.sequence, refused.reason
        );
        violation(&[one.line], message)
    })
}

/// Reports a token that was refused as not held, although its lease was live during the whole call.
fn check_unconfirmed(one: &FencedCall<'_>, index: &IndexedHistory<'_>) -> Option<Violation> {
    one.refused.filter(|refused| refused.is_unconfirmed(one.token))?;
    let grant = index.grants.get(&one.token).filter(|grant| grant.resource == one.place.1)?;
    let (alive_ns, line) = index.lease_times.get(&one.token)?.alive?;
    (grant.known_ns < one.span.invoked_ns && one.span.answered_ns < alive_ns).then(|| {
        let message =
            format!("{} refused token {} as not held during its lease", one.place.1, one.token);
        violation(&[one.line, line], message)
    })
}

fn wrong_resource(one: &FencedCall<'_>, index: &IndexedHistory<'_>) -> Option<Violation> {
    let grant = index.grants.get(&one.token)?;
    let resource = leasehold_types::resource_of_slot(one.place.1).unwrap_or(one.place.1);
    (grant.resource != resource).then(|| {
        let message = format!(
            "token {} was granted for {} and accepted on {}",
            one.token, grant.resource, one.place.1
        );
        violation(&[grant.known_line, one.line], message)
    })
}
