//! Fences a transaction in the application's own PostgreSQL database.
//!
//! The rule is in the database's schema `leasehold`. [`fence`] prepares the calls to it and
//! interprets their results, for any driver, and [`function`] runs them.

pub(crate) mod fence;
pub(crate) mod function;
pub(crate) mod json;
#[cfg(feature = "postgres")]
pub(crate) mod postgres;
mod rejection;
