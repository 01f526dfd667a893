//! Runs [`leasehold_fuzz::store_requests`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::store_requests::check(bytes));
