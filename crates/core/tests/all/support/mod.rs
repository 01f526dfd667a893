//! Helpers for the tests of this crate.
#![allow(dead_code, reason = "the fuzz targets use only some helpers")]

pub(crate) mod history;
pub(crate) mod model;
pub(crate) mod script;
