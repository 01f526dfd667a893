//! The code that differs between operating systems.
//!
//! `linux` and `portable` have the same interface. `portable` uses only POSIX, and is used on
//! macOS. The feature `portable` selects it on Linux too, so that CI runs it.

#[cfg(all(target_os = "linux", not(feature = "portable")))]
mod linux;
#[cfg(all(target_os = "linux", not(feature = "portable")))]
pub(crate) use linux::*;

#[cfg(any(not(target_os = "linux"), feature = "portable"))]
mod portable;
#[cfg(any(not(target_os = "linux"), feature = "portable"))]
pub(crate) use portable::*;

mod types;
pub(crate) use types::{Delivery, Group, Scope};
