//! Runs [`leasehold_fuzz::durations`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::durations::check(bytes));
