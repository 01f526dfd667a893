//! A slab with copy-on-write snapshots. Small integers name its items.
//!
//! The slab is split into reference-counted chunks, so a snapshot of a million claims copies only
//! some 60,000 pointers. After that, the first change in a chunk copies the chunk. So `apply` never
//! waits for a snapshot, and a snapshot never sees a later change.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::array;
use core::num::NonZeroU32;

use crate::claim::Claim;

pub(crate) type ClaimSlab = Slab<Claim, 16>;

/// The index of an item in its slab. After the item is removed, another item can get the same
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Handle(NonZeroU32);

impl Handle {
    pub(crate) fn new(index: usize) -> Self {
        let number = u32::try_from(index + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("settings bound the number of items far below 2^32"))
    }

    fn index(self) -> usize {
        self.0.get() as usize - 1
    }
}

/// A slab in chunks of `CHUNK` items. After a snapshot, the first change in a chunk copies the
/// chunk, which takes microseconds because `CHUNK` is small.
#[derive(Clone, Debug)]
pub(crate) struct Slab<T, const CHUNK: usize> {
    chunks: Vec<Arc<[Option<T>; CHUNK]>>,
    free: Vec<Handle>,
    used: usize,
}

impl<T, const CHUNK: usize> Default for Slab<T, CHUNK> {
    fn default() -> Self {
        Self { chunks: Vec::new(), free: Vec::new(), used: 0 }
    }
}

impl<T: Clone, const CHUNK: usize> Slab<T, CHUNK> {
    pub(crate) fn len(&self) -> usize {
        self.used - self.free.len()
    }

    pub(crate) fn get(&self, handle: Handle) -> &T {
        self.find(handle).expect("an index names live items only")
    }

    /// The item with this handle; `None` if the handle is free.
    pub(crate) fn find(&self, handle: Handle) -> Option<&T> {
        let index = handle.index();
        self.chunks.get(index / CHUNK).and_then(|chunk| chunk[index % CHUNK].as_ref())
    }

    pub(crate) fn get_mut(&mut self, handle: Handle) -> &mut T {
        self.cell(handle).as_mut().expect("an index names live items only")
    }

    pub(crate) fn insert(&mut self, item: T) -> Handle {
        let handle = self.free.pop().unwrap_or_else(|| self.extend());
        *self.cell(handle) = Some(item);
        handle
    }

    pub(crate) fn remove(&mut self, handle: Handle) -> T {
        let item = self.cell(handle).take().expect("an index names live items only");
        self.free.push(handle);
        item
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Handle, &T)> {
        let cells = self.chunks.iter().flat_map(|chunk| chunk.iter());
        let numbered = cells.enumerate();
        numbered.filter_map(|(index, cell)| cell.as_ref().map(|item| (Handle::new(index), item)))
    }

    /// A copy-on-write snapshot of the items.
    pub(crate) fn freeze(&self) -> Self {
        Self { chunks: self.chunks.clone(), free: Vec::new(), used: self.used }
    }

    fn extend(&mut self) -> Handle {
        if self.used == self.chunks.len() * CHUNK {
            self.chunks.push(Arc::new(array::from_fn(|_| None)));
        }
        self.used += 1;
        Handle::new(self.used - 1)
    }

    #[inline(always)]
    fn cell(&mut self, handle: Handle) -> &mut Option<T> {
        let index = handle.index();
        &mut Arc::make_mut(&mut self.chunks[index / CHUNK])[index % CHUNK]
    }
}
