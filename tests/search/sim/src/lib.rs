//! Deterministic simulation of whole clusters: [`simulation`] injects faults from a seed, and
//! [`damage`] corrupts files.

pub mod damage;
pub mod simulation;

use cap::Cap;
use mimalloc::MiMalloc;

/// An allocator that tracks the memory in use.
#[global_allocator]
static HEAP: Cap<MiMalloc> = Cap::new(MiMalloc, usize::MAX);
