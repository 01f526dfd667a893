//! Runs [`leasehold_fuzz::core_codec`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::core_codec::check(bytes));
