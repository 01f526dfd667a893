//! All tests of this crate. They are one program, because each test program is linked separately.

mod scale;
mod simulation;
