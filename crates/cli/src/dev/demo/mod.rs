//! The code of `leasehold demo`. The demonstration shows a late write: a client is paused, loses
//! its lease, wakes up and writes. A lease alone cannot prevent this write, but the fenced store
//! refuses it.
//!
//! [`story`] runs the steps and checks each. [`cast`] controls the two client processes, [`actor`]
//! is the code that they run, and [`timeline`] prints what happens.

pub(crate) mod actor;
mod cast;
pub(crate) mod story;
pub(crate) mod timeline;
