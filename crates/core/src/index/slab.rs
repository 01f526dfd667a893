//! A slab with copy-on-write snapshots. Small integers name its items.
//!
//! The slab is split into reference-counted chunks, so a snapshot of a million claims copies only some 60,000
//! pointers. After that, the first change in a chunk copies the chunk. So `apply` never waits for a snapshot,
//! and a snapshot never sees a later change.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::array;
use core::num::NonZeroU32;

/// The index of an item in its slab. After the item is removed, another item can get the same index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Slot(NonZeroU32);

impl Slot {
    pub(crate) fn new(index: usize) -> Self {
        let number = u32::try_from(index + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("settings bound the number of items far below 2^32"))
    }

    fn index(self) -> usize {
        self.0.get() as usize - 1
    }
}

/// A slab in chunks of `CHUNK` items. After a snapshot, the first change in a chunk copies the chunk, which
/// takes microseconds because `CHUNK` is small.
#[derive(Clone, Debug)]
pub(crate) struct Slab<T, const CHUNK: usize> {
    chunks: Vec<Arc<[Option<T>; CHUNK]>>,
    free: Vec<Slot>,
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

    pub(crate) fn get(&self, slot: Slot) -> &T {
        self.find(slot).expect("an index names live items only")
    }

    /// The item in this slot; `None` if the slot is free.
    pub(crate) fn find(&self, slot: Slot) -> Option<&T> {
        let index = slot.index();
        self.chunks.get(index / CHUNK).and_then(|chunk| chunk[index % CHUNK].as_ref())
    }

    pub(crate) fn get_mut(&mut self, slot: Slot) -> &mut T {
        self.cell(slot).as_mut().expect("an index names live items only")
    }

    pub(crate) fn insert(&mut self, item: T) -> Slot {
        let slot = self.free.pop().unwrap_or_else(|| self.extend());
        *self.cell(slot) = Some(item);
        slot
    }

    pub(crate) fn remove(&mut self, slot: Slot) -> T {
        let item = self.cell(slot).take().expect("an index names live items only");
        self.free.push(slot);
        item
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Slot, &T)> {
        let cells = self.chunks.iter().flat_map(|chunk| chunk.iter());
        let numbered = cells.enumerate();
        numbered.filter_map(|(index, cell)| cell.as_ref().map(|item| (Slot::new(index), item)))
    }

    /// A copy-on-write snapshot of the items.
    pub(crate) fn freeze(&self) -> Self {
        Self { chunks: self.chunks.clone(), free: Vec::new(), used: self.used }
    }

    fn extend(&mut self) -> Slot {
        if self.used == self.chunks.len() * CHUNK {
            self.chunks.push(Arc::new(array::from_fn(|_| None)));
        }
        self.used += 1;
        Slot::new(self.used - 1)
    }

    #[inline(always)]
    fn cell(&mut self, slot: Slot) -> &mut Option<T> {
        let index = slot.index();
        &mut Arc::make_mut(&mut self.chunks[index / CHUNK])[index % CHUNK]
    }
}
