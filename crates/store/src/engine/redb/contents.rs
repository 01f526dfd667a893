//! A consistency check of all rows of a store.

use redb::ReadableTable;

use crate::engine::redb::snapshot::Snapshot;
use crate::engine::redb::transaction::decode_record;
use crate::fault::StorageFault;
use crate::rules::Record;

/// The check stops after this many errors, because a damaged file can have millions.
const COMPLAINTS_MAX: usize = 20;

/// Reads the whole store and describes each violated invariant. Empty if the store is consistent.
pub(crate) fn broken_invariants(snapshot: &Snapshot) -> Result<Vec<String>, StorageFault> {
    let counters = snapshot.counters()?;
    let mut broken = Vec::new();
    let mut highest = 0;
    for row in snapshot.marks().iter()? {
        let (resource, mark) = row?;
        let resource = resource.value();
        match decode_record(resource, mark.value()) {
            Ok(record) => highest = highest.max(record.mark.to_parts().0),
            Err(fault) => broken.push(fault.to_string()),
        }
        if broken.len() >= COMPLAINTS_MAX {
            return Ok(broken);
        }
    }
    if highest > counters.highest_token {
        let known = counters.highest_token;
        broken.push(format!(
            "F1: a resource has token {highest}, but the store's highest token is {known}"
        ));
    }
    let mut last = (String::new(), Record::NONE);
    for row in snapshot.values().iter()? {
        let (place, value) = row?;
        let ((resource, key), (version, token, _)) = (place.value(), value.value());
        if last.0 != resource {
            last = (resource.to_owned(), snapshot.record(resource)?);
        }
        let mark = last.1.mark.to_parts().0;
        if token == 0 || token > mark {
            broken.push(format!(
                "F2: {key:?} of {resource:?} has token {token}, which is not between 1 \
                 and {mark}, the highest token of the resource"
            ));
        }
        let revision = last.1.revision;
        if version == 0 || version > revision {
            broken.push(format!(
                "{key:?} of {resource:?} has version {version}, which is not between \
                 1 and {revision}, the revision of the resource"
            ));
        }
        if broken.len() >= COMPLAINTS_MAX {
            break;
        }
    }
    Ok(broken)
}
