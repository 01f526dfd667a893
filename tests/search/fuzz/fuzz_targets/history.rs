//! Runs [`leasehold_fuzz::history`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::history::check(bytes));
