//! Partitioned hash tables, which avoid long pauses when they are resized.
//!
//! A hash table moves all its entries when it is resized. With a million claims, every command
//! would wait 0.2 s for that. So a large table has partitions, and each is resized independently.

use alloc::vec;
use alloc::vec::Vec;
use core::borrow::Borrow;
use core::hash::{BuildHasher, Hash};

use hashbrown::{DefaultHashBuilder, HashTable};

/// The number of partitions of a large table. Must be a power of two.
const PARTITIONS: usize = 256;
/// A table is partitioned when it reaches this many entries. It never shrinks much below this
/// capacity.
const SMALL: usize = 4_096;

/// A partitioned hash table. The caller computes the hashes. `hash_of` must return the hash of any
/// entry in the table.
#[derive(Clone, Debug)]
pub(super) struct Table<T> {
    partitions: Vec<HashTable<T>>,
}

impl<T> Default for Table<T> {
    fn default() -> Self {
        Self { partitions: vec![HashTable::new()] }
    }
}

impl<T> Table<T> {
    pub(super) fn len(&self) -> usize {
        self.partitions.iter().map(HashTable::len).sum()
    }

    /// Selects a partition by the middle bits of the hash, because the partition's own table uses
    /// the lowest and highest bits.
    #[inline]
    fn partition_of(&self, hash: u64) -> usize {
        (hash >> 32) as usize & (self.partitions.len() - 1)
    }

    #[inline]
    fn partition_mut(&mut self, hash: u64) -> &mut HashTable<T> {
        let number = self.partition_of(hash);
        &mut self.partitions[number]
    }

    #[inline]
    pub(super) fn find(&self, hash: u64, matches: impl Fn(&T) -> bool) -> Option<&T> {
        self.partitions[self.partition_of(hash)].find(hash, matches)
    }

    /// Adds an entry that is not in the table.
    #[inline]
    pub(super) fn insert(&mut self, hash: u64, entry: T, hash_of: impl Fn(&T) -> u64) {
        self.split_if_large(&hash_of);
        self.partition_mut(hash).insert_unique(hash, entry, hash_of);
    }

    #[inline]
    fn split_if_large(&mut self, hash_of: impl Fn(&T) -> u64) {
        if let [only] = &mut self.partitions[..]
            && only.len() >= SMALL
        {
            let entries = core::mem::take(only);
            self.partitions.resize_with(PARTITIONS, HashTable::new);
            for entry in entries {
                let hash = hash_of(&entry);
                self.partition_mut(hash).insert_unique(hash, entry, &hash_of);
            }
        }
    }

    #[inline]
    pub(super) fn remove(
        &mut self,
        hash: u64,
        matches: impl Fn(&T) -> bool,
        hash_of: impl Fn(&T) -> u64,
    ) {
        let (partitions, partition) = (self.partitions.len(), self.partition_mut(hash));
        if let Ok(entry) = partition.find_entry(hash, matches) {
            entry.remove();
        }
        let (len, buckets) = (partition.len(), partition.num_buckets());
        if len < buckets / 8 && buckets * partitions > 2 * SMALL {
            partition.shrink_to(2 * len, hash_of);
        }
    }
}

/// A hash map built on a [`Table`].
#[derive(Clone, Debug)]
pub(crate) struct Map<K, V> {
    table: Table<(K, V)>,
    hasher: DefaultHashBuilder,
}

impl<K, V> Default for Map<K, V> {
    fn default() -> Self {
        Self { table: Table::default(), hasher: DefaultHashBuilder::default() }
    }
}

impl<K: Borrow<str> + Hash, V: Default> Map<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.table.partitions.iter().flatten().map(|(key, value)| (key, value))
    }

    pub(crate) fn values(&self) -> impl Iterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    pub(crate) fn get_key_value(&self, key: &str) -> Option<(&K, &V)> {
        let found = self.table.find(self.hasher.hash_one(key), |it| it.0.borrow() == key);
        found.map(|(key, value)| (key, value))
    }

    pub(crate) fn get(&self, key: &str) -> Option<&V> {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(crate) fn get_mut(&mut self, key: &str) -> Option<&mut V> {
        let hash = self.hasher.hash_one(key);
        let found = self.table.partition_mut(hash).find_mut(hash, |it| it.0.borrow() == key);
        found.map(|(_, value)| value)
    }

    /// The stored key and its value, which is the default if the key is new.
    pub(crate) fn get_or_default(&mut self, key: K) -> (&K, &mut V) {
        let (hash, hash_of) =
            (self.hasher.hash_one(&key), |it: &(K, V)| self.hasher.hash_one(&it.0));
        self.table.split_if_large(hash_of);
        let entry =
            self.table.partition_mut(hash).entry(hash, |it| it.0.borrow() == key.borrow(), hash_of);
        let (key, value) = entry.or_insert((key, V::default())).into_mut();
        (key, value)
    }

    pub(crate) fn remove(&mut self, key: &str) {
        let hash_of = |it: &(K, V)| self.hasher.hash_one(&it.0);
        self.table.remove(self.hasher.hash_one(key), |it| it.0.borrow() == key, hash_of);
    }
}

#[cfg(test)]
mod tests {
    use core::cell::Cell;

    use super::*;

    #[test]
    fn a_table_resizes_incrementally_and_keeps_all_entries() {
        let (mut table, hasher) = (Table::default(), DefaultHashBuilder::default());
        let moves = Cell::new(0);
        let hash_of = |number: &u32| {
            moves.set(moves.get() + 1);
            hasher.hash_one(number)
        };
        for number in 0..100_000 {
            table.insert(hash_of(&number), number, hash_of);
            assert!(moves.take() < 4 * SMALL, "when {number} is added");
        }
        for number in 0..100_000 {
            assert_eq!(table.find(hash_of(&number), |it| *it == number), Some(&number));
            table.remove(hash_of(&number), |it| *it == number, hash_of);
            assert!(moves.take() < SMALL, "when {number} is removed");
        }
        assert_eq!(table.len(), 0);
        assert!(table.partitions.iter().map(HashTable::num_buckets).sum::<usize>() <= 2 * SMALL);
    }
}
