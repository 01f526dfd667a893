//! Runs [`leasehold_fuzz::snapshots`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::snapshots::check(bytes));
