//! A hash index over a slab, by a field that is unique. The table stores only handles, and reads
//! the field from the item with that handle.
//!
//! Tables that also store the field would take 59 more bytes for each of a million leases (request
//! id and token together). They would save no cache miss, because the claim is read next
//! in any case.
//!
//! The disadvantage: when a table grows, it must read the field of every claim again. Three tables
//! double their size when the 917,505th claim is added, which takes 0.2 s. With stored fields it
//! would take 0.125 s.

use core::hash::{BuildHasher, Hash};
use core::marker::PhantomData;

use hashbrown::{DefaultHashBuilder, HashTable};
use leasehold_types::{FencingToken, RequestId};

use crate::claim::Claim;
use crate::index::slab::{Handle, Slab};

/// A field by which an item is found. It is unique in the slab.
pub(crate) trait Key<T>: Hash + Eq + Sized {
    /// The item's value of this field, if it has one.
    fn of(item: &T) -> Option<Self>;
}

impl Key<Claim> for RequestId {
    fn of(claim: &Claim) -> Option<Self> {
        Some(claim.request)
    }
}

impl Key<Claim> for FencingToken {
    fn of(claim: &Claim) -> Option<Self> {
        claim.token()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Index<K> {
    handles: HashTable<Handle>,
    hasher: DefaultHashBuilder,
    key: PhantomData<K>,
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self { handles: HashTable::new(), hasher: DefaultHashBuilder::default(), key: PhantomData }
    }
}

impl<K: Hash + Eq> Index<K> {
    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    #[inline]
    pub(crate) fn find<T: Clone, const CHUNK: usize>(
        &self,
        slab: &Slab<T, CHUNK>,
        key: &K,
    ) -> Option<Handle>
    where
        K: Key<T>,
    {
        let is_it = |handle: &Handle| K::of(slab.get(*handle)).as_ref() == Some(key);
        self.handles.find(self.hasher.hash_one(key), is_it).copied()
    }

    /// Adds an item that is in the slab and has this key.
    #[inline]
    pub(crate) fn insert<T: Clone, const CHUNK: usize>(
        &mut self,
        slab: &Slab<T, CHUNK>,
        handle: Handle,
        key: &K,
    ) where
        K: Key<T>,
    {
        let hash = self.hasher.hash_one(key);
        self.handles.insert_unique(hash, handle, |handle| {
            let key = K::of(slab.get(*handle)).expect("what is in an index has a key");
            self.hasher.hash_one(key)
        });
    }

    /// Removes an item by its key. The item may already be gone from the slab.
    #[inline]
    pub(crate) fn remove(&mut self, handle: Handle, key: &K) {
        if let Ok(entry) =
            self.handles.find_entry(self.hasher.hash_one(key), |other| *other == handle)
        {
            entry.remove();
        }
    }
}
