//! A hash index over a slab, by a field that is unique. The table stores only handles, and reads
//! the field from the item with that handle.
//!
//! Storing the keys (request id and token) in the tables would cost 59 more bytes per lease at a
//! million leases. It would not avoid a cache miss either, because each lookup then reads the claim
//! anyway.

use core::hash::{BuildHasher, Hash};
use core::marker::PhantomData;

use hashbrown::DefaultHashBuilder;
use leasehold_types::{FencingToken, RequestId};

use crate::claim::Claim;
use crate::index::slab::{Handle, Slab};
use crate::index::table::Table;

/// A field by which an item is found. It is unique in the slab.
pub(crate) trait Key<T>: Hash + Eq + Sized {
    /// The item's value of this field, if it has one.
    fn from_item(item: &T) -> Option<Self>;
}

impl Key<Claim> for RequestId {
    fn from_item(claim: &Claim) -> Option<Self> {
        Some(claim.request)
    }
}

impl Key<Claim> for FencingToken {
    fn from_item(claim: &Claim) -> Option<Self> {
        claim.token()
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Index<K> {
    handles: Table<Handle>,
    hasher: DefaultHashBuilder,
    key: PhantomData<K>,
}

impl<K> Default for Index<K> {
    fn default() -> Self {
        Self { handles: Table::default(), hasher: DefaultHashBuilder::default(), key: PhantomData }
    }
}

impl<K: Hash + Eq> Index<K> {
    pub(crate) fn len(&self) -> usize {
        self.handles.len()
    }

    #[inline]
    pub(crate) fn find<T: Clone>(&self, slab: &Slab<T>, key: &K) -> Option<Handle>
    where
        K: Key<T>,
    {
        let is_it = |handle: &Handle| K::from_item(slab.get(*handle)).as_ref() == Some(key);
        self.handles.find(self.hasher.hash_one(key), is_it).copied()
    }

    /// Adds an item that is in the slab and has this key.
    #[inline]
    pub(crate) fn insert<T: Clone>(&mut self, slab: &Slab<T>, handle: Handle, key: &K)
    where
        K: Key<T>,
    {
        self.handles.insert(self.hasher.hash_one(key), handle, Self::hash_of(&self.hasher, slab));
    }

    /// Removes an item by its key. The item may already be gone from the slab.
    #[inline]
    pub(crate) fn remove<T: Clone>(&mut self, slab: &Slab<T>, handle: Handle, key: &K)
    where
        K: Key<T>,
    {
        let hash_of = Self::hash_of(&self.hasher, slab);
        self.handles.remove(self.hasher.hash_one(key), |other| *other == handle, hash_of);
    }

    fn hash_of<T: Clone>(hasher: &DefaultHashBuilder, slab: &Slab<T>) -> impl Fn(&Handle) -> u64
    where
        K: Key<T>,
    {
        |handle| {
            hasher.hash_one(K::from_item(slab.get(*handle)).expect("an indexed item has a key"))
        }
    }
}
