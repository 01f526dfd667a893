//! Indexes of a history that several checks share.

use std::collections::{BTreeMap, HashMap};

use super::History;
use super::grants::{self, Grant, TokenOccurrence};
use super::lease_revisions::{self, ResourceLeases};
use super::lease_times::{self, LeaseTimes};
use super::record::Token;
use super::watches::Watches;

/// A history with the data derived from it.
#[derive(Debug)]
pub(crate) struct IndexedHistory<'a> {
    pub(crate) history: &'a History,
    /// Every token that appears in a line.
    pub(crate) occurrences: Vec<TokenOccurrence<'a>>,
    /// The time and the line of the first attempt of each request id.
    pub(crate) requested: HashMap<&'a str, (u64, usize)>,
    /// The grant of each token.
    pub(crate) grants: BTreeMap<Token, Grant<'a>>,
    /// The token of each request id, if it is known.
    pub(crate) token_of: HashMap<&'a str, Token>,
    /// The known revisions of each lease, keyed by resource.
    pub(crate) lease_revisions: BTreeMap<&'a str, ResourceLeases>,
    /// The known times of each lease, keyed by token.
    pub(crate) lease_times: BTreeMap<Token, LeaseTimes<'a>>,
    pub(crate) watches: Watches<'a>,
}

impl<'a> IndexedHistory<'a> {
    pub(crate) fn build(history: &'a History) -> Self {
        let occurrences = grants::occurrences(history);
        let requested = grants::first_attempts(history);
        let grants = grants::grants(&occurrences, &requested);
        let named = grants.values().filter_map(|grant| Some((grant.request?, grant.token)));
        let token_of = named.collect();
        let lease_revisions = lease_revisions::lease_revisions(history, &token_of);
        let lease_times = lease_times::lease_times(history, &grants, &token_of);
        let watches = Watches::of(history);
        Self {
            history,
            occurrences,
            requested,
            grants,
            token_of,
            lease_revisions,
            lease_times,
            watches,
        }
    }
}
