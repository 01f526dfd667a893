//! Decides the requests of one transaction, from the rows that they depend on.

use std::collections::{BTreeMap, BTreeSet};

use leasehold_types::{CheckedMutation, MutationKind};
use tokio_postgres::Row;

use super::rows::{LockedRows, read_metadata};
use crate::engine::activity::Activity;
use crate::engine::group::Group;
use crate::engine::queue::GROUP_BYTES_MAX;
use crate::fault::StorageFault;
use crate::rules::{Decision, Outcome, Page, Query, Request};

/// A request that writes at most this many bytes always fits in the transaction, so that large
/// requests cannot delay it.
const SMALL_BYTES_MAX: u64 = 4 << 10;
/// Limit on distinct reads in a transaction, because its writes wait for them. Further reads are
/// not served by this transaction.
const QUERIES_MAX: usize = 48;

/// A request, and what to read at the end of the transaction if the request is accepted.
pub(super) type Step<'a> = (&'a Request, Option<&'a Query>);

/// The result of a [`Step`].
pub(super) struct StepResult {
    /// The outcome, or why the transaction left the request out.
    pub(super) outcome: Result<Outcome, Skip>,
    pub(super) page: Option<Page>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Skip {
    /// Another transaction holds the resource.
    Busy,
    /// The transaction was too large already.
    NoRoom,
}

/// The rows that the rules need for some steps.
pub(super) struct NeededRows<'a> {
    /// The resources of the high-water marks, without duplicates.
    pub(super) resources: Vec<&'a str>,
    /// The resources and the keys of the values.
    pub(super) values: (Vec<&'a str>, Vec<&'a str>),
}

impl<'a> NeededRows<'a> {
    pub(super) fn of(steps: &[Step<'a>]) -> Self {
        let resources = BTreeSet::from_iter(steps.iter().map(|(request, _)| request.resource()));
        let resources = resources.into_iter().filter(|name| !name.is_empty()).collect();
        let mut values = (Vec::new(), Vec::new());
        for &(request, _) in steps {
            let Request::Write(write, _, allowance) = request else { continue };
            for CheckedMutation { key, expected_version, kind } in &write.mutations {
                // Only these mutations depend on the stored value.
                let is_conditional = expected_version.or(write.unchanged_since).is_some();
                if is_conditional || allowance.is_tight() || matches!(kind, MutationKind::Append(_))
                {
                    values.extend([(request.resource(), key.as_str())]);
                }
            }
        }
        Self { resources, values }
    }

    pub(super) fn each_value(&self) -> impl Iterator<Item = (&'a str, &'a str)> {
        self.values.0.iter().copied().zip(self.values.1.iter().copied())
    }
}

/// What a transaction writes, reads and responds.
pub(super) struct Plan<'a> {
    /// The result of the `state` statement that the plan is based on.
    pub(super) state: Row,
    pub(super) group: Group<LockedRows>,
    /// One result for each step.
    pub(super) results: Vec<StepResult>,
    pub(super) queries: Vec<&'a Query>,
}

impl<'a> Plan<'a> {
    /// `skips` has the resources that other transactions hold.
    pub(super) fn new(
        steps: &[Step<'a>],
        state: Row,
        rows: LockedRows,
        mut skips: BTreeMap<String, Skip>,
    ) -> Result<Self, StorageFault> {
        // The number of resources is not limited: counting them would take too long, and the store
        // does not manage the database's disk.
        let mut group = Group::new(rows, read_metadata(&state)?, usize::MAX);
        let (mut results, mut queries) = (Vec::new(), Vec::new());
        for (request, query) in steps {
            let outcome = match skips.get(request.resource()) {
                Some(skip) => Err(*skip),
                None => match group.decide(request)? {
                    Decision::Answer(outcome) => Ok(outcome),
                    Decision::Effect(effect) if has_room(group.bytes, group.growth(&effect)) => {
                        Ok(group.apply(request, effect))
                    }
                    // Also skips later requests for this resource, to preserve their order.
                    Decision::Effect(_) => {
                        Err(*skips.entry(request.resource().into()).or_insert(Skip::NoRoom))
                    }
                },
            };
            if matches!(outcome, Ok(Ok(_))) && queries.len() < QUERIES_MAX {
                queries.extend(query.filter(|query| !queries.contains(query)));
            }
            results.push(StepResult { outcome, page: None });
        }
        Ok(Self { state, group, results, queries })
    }

    /// Records that the plan was committed, or may have been.
    pub(super) fn record(&self, activity: &Activity) {
        if !self.group.records.is_empty() {
            activity.record(self.group.metadata.resources - self.group.before.resources);
        }
    }

    /// Adds the pages of the queries to the results.
    pub(super) fn set_pages(&mut self, steps: &[Step<'_>], pages: &[Page]) {
        for (result, (_, query)) in self.results.iter_mut().zip(steps) {
            let found = self.queries.iter().zip(pages).find(|(read, _)| Some(**read) == *query);
            if let (Ok(Ok(raised)), Some((_, page))) = (&result.outcome, found) {
                result.page = Some(Page { mark: raised.mark, ..page.clone() });
            }
        }
    }
}

fn has_room(bytes: u64, more: u64) -> bool {
    more <= SMALL_BYTES_MAX || bytes == 0 || bytes + more <= GROUP_BYTES_MAX
}
