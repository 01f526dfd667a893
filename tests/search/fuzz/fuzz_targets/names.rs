//! Runs [`leasehold_fuzz::names`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::names::check(bytes));
