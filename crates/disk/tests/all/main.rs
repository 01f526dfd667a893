//! All integration tests of this crate, in one binary to save link time.

#![allow(clippy::unwrap_used, reason = "tests may panic")]

mod crashes;
mod damage;
mod format;
mod machine;
mod old_copies;
mod stream;
mod support;
mod whole_files;
