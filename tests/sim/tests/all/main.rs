//! All tests of this crate. They are one program, because each test program is linked separately.

mod crowd;
mod damage;
mod scale;
mod simulation;
