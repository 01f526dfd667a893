//! Runs [`leasehold_fuzz::session`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::session::check(bytes));
