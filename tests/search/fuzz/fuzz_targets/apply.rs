//! Runs [`leasehold_fuzz::apply`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::apply::check(bytes));
