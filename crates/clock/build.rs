//! Records when the program is built, because a clock that shows an earlier time is wrong.
//! `SOURCE_DATE_EPOCH` replaces this time, for builds that must be repeatable.

use std::time::{SystemTime, UNIX_EPOCH};

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    println!("cargo::rerun-if-env-changed=SOURCE_DATE_EPOCH");
    let given = std::env::var("SOURCE_DATE_EPOCH").ok().and_then(|text| text.parse().ok());
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    println!("cargo::rustc-env=LEASEHOLD_BUILT={}", given.unwrap_or(now));
}
