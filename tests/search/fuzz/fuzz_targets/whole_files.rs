//! Runs [`leasehold_fuzz::whole_files`] under libFuzzer.
#![no_main]

libfuzzer_sys::fuzz_target!(|bytes: &[u8]| leasehold_fuzz::whole_files::check(bytes));
