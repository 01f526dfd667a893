//! Converts between the rows of the database and the types of [`crate::rules`].

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::future::join4;
use leasehold_fence::{Floor, Mark};
use leasehold_types::{ClusterId, PAGE_BYTES_MAX};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, Statement};

use super::connection::{Session, number, signed};
use super::identity::database_id;
use crate::engine::group::{Base, Group};
use crate::fault::StorageFault;
use crate::rules::mutations::{ValueStat, length};
use crate::rules::{Counter, Entry, Metadata, Page, Query, Record, RestoreProgress};

/// An append extends the piece whose number is the length of the value divided by this. So it
/// rewrites fewer bytes than this, and the piece usually stays below PostgreSQL's TOAST threshold.
/// It is part of the stored format, because the numbers order the pieces.
const PIECE_BYTES: u64 = 1_536;

/// Reads the result of the `state` statement. A restored store is unbound, because it may have lost
/// high-water marks.
pub(super) fn read_metadata(state: &Row) -> Result<Metadata, StorageFault> {
    let cluster_id = state.get::<_, Option<&str>>("cluster_id");
    let cluster_id = cluster_id.filter(|_| !state.get::<_, bool>("is_restored"));
    let cluster_id = cluster_id.map(ClusterId::new).transpose();
    let counter = match state.get::<_, Option<&[u8]>>("counter") {
        None => {
            let id = database_id((state.get("server_id"), state.get("tables_id")));
            Counter { id, ..Counter::default() }
        }
        Some(bytes) => decode_counter(bytes)
            .ok_or_else(|| StorageFault::Damaged("the counter cannot be decoded".into()))?,
    };
    Ok(Metadata {
        counter,
        run: state.get::<_, i64>("run").cast_unsigned(),
        cluster_id: cluster_id.map_err(|bad| StorageFault::Damaged(bad.to_string()))?,
        first_revision: number(state, "first_revision"),
        resources: 0,
        floor: Floor::new(number(state, "floor")),
        highest_prefix_floor: Floor::new(number(state, "highest_prefix_floor")),
        resets: number(state, "resets"),
        restore: RestoreProgress {
            id: state.get::<_, i64>("restore_id").cast_unsigned(),
            sequence: number(state, "restore_sequence"),
        },
    })
}

pub(super) fn encode_counter(Counter { id, count, value }: Counter) -> Vec<u8> {
    [id, count, value].map(u64::to_be_bytes).concat()
}

fn decode_counter(bytes: &[u8]) -> Option<Counter> {
    let (&[id, count, value], []) = bytes.as_chunks() else { return None };
    let [id, count, value] = [id, count, value].map(u64::from_be_bytes);
    Some(Counter { id, count, value })
}

/// The maximum number of entries and of bytes in a page.
pub(super) type PageLimits = (usize, usize);
/// The largest page that the API allows.
pub(super) const WHOLE_PAGE: PageLimits = (usize::MAX, PAGE_BYTES_MAX);

/// Reads a page, and the high-water mark of its resource.
pub(super) async fn read_page(
    session: &Session,
    query: &Query,
    (entries_max, bytes_max): PageLimits,
) -> Result<Page, Error> {
    let Query { resource, from, after, end, page_size, .. } = query;
    let page_size = entries_max.min(*page_size);
    // Fetches one extra row to detect whether another page follows.
    let (limit, bytes) = (page_size as i64 + 1, bytes_max as i64);
    let wanted: [&(dyn ToSql + Sync); 6] = [&resource.as_str(), from, after, end, &limit, &bytes];
    let rows = session.client.query(&session.sql.read, &wanted).await?;
    let Some(first) = rows.first() else { return Ok(Default::default()) };
    let mark = Mark::from_parts(number(first, 0), number(first, 1)).unwrap_or(Mark::NONE);
    let mut page = Page { mark, ..Page::default() };
    for row in &rows {
        let Some(key) = row.get(2) else { break };
        let (Some(value), true) = (row.get(5), page.entries.len() < page_size) else {
            page.more = true;
            break;
        };
        let value = Bytes::copy_from_slice(value);
        page.entries.push(Entry { key, value, version: number(row, 3), token: number(row, 4) });
    }
    Ok(page)
}

/// The rows that a transaction has read: the records that it has locked, and those values that the
/// rules need to know.
#[derive(Default)]
pub(super) struct LockedRows {
    pub(super) records: BTreeMap<String, Record>,
    pub(super) stats: BTreeMap<String, BTreeMap<String, ValueStat>>,
    /// The floors of prefixes that can refuse a request.
    floors: Vec<(String, Floor)>,
    /// Whether the store is unbound because its database was restored.
    pub(super) is_restored: bool,
}

impl LockedRows {
    /// Decodes the results of the statements `lock` and `stats`.
    pub(super) fn new(marks: &[Row], stats: &[Row]) -> Result<Self, StorageFault> {
        let mut rows = Self::default();
        for row in marks {
            let resource: String = row.get(0);
            let record =
                Record::decode((number(row, 1), number(row, 2), number(row, 3), 0, row.get(4)));
            let Some(record) = record else {
                let what = format!("the row of {resource:?} in leasehold.mark cannot be decoded");
                return Err(StorageFault::Damaged(what));
            };
            rows.records.insert(resource, record);
        }
        // Skip values without a locked high-water mark, because they are deleted or being deleted.
        for row in stats.iter().filter(|row| rows.records.contains_key::<str>(row.get(0))) {
            let stat = ValueStat { version: number(row, 2), bytes: number(row, 3) };
            rows.stats.entry(row.get(0)).or_default().insert(row.get(1), stat);
        }
        Ok(rows)
    }

    pub(super) fn value(&self, resource: &str, key: &str) -> Option<&ValueStat> {
        self.stats.get(resource)?.get(key)
    }

    /// Decodes the result of the `floors` statement.
    pub(super) fn set_floors(&mut self, floors: &[Row]) {
        self.floors = floors.iter().map(|row| (row.get(0), Floor::new(number(row, 1)))).collect();
    }
}

impl Base for LockedRows {
    const REWRITTEN_BYTES_MAX: u64 = PIECE_BYTES;

    fn record(&self, resource: &str) -> Result<Record, StorageFault> {
        Ok(self.records.get(resource).cloned().unwrap_or_default())
    }

    fn stat(&self, resource: &str, key: &str) -> Result<Option<ValueStat>, StorageFault> {
        Ok(self.value(resource, key).copied())
    }

    fn prefix_floor(&self, resource: &str) -> Result<Floor, StorageFault> {
        let matching = self.floors.iter().filter(|(prefix, _)| resource.starts_with(prefix));
        Ok(matching.map(|(_, floor)| *floor).max().unwrap_or_default())
    }
}

/// The changes of a transaction, as one array per column.
#[derive(Default)]
pub(super) struct Columns<'a> {
    changed: Marks<'a>,
    added: Marks<'a>,
    put: Values<'a>,
    appended: Values<'a>,
    /// For each appended value, the number of the piece that gets its new bytes.
    pieces: Vec<i32>,
    deleted: Values<'a>,
}

/// Resources, tokens, sequences, revisions and responses.
pub(super) type Marks<'a> = (Vec<&'a str>, Vec<i64>, Vec<i64>, Vec<i64>, Vec<Vec<u8>>);
/// Resources, keys, versions, tokens and bytes.
pub(super) type Values<'a> = (Vec<&'a str>, Vec<&'a str>, Vec<i64>, Vec<i64>, Vec<&'a [u8]>);

/// The row of a high-water mark, for [`Marks`].
pub(super) fn mark_row<'a>(
    resource: &'a str,
    record: &Record,
) -> (&'a str, i64, i64, i64, Vec<u8>) {
    let (token, sequence) = record.mark.to_parts();
    (resource, signed(token), signed(sequence), signed(record.revision), record.answer.to_bytes())
}

impl<'a> Columns<'a> {
    pub(super) fn of(group: &'a Group<LockedRows>) -> Self {
        let mut all = Self::default();
        for (resource, record) in &group.records {
            let is_stored = group.base.records.contains_key(resource);
            let marks = if is_stored { &mut all.changed } else { &mut all.added };
            marks.extend([mark_row(resource, record)]);
        }
        for (resource, keys) in &group.values {
            for (key, value) in keys {
                let values = match value.stat {
                    None => &mut all.deleted,
                    Some(_) if value.is_append() => {
                        let stored = length(value.stat) - value.tail.len() as u64;
                        all.pieces.push((stored / PIECE_BYTES) as i32);
                        &mut all.appended
                    }
                    Some(_) => &mut all.put,
                };
                let version = signed(value.stat.map_or(0, |stat| stat.version));
                values.extend([(&**resource, &**key, version, signed(value.token), &*value.tail)]);
            }
        }
        all
    }

    /// Writes all changes. The first poll sends the statements.
    pub(super) async fn write(&self, Session { client, sql, .. }: &Session) -> Result<(), Error> {
        let Self { added: n, appended: a, pieces, deleted: d, changed: m, put: v } = self;
        let (added, appended, deleted, written) = join4(
            execute_unless(client, n.0.is_empty(), &sql.add_marks, &[&n.0, &n.1, &n.2, &n.3, &n.4]),
            execute_unless(
                client,
                a.0.is_empty(),
                &sql.append,
                &[&a.0, &a.1, &a.2, &a.3, &a.4, pieces],
            ),
            execute_unless(client, d.0.is_empty(), &sql.delete, &[&d.0, &d.1]),
            execute_unless(
                client,
                m.0.is_empty() && v.0.is_empty(),
                &sql.write,
                &[&m.0, &m.1, &m.2, &m.3, &m.4, &v.0, &v.1, &v.2, &v.3, &v.4],
            ),
        )
        .await;
        added.and(appended).and(deleted).and(written).map(drop)
    }
}

async fn execute_unless(
    client: &Client,
    is_empty: bool,
    statement: &Statement,
    columns: &[&(dyn ToSql + Sync)],
) -> Result<u64, Error> {
    if is_empty { Ok(0) } else { client.execute(statement, columns).await }
}
