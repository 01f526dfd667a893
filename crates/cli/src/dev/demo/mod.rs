//! The code of `leasehold demo`. The demonstration shows a late write: a client is paused, loses
//! its lease, wakes up and writes. A lease alone cannot prevent this write, but the fenced store
//! refuses it.
//!
//! [`scenario`] runs the steps and checks each. [`actor`] has the two client processes, and
//! [`timeline`] prints what happens.

pub(crate) mod actor;
pub(crate) mod scenario;
mod timeline;
