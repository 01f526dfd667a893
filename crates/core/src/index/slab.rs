//! A slab with copy-on-write snapshots. Items are addressed by small integer handles.
//!
//! The slab is split into reference-counted chunks, so a snapshot of a million claims copies only
//! some 60,000 pointers. After that, the first change in a chunk copies the chunk. So `apply` never
//! waits for a snapshot, and a snapshot never sees a later change. An empty chunk is freed.

use alloc::sync::Arc;
use alloc::vec::Vec;
use core::num::NonZeroU32;

use crate::claim::Claim;

pub(crate) type ClaimSlab = Slab<Claim>;

/// Items per chunk. Chunks are small, so that a copy takes microseconds and a long-lived lease pins
/// little memory.
const CHUNK: usize = u16::BITS as usize;

/// The index of an item in its slab. After the item is removed, another item can get the same
/// index.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Handle(NonZeroU32);

impl Handle {
    pub(crate) fn new(index: usize) -> Self {
        let number = u32::try_from(index + 1).ok().and_then(NonZeroU32::new);
        Self(number.expect("settings bound the number of items far below 2^32"))
    }

    /// The index of the item's chunk, and the item's index in that chunk.
    fn position(self) -> (usize, usize) {
        let index = self.0.get() as usize - 1;
        (index / CHUNK, index % CHUNK)
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Slab<T> {
    chunks: Vec<Chunk<T>>,
    /// The indexes of the chunks with free cells. New items go into the last chunk of this list.
    with_room: Vec<u32>,
    len: usize,
}

#[derive(Clone, Debug)]
struct Chunk<T> {
    /// `None` if all cells are free.
    cells: Option<Arc<[Option<T>; CHUNK]>>,
    /// One bit for each cell with an item.
    used: u16,
}

impl<T> Default for Slab<T> {
    fn default() -> Self {
        Self { chunks: Vec::new(), with_room: Vec::new(), len: 0 }
    }
}

impl<T: Clone> Chunk<T> {
    #[inline(always)]
    fn cell(&mut self, at: usize) -> &mut Option<T> {
        let cells = self.cells.get_or_insert_with(|| Arc::new([const { None }; CHUNK]));
        &mut Arc::make_mut(cells)[at]
    }
}

impl<T: Clone> Slab<T> {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn get(&self, handle: Handle) -> &T {
        let (number, at) = handle.position();
        let item = self.chunks[number].cells.as_ref().and_then(|cells| cells[at].as_ref());
        item.expect("a handle refers to a live item")
    }

    pub(crate) fn get_mut(&mut self, handle: Handle) -> &mut T {
        let (number, at) = handle.position();
        self.chunks[number].cell(at).as_mut().expect("a handle refers to a live item")
    }

    pub(crate) fn insert(&mut self, item: T) -> Handle {
        let number = self.with_room.pop().unwrap_or_else(|| {
            self.chunks.push(Chunk { cells: None, used: 0 });
            self.chunks.len() as u32 - 1
        });
        let chunk = &mut self.chunks[number as usize];
        let at = chunk.used.trailing_ones() as usize;
        *chunk.cell(at) = Some(item);
        chunk.used |= 1 << at;
        if chunk.used != u16::MAX {
            self.with_room.push(number);
        }
        self.len += 1;
        Handle::new(number as usize * CHUNK + at)
    }

    pub(crate) fn remove(&mut self, handle: Handle) -> T {
        let (number, at) = handle.position();
        let chunk = &mut self.chunks[number];
        let item = chunk.cell(at).take().expect("a handle refers to a live item");
        if chunk.used == u16::MAX {
            self.with_room.push(number as u32);
        }
        chunk.used &= !(1 << at);
        if chunk.used == 0 {
            chunk.cells = None;
        }
        self.len -= 1;
        item
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = (Handle, &T)> {
        self.chunks.iter().enumerate().flat_map(|(number, chunk)| {
            let cells = chunk.cells.as_deref().into_iter().flatten().zip(number * CHUNK..);
            cells.filter_map(|(cell, index)| Some((Handle::new(index), cell.as_ref()?)))
        })
    }

    /// A copy-on-write snapshot of the items.
    pub(crate) fn freeze(&self) -> Self {
        Self { chunks: self.chunks.clone(), with_room: Vec::new(), len: self.len }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_chunks_are_freed_and_their_handles_are_used_again() {
        let mut slab = Slab::default();
        for _ in 0..3 {
            let handles: Vec<_> = (0..10 * CHUNK).map(|number| slab.insert(number)).collect();
            let frozen = slab.freeze();
            assert!(handles.iter().map(|handle| slab.remove(*handle)).eq(0..10 * CHUNK));
            assert!(handles.iter().map(|handle| *frozen.get(*handle)).eq(0..10 * CHUNK));
            assert!(slab.chunks.iter().all(|chunk| chunk.cells.is_none()));
            assert_eq!((slab.len(), slab.chunks.len()), (0, 10));
        }
    }
}
