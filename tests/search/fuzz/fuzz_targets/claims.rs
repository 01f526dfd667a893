//! Runs [`leasehold_fuzz::claims`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::claims::check(bytes));
