//! Collects all tokens in a history, and the grants that follow from them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, HashMap, HashSet};

use super::History;
use super::record::{EventKind, Record, Token};

/// A token that appears in a line.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TokenOccurrence<'a> {
    pub(crate) line: usize,
    pub(crate) token: Token,
    pub(crate) resource: &'a str,
    /// The request id of the claim, if the line has it.
    pub(crate) request: Option<&'a str>,
    /// The token had been issued by this time.
    pub(crate) known_ns: u64,
}

/// A grant, merged from all lines with its token.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Grant<'a> {
    pub(crate) token: Token,
    pub(crate) resource: &'a str,
    pub(crate) request: Option<&'a str>,
    /// When the claim was first requested, or 0 if that is unknown.
    pub(crate) requested_ns: u64,
    /// The line of the claim's first request, or else the first line with the token.
    pub(crate) request_line: usize,
    /// The grant had happened by this time.
    pub(crate) known_ns: u64,
    pub(crate) known_line: usize,
}

/// Returns all occurrences of tokens, in line order.
pub(crate) fn occurrences(history: &History) -> Vec<TokenOccurrence<'_>> {
    let mut occurrences = Vec::new();
    for line in &history.lines {
        collect_tokens(line.number, &line.record, &mut occurrences);
    }
    // The token of a shared lease belongs to a group of readers, and not to one request.
    let shared = history.lines.iter().filter_map(|line| match &line.record {
        Record::Acquire(call) if call.terms.shared => Some(call.request_id.as_str()),
        Record::Event(event) if event.terms.shared => Some(event.request_id.as_str()),
        _ => None,
    });
    let shared: HashSet<&str> = shared.collect();
    for occurrence in &mut occurrences {
        occurrence.request.take_if(|request| shared.contains(request));
    }
    occurrences
}

fn collect_tokens<'a>(line: usize, record: &'a Record, occurrences: &mut Vec<TokenOccurrence<'a>>) {
    let known_ns = record.span().map_or(u64::MAX, |span| span.answered_ns);
    let mut saw = |token: Option<Token>, resource: &'a str, request: Option<&'a str>, known_ns| {
        occurrences.extend(token.map(|token| TokenOccurrence {
            line,
            token,
            resource,
            request,
            known_ns,
        }));
    };
    match record {
        Record::Acquire(call) => {
            let token = call.outcome.ok().and_then(|claim| claim.token);
            saw(token, &call.resource, Some(&call.request_id), known_ns);
            let held_token = call.outcome.refused().and_then(|no| no.held_token);
            saw(held_token, &call.resource, None, known_ns);
        }
        Record::Renew(call) => {
            let token = call.outcome.ok().and_then(|claim| claim.token);
            saw(token, &call.resource, call.request_id.as_deref(), known_ns);
        }
        Record::Release(call) => {
            let ended = call.outcome.ok().filter(|answer| answer.was_held);
            saw(ended.map(|_| call.token), &call.resource, None, known_ns);
        }
        Record::Cancel(call) => {
            let token = call.outcome.ok().and_then(|answer| answer.released_token);
            saw(token, &call.resource, Some(&call.request_id), known_ns);
        }
        Record::Get(call) => {
            saw(call.outcome.ok().and_then(|seen| seen.token), &call.resource, None, known_ns);
        }
        Record::List(call) => {
            for held in call.outcome.ok().iter().flat_map(|page| &page.resources) {
                saw(Some(held.token), &held.resource, None, known_ns);
            }
        }
        Record::Event(event) if event.event != EventKind::Queued => {
            saw(event.token, &event.resource, Some(&event.request_id), event.received_ns);
        }
        _ => {}
    }
}

/// The time and the line of the first attempt of each request id.
pub(crate) fn first_attempts(history: &History) -> HashMap<&str, (u64, usize)> {
    let mut requested = HashMap::new();
    for line in &history.lines {
        if let Record::Acquire(call) = &line.record {
            let this = (call.invoked_ns, line.number);
            let first = requested.entry(call.request_id.as_str()).or_insert(this);
            *first = this.min(*first);
        }
    }
    requested
}

/// One grant for each token. If lines contradict each other, the first one counts. S1 reports the
/// contradiction.
pub(crate) fn grants<'a>(
    occurrences: &[TokenOccurrence<'a>],
    requested: &HashMap<&'a str, (u64, usize)>,
) -> BTreeMap<Token, Grant<'a>> {
    let mut grants = BTreeMap::new();
    for occurrence in occurrences {
        let grant = match grants.entry(occurrence.token) {
            Entry::Vacant(entry) => entry.insert(first_seen(occurrence)),
            Entry::Occupied(entry) => entry.into_mut(),
        };
        grant.request = grant.request.or(occurrence.request);
        if occurrence.known_ns < grant.known_ns {
            (grant.known_ns, grant.known_line) = (occurrence.known_ns, occurrence.line);
        }
    }
    for grant in grants.values_mut() {
        if let Some(requested) = grant.request.and_then(|request| requested.get(request)) {
            (grant.requested_ns, grant.request_line) = *requested;
        }
    }
    grants
}

fn first_seen<'a>(occurrence: &TokenOccurrence<'a>) -> Grant<'a> {
    let TokenOccurrence { line, token, resource, request, known_ns } = *occurrence;
    Grant {
        token,
        resource,
        request,
        requested_ns: 0,
        request_line: line,
        known_ns,
        known_line: line,
    }
}
