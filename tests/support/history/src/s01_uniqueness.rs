//! S1: two grants never have the same token. Takes one lookup for each line with a token.

use std::collections::BTreeMap;

use super::grants::TokenOccurrence;
use super::index::IndexedHistory;
use super::record::Token;
use super::report::{Property, Violation};

/// Checks that all lines with a token name the same resource and the same request.
pub(crate) fn check(index: &IndexedHistory<'_>) -> Vec<Violation> {
    let mut first: BTreeMap<Token, TokenOccurrence<'_>> = BTreeMap::new();
    let mut violations = Vec::new();
    for this in &index.occurrences {
        let known = first.entry(this.token).or_insert(*this);
        if let Some(message) = contradiction(known, this) {
            let lines = [known.line, this.line];
            violations.push(Violation::new(Property::S1Uniqueness, &lines, message));
        }
        if known.request.is_none() && this.request.is_some() && known.resource == this.resource {
            *known = *this;
        }
    }
    violations
}

fn contradiction(known: &TokenOccurrence<'_>, this: &TokenOccurrence<'_>) -> Option<String> {
    let token = this.token;
    if known.resource != this.resource {
        let (one, other) = (known.resource, this.resource);
        return Some(format!("token {token} was granted on {one} and on {other}"));
    }
    let (one, other) = (known.request?, this.request?);
    (one != other)
        .then(|| format!("token {token} was granted to request {one} and to request {other}"))
}
