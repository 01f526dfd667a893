//! Starts the `leasehold` CLI, whose code is in the library of this crate.

use std::process::ExitCode;

use mimalloc::MiMalloc;

/// A node frees the memory of a request within milliseconds, often on another thread. mimalloc is
/// fast for this allocation pattern.
#[global_allocator]
static ALLOCATOR: MiMalloc = MiMalloc;

fn main() -> ExitCode {
    leasehold::main()
}
