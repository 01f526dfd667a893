//! What a transaction has read, and what it will write.

use std::collections::BTreeMap;

use leasehold_fence::{Floor, Mark};
use leasehold_types::{CheckedMutation, ClusterId, MutationKind};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Error, Row};

use super::connector::Link;
use crate::fault::StorageFault;
use crate::rules::answer::StoredAnswer;
use crate::rules::mutations::ValueStat;
use crate::rules::{Decision, Effect, Metadata, Outcome, Record, Request, Rules, decide};

/// The number of resources is not limited: counting them would take too long, and the disk is not
/// the store's.
const RULES: Rules = Rules { resources_max: u64::MAX };

/// Limit on the bytes of values that a transaction writes, because all its requests wait for them.
const BYTES_MAX: u64 = 4 << 20;
/// A request that writes no more than this always has room.
const SMALL_BYTES_MAX: u64 = 4 << 10;

#[derive(Debug, Default)]
pub(super) struct Group {
    metadata: Metadata,
    marks: BTreeMap<String, Known>,
    values: BTreeMap<String, BTreeMap<String, Value>>,
    /// Bytes of the values that will be written.
    bytes: u64,
    /// Changes that concern more than one resource.
    pub(super) global_changes: Vec<GlobalChange>,
}

#[derive(Debug)]
pub(super) enum GlobalChange {
    Cluster {
        from: Option<ClusterId>,
        to: ClusterId,
    },
    Floor(Floor),
    /// With the number of resets after it.
    Reset {
        resource: String,
        to: u64,
        resets: u64,
    },
}

#[derive(Debug)]
struct Known {
    record: Record,
    is_stored: bool,
    is_changed: bool,
}

#[derive(Debug, Default)]
struct Value {
    /// The value as the next request sees it. Only what [`needs_stat`] asks for is read.
    stat: Option<ValueStat>,
    is_stored: bool,
    /// Its part of [`Group::bytes`].
    counted: u64,
    token: u64,
    change: Option<Change>,
}

#[derive(Debug)]
enum Change {
    Put(Vec<u8>),
    /// Adds to what is stored.
    Append(Vec<u8>),
    Delete,
}

/// Whether the rules need to know the stored value.
pub(super) fn needs_stat(mutation: &CheckedMutation) -> bool {
    mutation.expected_version.is_some() || matches!(mutation.kind, MutationKind::Append(_))
}

impl Group {
    pub(super) fn new(state: &Row, marks: &[Row], stats: &[Row]) -> Result<Self, StorageFault> {
        let cluster_id: Option<String> = state.get("cluster_id");
        let cluster_id = cluster_id.map(|id| ClusterId::new(&id)).transpose();
        let mut group = Self {
            metadata: Metadata {
                cluster_id: cluster_id.map_err(|bad| StorageFault::damaged(bad.to_string()))?,
                first_revision: number(state, "first_revision"),
                resources: 0,
                floor: Floor::new(number(state, "floor")),
                resets: number(state, "resets"),
            },
            ..Self::default()
        };
        for row in marks {
            let (resource, answer): (String, &[u8]) = (row.get("resource"), row.get("answer"));
            let mark = Mark::from_parts(number(row, "token"), number(row, "store_sequence"));
            let (Some(mark), Some(answer)) = (mark, StoredAnswer::from_bytes(answer)) else {
                let what = format!("the row of {resource:?} in leasehold.mark cannot be decoded");
                return Err(StorageFault::damaged(what));
            };
            let record = Record { mark, revision: number(row, "revision"), answer };
            group.marks.insert(resource, Known { record, is_stored: true, is_changed: false });
        }
        for row in stats {
            let bytes: i32 = row.get(3);
            let stat =
                ValueStat { version: number(row, "version"), bytes: bytes.unsigned_abs().into() };
            let keys = group.values.entry(row.get(0)).or_default();
            keys.insert(
                row.get(1),
                Value { stat: Some(stat), is_stored: true, ..Value::default() },
            );
        }
        Ok(group)
    }

    /// Whether a request fits into this transaction. Small ones always do, so that large ones
    /// cannot hold them up.
    pub(super) fn has_room_for(&self, request: &Request) -> bool {
        let Request::Write(write) = request else { return true };
        let keys = self.values.get(request.resource());
        let each = write.mutations.iter().map(|mutation| {
            // What this transaction has changed before, it writes only once.
            let stored = keys.and_then(|keys| keys.get(&mutation.key));
            let stored = stored.filter(|value| value.change.is_none()).and_then(|value| value.stat);
            mutation.bytes() as u64 + stored.map_or(0, |stat| stat.bytes)
        });
        let cost: u64 = each.sum();
        cost <= SMALL_BYTES_MAX || self.bytes == 0 || self.bytes + cost <= BYTES_MAX
    }

    pub(super) fn knows(&self, resource: &str) -> bool {
        self.marks.contains_key(resource)
    }

    pub(super) fn apply(&mut self, request: &Request) -> Result<Outcome, StorageFault> {
        let resource = request.resource();
        let none = Record::NONE;
        let record = self.marks.get(resource).map_or(&none, |known| &known.record);
        let keys = self.values.get(resource);
        let find = |key: &str| Ok(keys.and_then(|keys| keys.get(key)).and_then(|value| value.stat));
        let effect = match decide(RULES, &self.metadata, record, request, find)? {
            Decision::Answer(outcome) => return Ok(outcome),
            Decision::Effect(effect) => effect,
        };
        let Effect { outcome, record, values, cluster_id, floor, reset_to } = effect;
        // A repeated adoption changes nothing. It writes the row again, because only then does its
        // commit wait for the standby.
        let cluster_id = match request {
            Request::Adopt { cluster_id, .. } => Some(cluster_id),
            _ => cluster_id,
        };
        if let Some(id) = cluster_id {
            let from = self.metadata.cluster_id.replace(id.clone());
            self.global_changes.push(GlobalChange::Cluster { from, to: id.clone() });
        }
        if floor != self.metadata.floor {
            self.metadata.floor = floor;
            self.global_changes.push(GlobalChange::Floor(floor));
        }
        if let Some(to) = reset_to {
            self.metadata.resets += 1;
            let resets = self.metadata.resets;
            let values = self.values.get_mut(resource).into_iter().flat_map(BTreeMap::values_mut);
            values.for_each(|value| value.token = value.token.min(to.get()));
            self.global_changes.push(GlobalChange::Reset {
                resource: resource.to_owned(),
                to: to.get(),
                resets,
            });
        }
        if let Some((write, stats)) = values {
            let keys = self.values.entry(resource.to_owned()).or_default();
            for CheckedMutation { key, kind, expected_version: _ } in &write.mutations {
                let value = keys.entry(key.clone()).or_default();
                value.token = write.token.get();
                value.change = Some(match (kind, value.change.take()) {
                    (MutationKind::Delete, _) => Change::Delete,
                    (MutationKind::Put(bytes), _) => Change::Put(bytes.to_vec()),
                    (MutationKind::Append(more), Some(Change::Put(bytes))) => {
                        Change::Put([&bytes, &more[..]].concat())
                    }
                    (MutationKind::Append(more), Some(Change::Append(bytes))) => {
                        Change::Append([&bytes, &more[..]].concat())
                    }
                    (MutationKind::Append(more), None) if value.is_stored => {
                        Change::Append(more.to_vec())
                    }
                    (MutationKind::Append(more), _) => Change::Put(more.to_vec()),
                });
            }
            for (key, stat) in stats {
                let value = keys.entry(key.to_owned()).or_default();
                self.bytes -= std::mem::take(&mut value.counted);
                value.counted = stat.map_or(0, |stat| stat.bytes);
                self.bytes += value.counted;
                value.stat = stat;
            }
        }
        if let Some(record) = record {
            let is_stored = self.marks.get(resource).is_some_and(|known| known.is_stored);
            let known = Known { record, is_stored, is_changed: true };
            self.marks.insert(resource.to_owned(), known);
        }
        Ok(outcome)
    }

    /// The rows to write.
    pub(super) fn rows(&self) -> Rows<'_> {
        let mut rows = Rows::default();
        for (resource, known) in self.marks.iter().filter(|(_, known)| known.is_changed) {
            let Record { mark, revision, answer } = &known.record;
            let (token, sequence) = mark.to_parts();
            let marks = if known.is_stored { &mut rows.changed } else { &mut rows.added };
            marks.0.push(resource.as_str());
            marks.1.push(signed(token));
            marks.2.push(signed(sequence));
            marks.3.push(signed(*revision));
            marks.4.push(answer.to_bytes());
        }
        for (resource, keys) in &self.values {
            for (key, value) in keys {
                let (values, bytes) = match &value.change {
                    None => continue,
                    Some(Change::Put(bytes)) => (&mut rows.put, bytes),
                    Some(Change::Append(bytes)) => (&mut rows.appended, bytes),
                    Some(Change::Delete) => {
                        rows.deleted.0.push(resource.as_str());
                        rows.deleted.1.push(key.as_str());
                        continue;
                    }
                };
                values.0.push(resource.as_str());
                values.1.push(key.as_str());
                values.2.push(signed(value.stat.map_or(0, |stat| stat.version)));
                values.3.push(signed(value.token));
                values.4.push(bytes.as_slice());
            }
        }
        rows
    }
}

/// The changes of a transaction, by columns.
#[derive(Default)]
pub(super) struct Rows<'a> {
    changed: Marks<'a>,
    added: Marks<'a>,
    put: Values<'a>,
    appended: Values<'a>,
    deleted: (Vec<&'a str>, Vec<&'a str>),
}

/// Resources, tokens, sequences, revisions and answers.
type Marks<'a> = (Vec<&'a str>, Vec<i64>, Vec<i64>, Vec<i64>, Vec<Vec<u8>>);
/// Resources, keys, versions, tokens and bytes.
type Values<'a> = (Vec<&'a str>, Vec<&'a str>, Vec<i64>, Vec<i64>, Vec<&'a [u8]>);

impl Rows<'_> {
    /// Writes new marks, and what [`Self::write`] cannot do.
    pub(super) async fn write_rare(&self, link: &Link) -> Result<(), Error> {
        let (client, sql) = (&link.client, &link.sql);
        let Self { added: m, appended: v, deleted: d, .. } = self;
        if !m.0.is_empty() {
            client.execute(&sql.add_marks, &[&m.0, &m.1, &m.2, &m.3, &m.4]).await?;
        }
        if !v.0.is_empty() {
            client.execute(&sql.append, &[&v.0, &v.1, &v.2, &v.3, &v.4]).await?;
        }
        if !d.0.is_empty() {
            client.execute(&sql.delete, &[&d.0, &d.1]).await?;
        }
        Ok(())
    }

    /// Writes the rest, in one statement.
    pub(super) async fn write(&self, link: &Link) -> Result<(), Error> {
        let (m, v) = (&self.changed, &self.put);
        if m.0.is_empty() && v.0.is_empty() {
            return Ok(());
        }
        let columns: [&(dyn ToSql + Sync); 10] =
            [&m.0, &m.1, &m.2, &m.3, &m.4, &v.0, &v.1, &v.2, &v.3, &v.4];
        link.client.execute(&link.sql.write, &columns).await.map(drop)
    }
}

/// A counter in the database, where numbers are signed.
pub(super) fn number(row: &Row, column: &str) -> u64 {
    u64::try_from(row.get::<_, i64>(column)).unwrap_or(0)
}

pub(super) fn signed(number: u64) -> i64 {
    i64::try_from(number).expect("requests with larger numbers are refused at the door")
}
