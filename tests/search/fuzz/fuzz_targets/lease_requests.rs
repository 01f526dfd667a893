//! Runs [`leasehold_fuzz::lease_requests`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::lease_requests::check(bytes));
