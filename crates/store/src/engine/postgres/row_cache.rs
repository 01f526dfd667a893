//! The rows that this store has seen last. They may be out of date, so they only serve as a guess.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hash, RandomState};

use tokio_postgres::Row;

use super::plan::{NeededRows, Plan, Skip, Step};
use super::rows::LockedRows;
use crate::rules::Record;
use crate::rules::mutations::ValueStat;

/// Limit on the cached records, and on the cached versions of values.
const ROWS_MAX: usize = 16_384;
/// A wrong guess adds 2 to the doubt, and a right one subtracts 1. From this level on, the store
/// stops guessing, and only counts whether it would have been right.
const DOUBT_TOO_HIGH: u8 = 4;
const DOUBT_MAX: u8 = 6;

#[derive(Debug, Default)]
pub(super) struct RowCache {
    /// The result of the `state` statement. `None` while the store is unbound.
    state: Option<Row>,
    records: Table<Record>,
    stats: Table<ValueStat>,
    /// A wrong guess wastes a round trip, for example if two stores write one resource in turns.
    doubt: u8,
}

impl RowCache {
    /// The state and the rows that the database probably has. A row that is not cached is guessed
    /// to be missing. `None` if too many recent guesses were wrong.
    pub(super) fn guess(&self, needed: &NeededRows<'_>) -> Option<(Row, LockedRows)> {
        let state = self.state.clone().filter(|_| self.doubt < DOUBT_TOO_HIGH)?;
        let mut rows = LockedRows::default();
        for resource in &needed.resources {
            rows.records.extend(self.records.get(resource).map(|it| (resource.to_string(), it)));
        }
        for (resource, key) in needed.each_value() {
            if rows.records.contains_key(resource)
                && let Some(stat) = self.stats.get((resource, key))
            {
                rows.stats.entry(resource.into()).or_default().insert(key.into(), stat);
            }
        }
        Some((state, rows))
    }

    /// Returns whether the state has changed.
    pub(super) fn set_state(&mut self, state: &Row) -> bool {
        let is_same = self.state.as_ref().is_some_and(|old| summary(old) == summary(state));
        let is_bound = state.get::<_, Option<&str>>("cluster_id").is_some()
            && !state.get::<_, bool>("is_restored");
        self.state = is_bound.then(|| state.clone());
        !is_same
    }

    /// Takes the rows that a wrong guess has read. Returns whether the next guess will differ.
    pub(super) fn correct(
        &mut self,
        needed: &NeededRows<'_>,
        state: &Row,
        rows: &LockedRows,
    ) -> bool {
        self.count(false);
        self.set_state(state) | self.set_rows(needed, rows)
    }

    /// Takes the rows that a committed transaction has read and written.
    pub(super) fn update(&mut self, needed: &NeededRows<'_>, steps: &[Step<'_>], plan: &Plan<'_>) {
        let is_busy = plan.results.iter().any(|it| matches!(it.outcome, Err(Skip::Busy)));
        let has_changed = self.set_state(&plan.state) | self.set_rows(needed, &plan.group.base);
        self.count(!is_busy && !has_changed);
        for (resource, record) in &plan.group.records {
            self.records.set(resource, Some(record));
        }
        for (resource, keys) in &plan.group.values {
            keys.iter().for_each(|(key, it)| _ = self.stats.set((resource, key), it.stat.as_ref()));
        }
        for ((request, _), result) in steps.iter().zip(&plan.results) {
            for entry in result.page.iter().flat_map(|page| &page.entries) {
                let stat = ValueStat { version: entry.version, bytes: entry.value.len() as u64 };
                self.stats.set((request.resource(), &entry.key), Some(&stat));
            }
        }
    }

    /// Returns whether any row has changed.
    fn set_rows(&mut self, needed: &NeededRows<'_>, rows: &LockedRows) -> bool {
        let mut has_changed = false;
        for resource in &needed.resources {
            has_changed |= self.records.set(resource, rows.records.get(*resource));
        }
        for (resource, key) in needed.each_value() {
            has_changed |= self.stats.set((resource, key), rows.value(resource, key));
        }
        has_changed
    }

    fn count(&mut self, was_right: bool) {
        self.doubt =
            if was_right { self.doubt.saturating_sub(1) } else { DOUBT_MAX.min(self.doubt + 2) };
    }
}

/// The column `summary` of the `state` statement.
pub(super) fn summary(state: &Row) -> &str {
    state.get("summary")
}

/// Rows by the hash of their key, because a collision only causes a wrong guess. A full table is
/// emptied.
#[derive(Debug)]
struct Table<T>(HashMap<u64, T>, RandomState);

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self(HashMap::new(), RandomState::new())
    }
}

impl<T: Clone + PartialEq> Table<T> {
    fn get(&self, key: impl Hash) -> Option<T> {
        self.0.get(&self.1.hash_one(key)).cloned()
    }

    /// Returns whether the row has changed.
    fn set(&mut self, key: impl Hash, row: Option<&T>) -> bool {
        let hash = self.1.hash_one(key);
        let has_changed = self.0.remove(&hash).as_ref() != row;
        if self.0.len() == ROWS_MAX {
            self.0.clear();
        }
        self.0.extend(row.map(|row| (hash, row.clone())));
        has_changed
    }
}
