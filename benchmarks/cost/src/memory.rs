//! Measures the memory that a live lease takes in a node. Memory is counted in pages and differs
//! slightly between allocators, so the budget is only an upper limit.

use std::hint::black_box;

use leasehold_testkit::Outcome;

use crate::parts::{NAMES_BYTES, state_with};

const LEASES: u64 = 1_000_000;

/// Bytes of a live lease in the replicated state and in a snapshot, both without its names.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeaseMemory {
    pub(crate) state: u64,
    pub(crate) snapshot: u64,
}

/// Measures a million leases, each for its own resource.
pub(crate) fn per_lease() -> Outcome<LeaseMemory> {
    let before = resident_bytes()?;
    let state = black_box(state_with(LEASES));
    let taken = resident_bytes()?.saturating_sub(before);
    let each = |bytes: u64| (bytes / LEASES).saturating_sub(NAMES_BYTES);
    Ok(LeaseMemory { state: each(taken), snapshot: each(state.snapshot().len() as u64) })
}

/// The resident memory of this process, in bytes.
fn resident_bytes() -> Outcome<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kilobytes = line.and_then(|line| line.trim().strip_suffix(" kB")).ok_or("no VmRSS")?;
    Ok(kilobytes.parse::<u64>()? * 1_024)
}
