//! Scans the resources under a prefix for an overview: their totals, and those with a queue.

use leasehold_api::pb::admin::v1::PrefixTotals;
use leasehold_core::LeaseState;
use leasehold_raft::Node;
use leasehold_types::{Fault, ResourceName};

/// How many resources one query visits, because the Raft thread runs it.
const RESOURCES_PER_QUERY: usize = 2_048;
const RESOURCES_MAX: usize = 250_000;
const GROUPS_MAX: usize = 1_000;

/// The result of a [`scan`].
#[derive(Default)]
pub(super) struct Overview {
    /// The prefix that all names so far share, up to a `/`.
    rest: PrefixTotals,
    groups: Vec<PrefixTotals>,
    /// The first resources that have a queue.
    pub(super) queued: Vec<ResourceName>,
    pub(super) is_truncated: bool,
}

/// Visits the resources under `prefix`, and keeps up to `queued_max` that have a queue. Each query
/// sees a newer state.
pub(super) async fn scan(node: &Node, prefix: &str, queued_max: usize) -> Result<Overview, Fault> {
    let (mut overview, mut next) = (Overview::default(), Some(prefix.to_owned()));
    for _ in 0..RESOURCES_MAX.div_ceil(RESOURCES_PER_QUERY) {
        let Some(start) = next.take() else { break };
        let prefix = prefix.to_owned();
        let visit = move |state: &LeaseState| {
            let all = state.counts_from(&start);
            let mut all = all.take_while(|(name, ..)| name.as_str().starts_with(&prefix));
            for (name, leases, waiting) in all.by_ref().take(RESOURCES_PER_QUERY) {
                overview.add(prefix.len(), name.as_str(), leases as u64, waiting as u64);
                if waiting > 0 && overview.queued.len() < queued_max {
                    overview.queued.push(name.clone());
                }
            }
            (overview, all.next().map(|(name, ..)| name.to_string()))
        };
        (overview, next) = node.query(visit).await?;
    }
    Ok(Overview { is_truncated: next.is_some(), ..overview })
}

impl Overview {
    /// Counts a resource. The names must come in order, and share their first `shared` bytes.
    fn add(&mut self, shared: usize, name: &str, leases: u64, waiting: u64) {
        let is_first = self.groups.is_empty() && self.rest.resources == 0;
        if is_first || !name.starts_with(&self.rest.prefix) {
            let ends = name.rmatch_indices('/').map(|(at, _)| at + 1).filter(|end| *end > shared);
            let mut prefixes = ends.map(|end| &name[..end]);
            let common = prefixes.find(|it| is_first || self.rest.prefix.starts_with(it));
            self.widen(common.unwrap_or(&name[..shared]));
        }
        let prefix = next_part(name, self.rest.prefix.len());
        let is_new = self.groups.last().map(|it| &*it.prefix) != prefix;
        if let Some(prefix) = prefix.filter(|_| is_new && self.groups.len() < GROUPS_MAX) {
            self.groups.push(PrefixTotals { prefix: prefix.to_owned(), ..Default::default() });
        }
        let group = self.groups.last_mut().filter(|it| Some(&*it.prefix) == prefix);
        let queued_resources = u64::from(waiting > 0);
        let one =
            PrefixTotals { resources: 1, leases, waiting, queued_resources, prefix: String::new() };
        add_to(group.unwrap_or(&mut self.rest), &one);
    }

    /// Shortens the shared prefix. All resources so far then form one group.
    fn widen(&mut self, common: &str) {
        let rest = PrefixTotals { prefix: common.to_owned(), ..Default::default() };
        let mut all = std::mem::replace(&mut self.rest, rest);
        self.groups.drain(..).for_each(|group| add_to(&mut all, &group));
        if all.resources > 0 {
            all.prefix = next_part(&all.prefix, common.len()).unwrap_or(common).to_owned();
            self.groups.push(all);
        }
    }

    pub(super) fn totals(self) -> Vec<PrefixTotals> {
        self.groups.into_iter().chain(Some(self.rest).filter(|it| it.resources > 0)).collect()
    }
}

/// `name` up to and including the first `/` after `start`.
fn next_part(name: &str, start: usize) -> Option<&str> {
    name[start..].find('/').map(|at| &name[..=start + at])
}

fn add_to(sum: &mut PrefixTotals, other: &PrefixTotals) {
    sum.resources += other.resources;
    sum.leases += other.leases;
    sum.waiting += other.waiting;
    sum.queued_resources += other.queued_resources;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn totals(prefix: &str, names: &[&str]) -> Vec<(String, u64)> {
        let mut overview = Overview::default();
        names.iter().for_each(|name| overview.add(prefix.len(), name, 1, 0));
        overview.totals().into_iter().map(|it| (it.prefix, it.resources)).collect()
    }

    #[test]
    fn resources_are_grouped_by_the_first_part_in_which_their_names_differ() {
        for (prefix, names, expected) in [
            ("", &["a/x/1", "a/x/2", "a/y/1"][..], &[("a/x/", 2), ("a/y/", 1)][..]),
            ("", &["a/x/1", "a/y/1", "b/1"], &[("a/", 2), ("b/", 1)]),
            ("", &["a", "a/x/1", "a/y", "b"], &[("a/", 2), ("", 2)]),
            ("", &["a/x/1", "a/x/2"], &[("a/x/", 2)]),
            ("a/b", &["a/b/1", "a/bc", "a/bd/e/1"], &[("a/b/", 1), ("a/bd/", 1), ("a/b", 1)]),
            ("é/", &["é/1", "é/2"], &[("é/", 2)]),
        ] {
            let expected = expected.iter().map(|(prefix, count)| (prefix.to_string(), *count));
            assert_eq!(totals(prefix, names), Vec::from_iter(expected), "{names:?}");
        }
    }

    #[test]
    fn the_resources_beyond_the_last_group_are_still_counted() {
        let names = Vec::from_iter((0..1_500).map(|number| format!("orders/{number:04}/lock")));
        let totals = totals("", &Vec::from_iter(names.iter().map(String::as_str)));
        assert_eq!((totals.len(), totals.last()), (1_001, Some(&("orders/".to_owned(), 500))));
    }
}
