//! Deletes the high-water marks of finished resources, so that a lease for each order does not fill
//! the store.
//!
//! It prunes as an operator does: it raises the floor of a prefix, and deletes the marks below it.
//! So old tokens stay refused without the cluster, also by `leasehold.fence`. One long-lived lease
//! would hold back a single floor for ever. Therefore the pruner picks prefixes that avoid the
//! names of old leases.

use std::time::Duration;

use leasehold_types::{ClusterId, FencingToken, Source};

use super::{POLL_INTERVAL, Witness};
use crate::engine::{AnyError, Engine};
use crate::rules::{Prune, Request};

/// A prune waits for at least this many new marks, unless the store's limits are small.
const MARKS_MIN: u64 = 1_000;
/// After a prune that has deleted nothing, the pruner pauses for this multiple of its duration.
const PAUSE_FACTOR: u32 = 10;

/// How often the pruner counts the marks, to notice those that `leasehold.fence` has created.
const COUNT_INTERVAL: Duration = Duration::from_secs(3_600);

/// The state between two prunes.
#[derive(Default)]
struct Pruner {
    /// A cluster's next token at the last prune. The next prune deletes only marks below it, so
    /// that few leases are old, and a lease that has just ended can still finish its last write.
    horizon: Option<(ClusterId, u64)>,
}

pub(super) async fn run(witness: &Witness) {
    let (mut pruner, activity) = (Pruner::default(), witness.store.engine.activity());
    // The marks of earlier processes count too, because a store can be restarted often.
    let earlier = loop {
        match witness.store.counters().await {
            Ok(counters) => break counters.resources,
            Err(error) => tracing::debug!(%error, "cannot count the marks yet"),
        }
        witness.runtime().sleep(POLL_INTERVAL).await;
    };
    let marks_max = (witness.store.marks_per_client_max as u64 / 8).max(1);
    let (mut kept, mut marks) = (earlier, MARKS_MIN.min(marks_max).saturating_sub(earlier));
    loop {
        tokio::select! {
            biased;
            () = activity.wait_for_marks(marks) => {}
            () = wait_for_count(witness, kept + marks) => {}
        }
        activity.begin_prune();
        let began = witness.runtime().now();
        let pruned = pruner.prune(witness).await.unwrap_or_else(|error| {
            tracing::warn!(%error, "marks were not pruned");
            Pruned { deleted: 0, kept, leases: 0 }
        });
        kept = pruned.kept;
        // In proportion to what a prune must read, so that its cost for each mark is constant.
        marks = pruned.leases.max(kept / 4).max(MARKS_MIN).min(marks_max);
        if pruned.deleted == 0 {
            witness.runtime().sleep((witness.runtime().now() - began) * PAUSE_FACTOR).await;
        }
    }
}

/// Waits until the database has this many marks.
async fn wait_for_count(witness: &Witness, marks: u64) {
    loop {
        witness.runtime().sleep(COUNT_INTERVAL).await;
        match witness.store.counters().await {
            Ok(counters) if counters.resources >= marks => return,
            Ok(_) => {}
            Err(error) => tracing::debug!(%error, "cannot count the marks"),
        }
    }
}

/// The numbers of marks after a prune, and of the resources with live leases.
struct Pruned {
    deleted: u64,
    kept: u64,
    leases: u64,
}

impl Pruner {
    async fn prune(&mut self, witness: &Witness) -> Result<Pruned, AnyError> {
        let (run, engine) = (witness.run().await?, &witness.store.engine);
        let cluster_id = &run.cluster.id;
        // Read before the list, because the list can miss a lease that is granted meanwhile.
        let next_token = run.cluster.poll(0).await?.next_token;
        let last = self.horizon.replace((cluster_id.clone(), next_token));
        let last = last.filter(|it| it.0 == *cluster_id).map_or(run.first_token, |it| it.1);
        let floor = FencingToken::from_wire(last.min(next_token))?;
        let (mut old, mut leases) = (Vec::new(), 0);
        let listing = run.cluster.list_tokens(|it| {
            leases += 1;
            if it.tokens.iter().any(|token| *token < floor.get()) {
                old.push(it.resource);
            }
        });
        listing.await?;
        let step = |prefix: &str| {
            let (prefix, cluster_id) = (prefix.to_owned(), cluster_id.clone());
            Prune { prefix, floor, cluster_id, after: String::new() }
        };
        let (mut name, mut deleted) = (String::new(), 0);
        while let Some(found) = engine.next_unused_mark(name, floor).await? {
            name = found;
            if let Some(prefix) = free_prefix(&name, &old) {
                deleted += prune_prefix(&**engine, step(prefix)).await?;
            }
        }
        // Merges the floors around a lease that has ended, because it may have left no unused mark.
        let pruned = engine.pruned_prefixes(floor).await?;
        let free = Vec::from_iter(pruned.iter().filter_map(|prefix| free_prefix(prefix, &old)));
        for same in free.chunk_by(PartialEq::eq) {
            if let [prefix, _, ..] = same {
                deleted += prune_prefix(&**engine, step(prefix)).await?;
            }
        }
        let kept = witness.store.counters().await?.resources;
        tracing::debug!(deleted, kept, %floor, "pruned marks");
        Ok(Pruned { deleted, kept, leases })
    }
}

/// Runs all steps of a prune. Returns the number of deleted marks.
async fn prune_prefix(engine: &dyn Engine, mut step: Prune) -> Result<u64, AnyError> {
    let mut deleted = 0;
    loop {
        let result = engine.apply(Source::NODE, Request::Prune(step.clone())).await?.into_prune();
        (deleted, step.after) = (deleted + result.deleted, result.next);
        if step.after.is_empty() {
            return Ok(deleted);
        }
    }
}

/// The shortest prefix of `name` that covers none of the `held` resources, nor their slots. `held`
/// is sorted.
fn free_prefix<'a>(name: &'a str, held: &[String]) -> Option<&'a str> {
    let position = |name: &str| held.binary_search_by(|it| it.as_str().cmp(name));
    if name.match_indices('#').any(|(at, _)| position(&name[..at]).is_ok()) {
        return None;
    }
    // The neighbours in the sort order have the longest prefixes in common with the name.
    let at = position(name).err()?;
    let neighbours = &held[at.saturating_sub(1)..held.len().min(at + 1)];
    let ends = name.char_indices().map(|(at, _)| at).chain([name.len()]);
    let mut prefixes = ends.map(|end| &name[..end]);
    prefixes.find(|prefix| neighbours.iter().all(|held| !held.starts_with(prefix)))
}

#[cfg(test)]
mod tests {
    use super::free_prefix;

    #[test]
    fn a_pruned_prefix_is_the_shortest_that_covers_no_held_name() {
        let held = ["leader", "orders/17", "orders/2ä", "pool"].map(String::from);
        for (name, prefix) in [
            ("jobs/1", Some("j")),
            ("leader", None),
            ("leader/2", Some("leader/")),
            ("orders/1", None),
            ("orders/18", Some("orders/18")),
            ("orders/170", Some("orders/170")),
            ("orders/2öx", Some("orders/2ö")),
            ("orders/35", Some("orders/3")),
            ("pool#3", None),
            ("pools#3", Some("pools")),
            ("zone", Some("z")),
        ] {
            assert_eq!(free_prefix(name, &held), prefix, "{name}");
        }
        assert_eq!(free_prefix("orders/1", &[]), Some(""));
    }
}
