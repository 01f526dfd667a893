//! Checks that the tests can fail: plants bugs in a copy of the sources, one at a time.
//!
//! A *mutation* is a bug of a few lines, together with the one test that must detect it. The test
//! must pass without the mutation, and fail with it.
//!
//! Mutations are patches, one file each in `tests/mutations/bugs`. They are not features or traits,
//! because a switch that turns on a bug must not ship, and because a patch can change any line. So
//! each mutation needs a build. The builds are short, because all mutations share one target
//! directory, and the mutations of one package follow each other.
//!
//! The copy is below `target`, so a killed run leaves the real sources unchanged.

mod mutation;
mod report;
mod scratch;
mod target;
mod trial;

pub use mutation::{Mutation, MutationError, TestId};
pub use report::Report;
pub use scratch::{AppliedMutation, ScratchWorkspace};
pub use target::{TestTarget, sources, tests_in};
pub use trial::{Outcome, Verdict, baseline, verdict};
