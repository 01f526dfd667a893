//! Checks that the order of revisions agrees with real time. The other checks verify that the
//! responses are valid in revision order. Together, they check linearizability.

use super::index::IndexedHistory;
use super::real_time::{self, Inversion, Step};
use super::record::{Record, Span};
use super::report::{Property, Violation};

/// Checks all responses and events of the lease cluster. Also checks that every call was answered
/// after it was sent.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let lines = &index.history.lines;
    let mut violations = Vec::new();
    for Inversion { first, second } in real_time::inversions(steps(index).collect()) {
        if first.line == second.line {
            continue;
        }
        let message = format!(
            "revision {} was answered before the call that made revision {} was sent",
            second.order, first.order
        );
        let lines = [first.line, second.line];
        violations.push(Violation::new(Property::RevisionOrder, &lines, message));
    }
    let inverted =
        lines.iter().filter_map(|line| check_causality(index, line.number, &line.record));
    violations.extend(inverted);
    violations
}

/// All responses and events with a revision.
pub(super) fn steps(index: &IndexedHistory<'_>) -> impl Iterator<Item = Step> {
    index.history.lines.iter().filter_map(|line| step(index, line.number, &line.record))
}

/// Reports a response or an event that came before its request.
fn check_causality(index: &IndexedHistory<'_>, line: usize, record: &Record) -> Option<Violation> {
    let violation = |lines: &[usize], message: &str| {
        Some(Violation::new(Property::RevisionOrder, lines, message.to_owned()))
    };
    if let Record::Event(event) = record {
        let (requested_ns, requested) = *index.requested.get(event.request_id.as_str())?;
        let is_early = event.received_ns < requested_ns;
        return is_early.then(|| {
            violation(&[requested, line], "the event came before its claim was requested")
        })?;
    }
    let span = record.span()?;
    let is_early = span.answered_ns < span.invoked_ns;
    is_early.then(|| violation(&[line], "the call was answered before it was made"))?
}

fn step(index: &IndexedHistory<'_>, line: usize, record: &Record) -> Option<Step> {
    if let Record::Event(event) = record {
        let requested = index.requested.get(event.request_id.as_str());
        let answered_ns = event.received_ns;
        let span = Span { invoked_ns: requested.map_or(0, |requested| requested.0), answered_ns };
        return Some(Step { order: event.revision, reads: false, span, line });
    }
    if let Record::Watched(watched) = record {
        let (invoked_ns, answered_ns) = (watched.invoked_ns?, watched.answered_ns?);
        let span = Span { invoked_ns, answered_ns };
        return Some(Step { order: watched.after_revision, reads: true, span, line });
    }
    let reads = matches!(record, Record::Get(_) | Record::List(_));
    Some(Step { order: revision(record)?, reads, span: record.span()?, line })
}

fn revision(record: &Record) -> Option<u64> {
    match record {
        Record::Acquire(call) => match call.outcome.refused() {
            Some(refused) => refused.revision,
            None => call.outcome.ok()?.revision,
        },
        Record::Renew(call) => match call.outcome.refused() {
            Some(refused) => refused.revision,
            None => call.outcome.ok()?.revision,
        },
        Record::Release(call) => call.outcome.ok()?.revision,
        Record::Cancel(call) => call.outcome.ok()?.revision,
        Record::Get(call) => call.outcome.ok()?.revision,
        Record::List(call) => call.outcome.ok()?.revision,
        _ => None,
    }
}
