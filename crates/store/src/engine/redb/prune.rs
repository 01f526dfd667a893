//! Changes the floors of prefixes, inside the writer's transaction.

use std::ops::Bound::{Excluded, Included};

use leasehold_fence::Floor;
use redb::ReadableTable;

use super::creators::Creators;
use super::tables::{FLOORS, Tables, read_prefix_floor, rows_of};
use crate::engine::group::Group;
use crate::fault::StorageFault;
use crate::rules::{LowerFloor, Prune, PruneResult, end_of};

/// Raises the floor of the prefix, and deletes high-water marks. Also returns whether a table has
/// changed.
pub(super) fn prune(
    group: &mut Group<Tables<'_>>,
    creators: &mut Creators,
    Prune { prefix, floor, after, .. }: &Prune,
) -> Result<(PruneResult, bool), StorageFault> {
    let (floor, prefix, end) = (floor.get(), prefix.as_str(), end_of(prefix));
    let mut floors = group.base.txn.open_table(FLOORS)?;
    let is_raised = read_prefix_floor(&floors, prefix)?.get() < floor;
    if is_raised {
        // The new floor replaces the lower floors of longer prefixes.
        floors.retain_in(prefix..&*end, |_, other| other > floor)?;
        floors.insert(prefix, floor)?;
    }
    let start = if after.as_str() < prefix { Included(prefix) } else { Excluded(after.as_str()) };
    let (mut examined, mut deleted) = (Vec::new(), Vec::new());
    for row in group.base.marks.range((start, Excluded(&*end)))?.take(Prune::MARKS_MAX) {
        let row = row?;
        let (resource, (token, _, revision, creator, _)) = (row.0.value(), row.1.value());
        // Checks `group.records` too, because the tables do not yet contain this transaction's
        // changes.
        if token < floor
            && !group.records.contains_key(resource)
            && rows_of(&group.base.values, resource)?.next().transpose()?.is_none()
        {
            deleted.push(examined.len());
            creators.forget(creator);
            // Ensures that a later write to this resource never reuses a version.
            group.metadata.first_revision = group.metadata.first_revision.max(revision);
        }
        examined.push(resource.to_owned());
    }
    for at in &deleted {
        group.base.marks.remove(&*examined[*at])?;
    }
    group.metadata.resources -= deleted.len() as u64;
    Ok((PruneResult::new(&examined, deleted.len()), is_raised || !deleted.is_empty()))
}

/// Lowers the floors of prefixes that are exactly `from`.
pub(super) fn lower_prefix_floors(
    group: &mut Group<Tables<'_>>,
    LowerFloor { from, to, .. }: &LowerFloor,
) -> Result<(), StorageFault> {
    let mut floors = group.base.txn.open_table(FLOORS)?;
    let (mut mistyped, mut highest) = (Vec::new(), 0);
    for row in floors.iter()? {
        let (prefix, floor) = row?;
        let is_mistyped = floor.value() == from.get();
        mistyped.extend(is_mistyped.then(|| prefix.value().to_owned()));
        highest = highest.max(if is_mistyped { to.get() } else { floor.value() });
    }
    for prefix in &mistyped {
        floors.insert(&**prefix, to.get())?;
    }
    group.metadata.highest_prefix_floor = Floor::new(highest);
    Ok(())
}
