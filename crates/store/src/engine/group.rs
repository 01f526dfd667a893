//! The changes of a group commit, buffered in memory until the engine commits them.
//!
//! Each engine rewrites the last kilobytes of a value for an append. With this buffer, a thousand
//! appends in one commit rewrite them once.

use std::collections::BTreeMap;

use leasehold_fence::Floor;
use leasehold_types::{CheckedWrite, MutationKind};

use crate::fault::StorageFault;
use crate::rules::mutations::{ValueStat, ValueStats, length};
use crate::rules::{Decision, Effect, Metadata, Outcome, Record, Request, decide};

/// The data as it was when the transaction began.
pub(super) trait Base {
    /// How many stored bytes of a value the database rewrites for an append.
    const REWRITTEN_BYTES_MAX: u64;

    fn record(&self, resource: &str) -> Result<Record, StorageFault>;
    fn stat(&self, resource: &str, key: &str) -> Result<Option<ValueStat>, StorageFault>;
    /// The highest floor among the prefixes of a resource.
    fn prefix_floor(&self, resource: &str) -> Result<Floor, StorageFault>;
}

/// A write-back cache in front of a [`Base`]. Each request sees the changes of the earlier ones.
pub(super) struct Group<B> {
    pub(super) base: B,
    /// The metadata when the transaction began.
    pub(super) before: Metadata,
    pub(super) metadata: Metadata,
    /// The changed records, by resource.
    pub(super) records: BTreeMap<String, Record>,
    /// The changed values, by resource and key.
    pub(super) values: BTreeMap<String, BTreeMap<String, Value>>,
    /// The resources whose high-water marks were reset, with their new tokens. Before it writes
    /// `values`, the engine must lower the stored values' tokens to match. A value's token must
    /// never exceed its resource's mark.
    pub(super) resets: Vec<(String, u64)>,
    /// Whether a request has asked the engine to skip revisions.
    pub(super) skips_revisions: bool,
    /// The number of accepted writes.
    pub(super) writes: u64,
    /// Total size of the values that the database will write, in bytes.
    pub(super) bytes: u64,
    resources_max: usize,
}

/// A changed value.
#[derive(Default)]
pub(super) struct Value {
    /// `None` is a deleted key.
    pub(super) stat: Option<ValueStat>,
    pub(super) token: u64,
    /// The bytes that this transaction has put or appended.
    pub(super) tail: Vec<u8>,
}

impl Value {
    /// Whether `tail` is appended to the stored value instead of replacing it.
    pub(super) fn is_append(&self) -> bool {
        length(self.stat) > self.tail.len() as u64
    }

    fn written_bytes<B: Base>(&self) -> u64 {
        length(self.stat).min(self.tail.len() as u64 + B::REWRITTEN_BYTES_MAX)
    }
}

impl<B: Base> Group<B> {
    pub(super) fn new(base: B, metadata: Metadata, resources_max: usize) -> Self {
        let (before, records, values, resets) =
            (metadata.clone(), BTreeMap::new(), BTreeMap::new(), Vec::new());
        Self {
            base,
            before,
            metadata,
            records,
            values,
            resets,
            skips_revisions: false,
            writes: 0,
            bytes: 0,
            resources_max,
        }
    }

    /// Evaluates a request without applying it, so that the engine can still skip it.
    pub(super) fn decide<'a>(&self, request: &'a Request) -> Result<Decision<'a>, StorageFault> {
        let resource = request.resource();
        let record = match self.records.get(resource) {
            Some(record) => record,
            None => &self.base.record(resource)?,
        };
        let floor =
            self.metadata.floor_for(request.token(), || self.base.prefix_floor(resource))?;
        let find = |key: &str| self.stat(resource, key);
        decide(self.resources_max, &self.metadata, (floor, record), request, find)
    }

    /// The version and length of a value, as this transaction sees it.
    pub(super) fn stat(
        &self,
        resource: &str,
        key: &str,
    ) -> Result<Option<ValueStat>, StorageFault> {
        self.value(resource, key).map_or_else(|| self.base.stat(resource, key), |it| Ok(it.stat))
    }

    /// An upper bound on the number of bytes that an effect adds to this transaction.
    pub(super) fn growth(&self, effect: &Effect<'_>) -> u64 {
        let Some((write, stats)) = &effect.values else { return 0 };
        let counted =
            |key| self.value(write.resource.as_str(), key).map_or(0, Value::written_bytes::<B>);
        let whole = stats.iter().map(|(key, stat)| length(*stat).saturating_sub(counted(key)));
        let ends = write.mutations.iter().map(|it| it.bytes() as u64 + B::REWRITTEN_BYTES_MAX);
        u64::min(whole.sum(), ends.sum())
    }

    /// Applies the effect that [`Self::decide`] has just returned for this request.
    pub(super) fn apply(&mut self, request: &Request, effect: Effect<'_>) -> Outcome {
        let Effect { outcome, metadata, record, values, skips_revisions } = effect;
        self.skips_revisions |= skips_revisions;
        self.metadata = metadata;
        if let Some(record) = record {
            self.records.insert(request.resource().to_owned(), record);
        }
        if let Some((write, stats)) = values {
            self.write(write, &stats);
        }
        if let Request::Reset(reset) = request {
            let keys = self.values.get_mut(&reset.resource).into_iter().flatten();
            keys.for_each(|(_, value)| value.token = value.token.min(reset.to.get()));
            self.resets.push((reset.resource.clone(), reset.to.get()));
        }
        outcome
    }

    fn write(&mut self, write: &CheckedWrite, stats: &ValueStats<'_>) {
        self.writes += 1;
        let keys = self.values.entry(write.resource.to_string()).or_default();
        for mutation in &write.mutations {
            let value = keys.entry(mutation.key.clone()).or_default();
            self.bytes -= value.written_bytes::<B>();
            match &mutation.kind {
                MutationKind::Delete => value.tail = Vec::new(),
                MutationKind::Put(bytes) => value.tail = bytes.to_vec(),
                MutationKind::Append(bytes) => value.tail.extend_from_slice(bytes),
            }
            (value.stat, value.token) = (stats[mutation.key.as_str()], write.token.get());
            self.bytes += value.written_bytes::<B>();
        }
    }

    fn value(&self, resource: &str, key: &str) -> Option<&Value> {
        self.values.get(resource)?.get(key)
    }
}
