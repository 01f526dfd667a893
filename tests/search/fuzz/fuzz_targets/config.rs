//! Runs [`leasehold_fuzz::config`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::config::check(bytes));
